//! Limits on the size and shape of request bodies and stored objects. A stored object that is beyond one of them already may be
//! changed as long as it does not grow, so that it can always lose its finalizers.

use crate::routing::call::Call;
use coracle_apimachinery::json::{CONTAINERS_MAX, Shape};
use coracle_apimachinery::status::Status;

/// Largest stored object, in bytes (etcd's limit of a request).
const OBJECT_MAX: usize = 1536 * 1024;
/// Levels of a stored object. Lists, tables, watch events and reviews add up to four, and common decoders stop at 127.
const DEPTH_MAX: usize = 120;

/// How far an update may take an object beyond the limits on its size. Each level has room that those before it cannot use up, so
/// that an object that was admitted at a limit still gets its status and can be deleted.
#[derive(Clone, Copy)]
pub enum Headroom {
    /// So many eighths of the limit.
    Eighths(usize),
    /// An eighth of the limit, even for an object that is beyond it.
    BeyondStored,
}

impl Headroom {
    pub const NONE: Headroom = Headroom::Eighths(0);

    /// For an update that changes a status or only finalizers (`is_lifecycle`), or for any other.
    pub fn of(call: &Call<'_>, is_lifecycle: bool) -> Headroom {
        match (is_lifecycle, call.identity.is_control_loop()) {
            (true, true) => Headroom::BeyondStored,
            (true, false) if call.identity.user().as_node().is_some() => Headroom::Eighths(2),
            (true, false) | (false, true) => Headroom::Eighths(1),
            (false, false) => Headroom::NONE,
        }
    }

    fn is_exceeded(self, found: usize, limit: usize, stored: Option<&[u8]>, measure: fn(&[u8]) -> usize) -> bool {
        let ceiling = |stored: usize| match self {
            Headroom::Eighths(eighths) => stored.max(limit + limit / 8 * eighths),
            Headroom::BeyondStored => stored.max(limit) + limit / 8,
        };
        found > limit && stored.is_none_or(|stored| found > ceiling(measure(stored)))
    }
}

/// Checks the JSON of a request before it is decoded. `stored` is the object that it replaces.
///
/// # Errors
/// 413 with the limit.
pub fn check_body(body: Shape, stored: Option<&[u8]>, headroom: Headroom) -> Result<(), Status> {
    if headroom.is_exceeded(body.containers, CONTAINERS_MAX, stored, |stored| Shape::of(stored).containers) {
        let found = body.containers;
        return Err(Status::too_large(format!("{found} non-empty objects and lists, limit is {CONTAINERS_MAX}")));
    }
    Ok(())
}

/// Checks the bytes that are about to be stored in place of `stored`.
///
/// # Errors
/// 413 or 400 with the limit.
pub fn check_object(value: &[u8], stored: Option<&[u8]>, headroom: Headroom) -> Result<(), Status> {
    if headroom.is_exceeded(value.len(), OBJECT_MAX, stored, <[u8]>::len) {
        return Err(Status::too_large(format!("limit is {OBJECT_MAX}")));
    }
    let shape = Shape::at_most(value, DEPTH_MAX);
    if Headroom::NONE.is_exceeded(shape.depth, DEPTH_MAX, stored, |stored| Shape::of(stored).depth) {
        return Err(Status::bad_request(format!(
            "exceeded max depth: with its metadata.managedFields the object is nested {} levels deep, limit is {DEPTH_MAX}",
            shape.depth
        )));
    }
    check_body(shape, stored, headroom)
}
