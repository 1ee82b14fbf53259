//! Events for the tests of backends.

use super::event::{Event, Origin};
use super::policy::{Level, Stage};
use std::collections::BTreeMap;
use std::sync::Arc;

/// An event of a request with this id.
pub fn event(audit_id: &str) -> Arc<Event> {
    let received = "2026-01-02T03:04:05Z".parse().unwrap();
    let origin = Origin {
        level: Level::Metadata,
        omit_managed_fields: false,
        audit_id: audit_id.to_owned(),
        uri: "/version".to_owned(),
        verb: "get".to_owned(),
        caller: None,
        source_ips: Vec::new(),
        user_agent: String::new(),
        object: None,
        received,
    };
    Arc::new(Event {
        origin: Arc::new(origin),
        stage: Stage::ResponseComplete,
        at: received,
        outcome: None,
        sent: None,
        answered: None,
        annotations: BTreeMap::new(),
    })
}
