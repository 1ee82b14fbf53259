//! A request to a resource is a unit of work with a [`Budget`]. Its last checkpoint precedes its first transaction.
//!
//! Lists and watches have no bound on their length, so each stretch of objects and each batch of events has the budget.

use super::backlog::{self, Backlog};
use super::call::Call;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_auth::UserInfo;
use coracle_tasks::budget::{Budget, Exceeded, Owner};
use coracle_tasks::workers;
use http::Response;
use hyper::body::Body as _;

/// Runs `pin!(work)`, the verb of `call`.
///
/// # Errors
/// What the verb refuses, 413 past the budget, and 429 while the namespace's other work holds the memory or the user's [`Backlog`] is full.
pub async fn verb(
    call: &Call<'_>,
    work: impl Future<Output = Result<Response<Body>, Status>> + Unpin,
) -> Result<Response<Body>, Status> {
    // Each deletion is a unit of its own. A list of usage grows with the pods that run, and is not streamed.
    let is_unlimited =
        call.info.verb == "deletecollection" || (call.info.verb == "list" && call.resource.answers.is_some());
    let budget = if is_unlimited { Budget::UNLIMITED } else { Budget::OBJECT };
    let Meter { owner, sender, backlog } = Meter::of(call);
    let length = |name: &str| call.query.get(name).map_or(0, str::len);
    let selectors = backlog.selectors(length("labelSelector") + length("fieldSelector"))?;
    // A leader must keep its Lease while other clients of its namespace stall, and a renewal can be repeated.
    let is_renewal =
        (call.info.verb, call.info.group, call.info.resource) == ("update", "coordination.k8s.io", "leases");
    let is_repeatable = is_renewal || matches!(call.info.verb, "get" | "list" | "watch");
    // Other writes cannot be refused once the length of their response is known.
    if !is_repeatable {
        backlog.admit(backlog::LARGE)?;
    }
    let outcome = workers::owned_by(sender, budget.drive_for(Some(owner), work)).await;
    let mut response = outcome.map_err(|exceeded| refusal(call, exceeded))??;
    let body = response.body_mut();
    if body.size_hint().lower() >= backlog::LARGE as u64
        && let Some(bytes) = body.whole()
    {
        if is_repeatable {
            backlog.admit(bytes.len())?;
        }
        *body = Body::full(backlog.hold(bytes));
    } else if let Some(selectors) = selectors {
        *body = std::mem::take(body).holding(selectors);
    }
    Ok(response)
}

/// Runs `pin!(work)` for one object of a collection.
///
/// # Errors
/// As [`verb`].
pub async fn item<T>(call: &Call<'_>, work: impl Future<Output = Result<T, Status>> + Unpin) -> Result<T, Status> {
    Budget::OBJECT.drive_for(Some(Meter::of(call).owner), work).await.map_err(|exceeded| refusal(call, exceeded))?
}

/// Whom the work for a request is attributed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Meter {
    /// Shares memory and turns.
    owner: Owner,
    /// The user in that namespace, whose requests wait for each other's long polls.
    sender: u64,
    pub backlog: Backlog,
}

impl Meter {
    pub fn of(call: &Call<'_>) -> Meter {
        Meter::new(call.identity.user(), call.namespace(), call.has_backlog)
    }

    fn new(user: &UserInfo, namespace: &str, has_backlog: bool) -> Meter {
        let user = user.owner();
        let owner = if namespace.is_empty() { user } else { Owner::new(namespace, "") };
        Meter { owner, sender: user.0.rotate_left(1) ^ owner.0, backlog: Backlog(has_backlog.then_some(user)) }
    }

    /// Runs `pin!(work)`, which makes a part of the response after the verb has returned.
    ///
    /// # Errors
    /// As [`verb`].
    pub async fn part<T>(self, work: impl Future<Output = Result<T, Status>> + Unpin) -> Result<T, Status> {
        let unit = workers::owned_by(self.sender, Budget::OBJECT.drive_for(Some(self.owner), work));
        workers::named("api-response", unit).await.map_err(|exceeded| {
            tracing::warn!(%exceeded, "a list or watch exceeded its budget");
            status(exceeded)
        })?
    }
}

fn refusal(call: &Call<'_>, exceeded: Exceeded) -> Status {
    let (user, path) = (&*call.identity.user().name, call.info.path);
    tracing::warn!(user, path, %exceeded, "a request exceeded its budget");
    status(exceeded)
}

fn status(exceeded: Exceeded) -> Status {
    if exceeded == Exceeded::Pool {
        return Status::too_many_requests(format!("processing it needs {exceeded}; try again later"), 1);
    }
    Status::too_large(format!(
        "processing it needs {exceeded}; make the object, or the schemas and policies that apply to it, smaller"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_service_accounts_give_a_tenant_no_more_threads() {
        let of = |home, name| Meter::new(&UserInfo::service_account(home, name, ""), "n", true);
        assert_eq!(of("n", "a"), of("n", "b"));
        assert_ne!(of("n", "a"), of("other", "a"));
        assert_ne!(of("kube-system", "a"), of("kube-system", "b"));
    }
}
