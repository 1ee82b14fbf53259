//! Faults, and the conditions that report them.

use serde_json::{Value, json};

use crate::builder::Builder;
use crate::message::Message;
use crate::table::Origin;

pub(super) const ACCEPTED: &str = "Accepted";
pub(super) const PROGRAMMED: &str = "Programmed";
pub(super) const RESOLVED_REFS: &str = "ResolvedRefs";

/// Why a part of an object does not work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// One of the reasons that the Gateway API defines for the condition.
    pub reason: &'static str,
    pub message: String,
    /// As [`Message::cause`].
    cause: Option<Box<Origin>>,
}

impl Fault {
    pub(super) fn new(reason: &'static str, message: impl Into<Message>) -> Self {
        let Message { text, cause } = message.into();
        Self { reason, message: text, cause }
    }

    pub(super) fn unsupported(message: impl Into<Message>) -> Self {
        Self::new("UnsupportedValue", message)
    }

    /// The same fault with the field that has it.
    pub(super) fn at(&self, field: &str) -> Self {
        Self { message: format!("{field}: {}", self.message), ..self.clone() }
    }

    /// Adds the fault to an object's problems, which become events.
    pub(super) fn report(&self, builder: &mut Builder<'_>) {
        builder.report().add(self.reason, Message { text: self.message.clone(), cause: self.cause.clone() });
    }
}

/// A condition of `object` without its time, which [`super::merge_status`] adds.
pub(super) fn condition(object: &Value, kind: &str, is_true: bool, reason: &str, message: &str) -> Value {
    json!({
        "type": kind,
        "status": if is_true { "True" } else { "False" },
        "reason": reason,
        "message": message,
        "observedGeneration": object["metadata"]["generation"].as_i64().unwrap_or_default(),
    })
}

/// A condition that is true unless there is a fault. The reason of a true one is its type.
pub(super) fn unless(object: &Value, kind: &str, fault: Option<&Fault>) -> Value {
    match fault {
        Some(fault) => condition(object, kind, false, fault.reason, &fault.message),
        None => condition(object, kind, true, kind, ""),
    }
}
