//! What stays in memory of the Secrets and ConfigMaps that routes name. Their data is not part of a namespace's footprint, so it has
//! bounds of its own: one for each value, and one for each namespace.

use coracle_apimachinery::json::{canonical_base64, text};
use serde_json::{Map, Value, json};

use crate::incremental::ledger::{Charge, Ledger, Limit};
use crate::objects::{self, Id, Identity, Kind, Objects};
use crate::references::{self, References};
use crate::resolve::PEM_MAX;
use crate::table::Origin;
use crate::{limits, tls};

/// These replace a value of more than [`PEM_MAX`] bytes. They are neither PEM, a password nor a header value, so proxies of earlier
/// releases refuse them too. A missing key would instead let a route fall back on another one.
const OVERSIZED_BASE64: &str = "/292ZXJzaXplZA==";
const OVERSIZED_TEXT: &str = "\0oversized";
/// The member that marks an object whose data does not fit the limit of its namespace.
const REFUSED: &str = "refused";

/// Why data of a Secret or ConfigMap is not in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    Oversized,
    Refused(&'static Limit),
}

impl Omission {
    /// Whether an excerpt lacks all of its data, or the value of a key that `is_read`.
    pub fn of(excerpt: &Value, is_read: &dyn Fn(&str) -> bool) -> Option<Self> {
        if excerpt.get(REFUSED).is_some() {
            return Some(Self::Refused(&limits::EXCERPTS));
        }
        let mut read = excerpt["data"].as_object()?.iter().filter(|(key, _)| is_read(key));
        read.any(|(_, value)| matches!(value.as_str(), Some(OVERSIZED_BASE64 | OVERSIZED_TEXT)))
            .then_some(Self::Oversized)
    }
}

/// Completes "Secret NAME".
impl std::fmt::Display for Omission {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Oversized => {
                write!(f, "is too large: a value that a route reads can have at most {} KiB", PEM_MAX >> 10)
            }
            Self::Refused(limit) => write!(f, "is not loaded: {limit}"),
        }
    }
}

/// Admits excerpts by age, so that all servers keep the same ones.
#[derive(Default)]
pub struct Excerpts(Ledger);

/// What follows from the change of one object.
#[derive(Default)]
pub struct Outcome {
    /// The new states for [`Objects::set`]. A refused object stays without its data, so that no certificate is ordered in its place.
    pub states: Vec<(Origin, Option<Value>)>,
    /// The objects that fit now and must be read again.
    pub admitted: Vec<Origin>,
}

impl Excerpts {
    /// Takes an `object` as the API has returned it. `objects` must reflect all earlier outcomes.
    pub fn follow(
        &mut self,
        objects: &Objects,
        references: &References,
        origin: Origin,
        object: Option<Value>,
    ) -> Outcome {
        // The leader writes these back.
        if references::records().contains(&origin) {
            return Outcome { states: vec![(origin, object)], admitted: Vec::new() };
        }
        if let Some(old) = objects.id(&origin) {
            self.0.release(old);
        }
        let new = object.map(|object| {
            let id = Id::new(Identity::new(origin.clone(), objects::created(&object)));
            let kept = excerpt(references, &origin, &object);
            let parts = [&kept["data"], &kept["type"], &kept["metadata"]["annotations"]];
            let bytes = parts.iter().map(|part| part.to_string().len()).sum();
            _ = self.0.charge(&id, vec![Charge::Amount(&limits::EXCERPTS, bytes)]);
            (id, kept)
        });
        let mut outcome = Outcome::default();
        for id in self.0.settle().into_iter().filter(|id| *id.origin != origin) {
            let other = Origin::clone(&id.origin);
            if self.admits(&id) {
                outcome.admitted.push(other);
            } else {
                let state = objects.decode::<Value>(&other).map(|kept| refusal(&kept));
                outcome.states.push((other, state));
            }
        }
        outcome.states.push((origin, new.map(|(id, kept)| if self.admits(&id) { kept } else { refusal(&kept) })));
        outcome
    }

    fn admits(&self, id: &Id) -> bool {
        self.0.admission(id) == Some(Ok(()))
    }
}

/// The parts of an object that routes and the leader read.
fn excerpt(references: &References, origin: &Origin, object: &Value) -> Value {
    let mut data = references.data_for_leader(origin, object);
    for value in data.as_object_mut().into_iter().flat_map(Map::values_mut) {
        let Some(long) = value.as_str().filter(|it| it.len() > PEM_MAX) else { continue };
        if origin.kind == Kind::ConfigMap {
            *value = OVERSIZED_TEXT.into();
        } else if canonical_base64(long).len() > PEM_MAX.div_ceil(3) * 4 {
            *value = OVERSIZED_BASE64.into();
        }
    }
    // Its presence closes a route, which may begin to read this CA before the object has been read again.
    if object["data"]["ca.crl"].is_string() && data.get("ca.crl").is_none() {
        data["ca.crl"] = "".into();
    }
    let mut kept = identity(object);
    kept["data"] = data;
    if let Some(kind) = object.get("type") {
        kept["type"] = kind.clone();
    }
    for key in [tls::DIGEST, tls::DIRECTORY, tls::CERT_MANAGER] {
        if let Some(value) = objects::annotation(object, key) {
            kept["metadata"]["annotations"][key] = value.into();
        }
    }
    kept
}

fn refusal(object: &Value) -> Value {
    let mut kept = identity(object);
    kept[REFUSED] = true.into();
    kept
}

fn identity(object: &Value) -> Value {
    let mut kept = json!({});
    for key in ["namespace", "name", "uid", "creationTimestamp"] {
        kept["metadata"][key] = text(&object["metadata"], key).into();
    }
    kept
}
