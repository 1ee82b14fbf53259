//! Limits on the size and shape of request bodies and stored objects. A stored object that is beyond one of them already may be
//! changed as long as it does not grow, so that it can always lose its finalizers.

use coracle_apimachinery::json::{CONTAINERS_MAX, Shape};
use coracle_apimachinery::status::Status;

/// Largest stored object, in bytes (etcd's limit of a request).
const OBJECT_MAX: usize = 1536 * 1024;
/// Levels of a stored object. Lists, tables, watch events and reviews add up to four, and common decoders stop at 127.
const DEPTH_MAX: usize = 120;

/// Checks the JSON of a request before it is decoded. `stored` is the object that it replaces.
///
/// # Errors
/// 413 with the limit.
pub fn check_body(body: Shape, stored: Option<&[u8]>) -> Result<(), Status> {
    if exceeds(body.containers, CONTAINERS_MAX, stored, |stored| Shape::of(stored).containers) {
        let found = body.containers;
        return Err(Status::too_large(format!("{found} non-empty objects and lists, limit is {CONTAINERS_MAX}")));
    }
    Ok(())
}

/// Checks the bytes that are about to be stored in place of `stored`.
///
/// # Errors
/// 413 or 400 with the limit.
pub fn check_object(value: &[u8], stored: Option<&[u8]>) -> Result<(), Status> {
    if exceeds(value.len(), OBJECT_MAX, stored, <[u8]>::len) {
        return Err(Status::too_large(format!("limit is {OBJECT_MAX}")));
    }
    let shape = Shape::of(value);
    if exceeds(shape.depth, DEPTH_MAX, stored, |stored| Shape::of(stored).depth) {
        return Err(Status::bad_request(format!(
            "exceeded max depth: with its metadata.managedFields the object is nested {} levels deep, limit is {DEPTH_MAX}",
            shape.depth
        )));
    }
    check_body(shape, stored)
}

fn exceeds(found: usize, limit: usize, stored: Option<&[u8]>, measure: fn(&[u8]) -> usize) -> bool {
    found > limit && stored.is_none_or(|stored| found > measure(stored))
}
