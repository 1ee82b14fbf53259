//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: rules in CEL, without a webhook.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`definition`] | policies and bindings as they are stored, compiled once |
//! | [`authorization`] | who may refer to which parameters |
//! | [`params`] | the parameters of a binding |
//! | [`validating`] | who refuses, warns and notes |
//! | [`mutating`], `result` | changes to the object; what their expressions make |
//! | [`typecheck`] | what is wrong with expressions for the types that a policy names |
//! | [`types`] | types of built-in kinds |

pub mod authorization;
pub mod definition;
pub mod mutating;
pub mod params;
mod result;
pub mod typecheck;
pub mod types;
pub mod validating;

use self::definition::{Binding, Policy};
use std::sync::Arc;

/// A policy and its bindings.
#[derive(Clone)]
pub struct Bound {
    pub policy: Arc<Policy>,
    pub bindings: Vec<Arc<Binding>>,
}

#[cfg(test)]
mod tests;
