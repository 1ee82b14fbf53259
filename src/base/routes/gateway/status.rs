//! Merges the wanted status of an object with the stored one and with what the nodes serve.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_apimachinery::json::{items, text};
use serde_json::{Value, json};

use super::condition::{ACCEPTED, PROGRAMMED};
use crate::CONTROLLER;
use crate::objects::Kind;
use crate::resolve::port_number;

/// In the wanted status of a listener only: the port of the table that serves it.
pub(super) const BOUND_PORT: &str = "boundPort";
// The limits of the API's lists.
const ADDRESSES_MAX: usize = 16;
const PARENTS_MAX: usize = 32;
const ANCESTORS_MAX: usize = 16;
const CONDITIONS_MAX: usize = 8;

/// What the nodes' proxies serve.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Serving {
    /// The addresses that Gateways without their own share.
    pub addresses: Vec<IpAddr>,
    /// An error is the reason why no node can serve the port. A port that is absent is pending.
    pub ports: BTreeMap<u16, Result<(), String>>,
}

/// The whole new `status` of an object, or `None` if the stored one is right. `wanted` is the status of its report, if it has one.
/// What other controllers wrote is kept.
pub fn merge_status(kind: Kind, object: &Value, wanted: Option<&Value>, serving: &Serving, now: &str) -> Option<Value> {
    let stored = &object["status"];
    let status = match kind {
        Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => {
            merge_entries(stored, wanted, ("parents", "parentRef", PARENTS_MAX), now)?
        }
        Kind::BackendTlsPolicy => merge_entries(stored, wanted, ("ancestors", "ancestorRef", ANCESTORS_MAX), now)?,
        Kind::GatewayClass => merge_conditions(wanted?.clone(), stored, now),
        Kind::Gateway => merge_gateway(wanted?.clone(), stored, serving, now),
        _ => return None,
    };
    (status != *stored).then_some(status)
}

/// The value of a Gateway's `status.addresses`.
pub(super) fn addresses(addresses: &[IpAddr]) -> Value {
    addresses
        .iter()
        .take(ADDRESSES_MAX)
        .map(|address| json!({"type": "IPAddress", "value": address.to_string()}))
        .collect()
}

/// Replaces our entries in a list that several controllers write. Entries keep their places, so that controllers do not
/// reorder each other's.
fn merge_entries(
    stored: &Value,
    wanted: Option<&Value>,
    (list, key, limit): (&str, &str, usize),
    now: &str,
) -> Option<Value> {
    let is_ours = |entry: &Value| entry["controllerName"] == CONTROLLER;
    let mut missing: Vec<_> = items(wanted.map_or(&Value::Null, |wanted| &wanted[list])).collect();
    if missing.is_empty() && !items(&stored[list]).any(is_ours) {
        return None;
    }
    let mut entries = Vec::new();
    for entry in items(&stored[list]) {
        if !is_ours(entry) {
            entries.push(entry.clone());
        } else if let Some(at) = missing.iter().position(|wanted| wanted[key] == entry[key]) {
            entries.push(merge_conditions(missing.remove(at).clone(), entry, now));
        }
    }
    entries.extend(missing.into_iter().map(|wanted| merge_conditions(wanted.clone(), &Value::Null, now)));
    entries.truncate(limit);
    Some(json!({list: entries}))
}

fn merge_gateway(mut status: Value, stored: &Value, serving: &Serving, now: &str) -> Value {
    let (mut any_served, mut cause) = (false, None);
    for listener in status["listeners"].as_array_mut().into_iter().flatten() {
        let bound = listener.as_object_mut().and_then(|members| members.remove(BOUND_PORT));
        match bound.as_ref().and_then(port_number).map(|port| (port, serving.ports.get(&port))) {
            Some((_, Some(Ok(())))) => any_served = true,
            Some((_, Some(Err(message)))) => {
                refute(listener, ACCEPTED, "PortUnavailable", message);
                refute(listener, PROGRAMMED, "Invalid", message);
                cause = cause.or(Some(("Invalid", message.clone())));
            }
            Some((port, None)) => {
                let message = format!("no node serves port {port} yet");
                refute(listener, PROGRAMMED, "Pending", &message);
                cause = Some(("Pending", message));
            }
            None => {}
        }
        let known = items(&stored["listeners"]).find(|known| known["name"] == listener["name"]);
        *listener = merge_conditions(listener.take(), known.unwrap_or(&Value::Null), now);
    }
    if !any_served {
        let (reason, message) = cause.unwrap_or(("Invalid", "no listener can be served".to_owned()));
        refute(&mut status, PROGRAMMED, reason, &message);
    }
    if status.get("addresses").is_none() {
        status["addresses"] = addresses(if any_served { &serving.addresses } else { &[] });
    }
    if items(&status["addresses"]).next().is_none() {
        refute(&mut status, PROGRAMMED, "AddressNotAssigned", "no node with an address serves the Gateway");
    }
    merge_conditions(status, stored, now)
}

/// Makes a true condition false. One that is false keeps its reason.
fn refute(holder: &mut Value, kind: &str, reason: &str, message: &str) {
    let conditions = holder["conditions"].as_array_mut().into_iter().flatten();
    for condition in conditions.filter(|condition| condition["type"] == kind && condition["status"] == "True") {
        condition["status"] = "False".into();
        condition["reason"] = reason.into();
        condition["message"] = message.into();
    }
}

/// Dates the conditions of `wanted`, and keeps the stored ones whose type has another controller's domain.
fn merge_conditions(mut wanted: Value, stored: &Value, now: &str) -> Value {
    let known = || items(&stored["conditions"]);
    if let Some(conditions) = wanted["conditions"].as_array_mut() {
        for condition in conditions.iter_mut() {
            let same =
                known().find(|known| known["type"] == condition["type"] && known["status"] == condition["status"]);
            condition["lastTransitionTime"] =
                same.and_then(|same| same["lastTransitionTime"].as_str()).unwrap_or(now).into();
        }
        let is_foreign =
            |known: &&Value| text(known, "type").split_once('/').is_some_and(|(domain, _)| domain != "coracle.io");
        conditions.extend(known().filter(is_foreign).cloned());
        conditions.truncate(CONDITIONS_MAX);
    }
    wanted
}
