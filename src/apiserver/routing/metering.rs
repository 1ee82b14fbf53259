//! A request to a resource is a unit of work with a [`Budget`]. Its last checkpoint precedes its first transaction.

use super::call::Call;
use coracle_apimachinery::status::Status;
use coracle_auth::UserInfo;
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
    let owner = owner(call.identity.user(), call.namespace());
    workers::owned_by(owner, budget.drive(work)).await.map_err(|exceeded| refusal(call, exceeded))?
}

/// Runs `pin!(work)` for one object of a collection.
///
/// # Errors
/// As [`verb`].
pub async fn item<T>(call: &Call<'_>, work: impl Future<Output = Result<T, Status>> + Unpin) -> Result<T, Status> {
    Budget::OBJECT.drive(work).await.map_err(|exceeded| refusal(call, exceeded))?
}

/// A tenant can create any number of ServiceAccounts, so those of a namespace are one user. The controllers' stay separate.
fn owner(user: &UserInfo, namespace: &str) -> u64 {
    let home = user.as_service_account().map(|(home, _)| home).filter(|home| *home != "kube-system");
    BuildHasherDefault::<DefaultHasher>::default().hash_one((home.ok_or(&user.name), namespace))
}

fn refusal(call: &Call<'_>, exceeded: Exceeded) -> Status {
    let (user, path) = (&*call.identity.user().name, call.info.path);
    tracing::warn!(user, path, %exceeded, "a request exceeded its budget");
    Status::too_large(format!(
        "processing it needs {exceeded}; make the object, or the schemas and policies that apply to it, smaller"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_service_accounts_give_a_tenant_no_more_threads() {
        let of = |home, name| owner(&UserInfo::service_account(home, name, ""), "n");
        assert_eq!(of("n", "a"), of("n", "b"));
        assert_ne!(of("n", "a"), of("other", "a"));
        assert_ne!(of("kube-system", "a"), of("kube-system", "b"));
    }
}
