//! A request to a resource is a unit of work with a [`Budget`]. Its last checkpoint precedes its first transaction.

use super::call::Call;
use coracle_apimachinery::status::Status;
use coracle_tasks::budget::{Budget, Exceeded};
use coracle_tasks::workers;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

/// Runs `pin!(work)`, the verb of `call`.
///
/// # Errors
/// What the verb refuses, and 413 past the budget.
pub async fn verb<T>(call: &Call<'_>, work: impl Future<Output = Result<T, Status>> + Unpin) -> Result<T, Status> {
    // These grow with the collection, which they process in stretches of bounded size.
    let is_collection = matches!(call.info.verb, "list" | "watch" | "deletecollection");
    let budget = if is_collection { Budget::UNLIMITED } else { Budget::OBJECT };
    let owner = BuildHasherDefault::<DefaultHasher>::default().hash_one((&call.identity.user().name, call.namespace()));
    workers::owned_by(owner, budget.drive(work)).await.map_err(|exceeded| refusal(call, exceeded))?
}

/// Runs `pin!(work)` for one object of a collection.
///
/// # Errors
/// As [`verb`].
pub async fn item<T>(call: &Call<'_>, work: impl Future<Output = Result<T, Status>> + Unpin) -> Result<T, Status> {
    Budget::OBJECT.drive(work).await.map_err(|exceeded| refusal(call, exceeded))?
}

fn refusal(call: &Call<'_>, exceeded: Exceeded) -> Status {
    let (user, path) = (&*call.identity.user().name, call.info.path);
    tracing::warn!(user, path, %exceeded, "a request exceeded its budget");
    Status::too_large(format!(
        "processing it needs {exceeded}; make the object, or the schemas and policies that apply to it, smaller"
    ))
}
