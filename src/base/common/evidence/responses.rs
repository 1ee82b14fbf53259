//! What the backends of routes have responded to the ingress proxy.

use serde::{Deserialize, Serialize};

use super::{Entry, Observer};

/// The requests that one route has passed to one backend. It holds nothing that a client has sent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Responses {
    /// That of the Service, or without one that of the route.
    pub namespace: String,
    /// Empty for an external name, and for the route's authentication server.
    pub service: String,
    pub is_authentication: bool,
    /// Both are empty for a route of another namespace.
    pub route_kind: String,
    pub route: String,
    /// All responses, and those with a status of 500 or above. On one node they only grow while its proxy runs and has the route.
    pub requests: u64,
    pub errors: u64,
    /// The age of the last response with 101, 2xx or 304.
    pub last_success: Option<u32>,
    /// Whether the front page has ever given a client a success, a redirect or the demand for a login.
    pub has_front_worked: bool,
    pub failures: Option<Failures>,
    /// Unlike `failures`, these continue across successes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub server_errors: Option<Series>,
    /// Requests for the route's front page that got 400, 403 or 404, or a redirect to itself.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub front_page_errors: Option<Series>,
    /// Requests that the route or the backend has refused with 413.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub large_bodies: Option<Series>,
}

/// Errors of one kind that have followed each other without a long pause.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Series {
    /// The ages of the first and the last.
    pub first: u32,
    pub last: u32,
    /// That of the last.
    pub status: u16,
    /// The errors of the last minutes, and all requests of that time.
    pub errors: u64,
    pub requests: u64,
}

impl Series {
    fn merge(one: Option<Series>, two: Option<Series>) -> Option<Series> {
        one.into_iter().chain(two).reduce(|one, two| Series {
            first: one.first.max(two.first),
            errors: one.errors.saturating_add(two.errors),
            requests: one.requests.saturating_add(two.requests),
            ..if one.last <= two.last { one } else { two }
        })
    }
}

/// Server errors since the last success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Failures {
    /// The ages of the first and the last.
    pub first: u32,
    pub last: u32,
    /// That of the last.
    pub status: u16,
    /// A failure that a working backend would not have, such as that of a request which has worked before.
    pub confirmation: Option<Confirmation>,
    /// No other page than the front page has failed, or no upgrade if the backend has accepted one before.
    pub is_front_only: bool,
}

/// How a backend fails.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Confirmation {
    pub status: u16,
    pub cause: Cause,
}

/// Where a server error comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    /// The backend has sent it.
    Response,
    NoAddress,
    Connection,
    Handshake,
    /// The connection has ended without a valid response.
    Protocol,
    Timeout,
    #[default]
    #[serde(other)]
    Unknown,
}

impl Responses {
    /// The failures, without a confirmation that rests on a front page which may always fail, as those of some APIs and WebSocket
    /// servers do. Another node may have seen the backend work, so this is decided after their entries have been merged.
    #[must_use]
    pub fn judged_failures(&self) -> Option<Failures> {
        let failures = self.failures?;
        let is_usual = failures.is_front_only && !self.has_front_worked && self.last_success.is_some();
        let confirmation = failures.confirmation.filter(|it| !is_usual || it.cause != Cause::Response);
        Some(Failures { confirmation, ..failures })
    }

    /// Seconds between the first and the last failure that no success follows on any node.
    #[must_use]
    pub fn failed_for(&self) -> Option<u32> {
        let failures = self.failures?;
        failures.first.min(self.last_success.unwrap_or(u32::MAX)).checked_sub(failures.last)
    }
}

impl Entry for Responses {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn observer(&self) -> Observer<'_> {
        Observer::AnyNode
    }

    fn absorb(&mut self, other: &Self) -> bool {
        let is_same_route = self.route == other.route && self.route_kind == other.route_kind;
        if !is_same_route || self.service != other.service || self.is_authentication != other.is_authentication {
            return false;
        }
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.last_success = self.last_success.into_iter().chain(other.last_success).min();
        self.has_front_worked |= other.has_front_worked;
        self.server_errors = Series::merge(self.server_errors, other.server_errors);
        self.front_page_errors = Series::merge(self.front_page_errors, other.front_page_errors);
        self.large_bodies = Series::merge(self.large_bodies, other.large_bodies);
        let success = self.last_success.unwrap_or(u32::MAX);
        let current = self.failures.into_iter().chain(other.failures).filter(|failures| failures.last <= success);
        self.failures = current.reduce(|one, two| {
            let latest = if one.last <= two.last { one } else { two };
            let (first, confirmation) = (one.first.max(two.first), one.confirmation.or(two.confirmation));
            Failures { first, confirmation, is_front_only: one.is_front_only && two.is_front_only, ..latest }
        });
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(last_success: Option<u32>, failures: Option<(u32, u32)>) -> Responses {
        let failures = failures.map(|(first, last)| Failures { first, last, ..Failures::default() });
        Responses { requests: 2, last_success, failures, ..Responses::default() }
    }

    #[test]
    fn a_front_page_that_has_never_worked_confirms_nothing_once_any_node_has_seen_a_success() {
        let confirmation = Some(Confirmation { status: 500, cause: Cause::Response });
        let failures = Some(Failures { first: 90, confirmation, is_front_only: true, ..Failures::default() });
        let mut merged = Responses { failures, ..Responses::default() };
        let judged = |entry: &Responses| entry.judged_failures().unwrap().confirmation;
        assert_eq!(judged(&merged), confirmation);
        merged.absorb(&node(Some(600), None));
        assert_eq!(judged(&merged), None);
        for other in [node(None, Some((80, 0))), Responses { has_front_worked: true, ..node(Some(600), None) }] {
            let mut merged = merged.clone();
            merged.absorb(&other);
            assert_eq!(judged(&merged), confirmation, "{other:?}");
        }
    }

    #[test]
    fn the_series_of_two_nodes_add_up() {
        let series = |first, last, status| Some(Series { first, last, status, errors: 2, requests: 5 });
        let mut merged = Responses { server_errors: series(90, 20, 500), ..Responses::default() };
        let other = Responses { server_errors: series(60, 1, 502), large_bodies: series(9, 9, 413), ..merged.clone() };
        assert!(merged.absorb(&other));
        assert_eq!(merged.server_errors, Some(Series { first: 90, last: 1, status: 502, errors: 4, requests: 10 }));
        assert_eq!([merged.front_page_errors, merged.large_bodies], [None, other.large_bodies]);
    }

    #[test]
    fn failures_last_from_the_latest_success_on_any_node() {
        let failing = node(None, Some((300, 10)));
        for (other, expected) in [
            (node(Some(400), None), Some(290)),
            (node(Some(40), None), Some(30)),
            (node(Some(5), None), None),
            (node(None, Some((500, 200))), Some(490)),
            (node(Some(100), Some((90, 0))), Some(100)),
        ] {
            for (mut merged, second) in [(failing.clone(), &other), (other.clone(), &failing)] {
                assert!(merged.absorb(second));
                assert_eq!(merged.failed_for(), expected, "{other:?}");
                assert_eq!(merged.requests, 4);
            }
        }
        assert!(!failing.clone().absorb(&Responses { service: "other".to_owned(), ..failing }));
    }
}
