//! `Warning:` headers: what is accepted, but deprecated or probably a mistake. Texts and order are those of upstream's
//! `WarningsOnCreate` and `WarningsOnUpdate`.
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`pod`] | pods, and the workloads that have templates |
//! | [`network`] | Services, endpoints, Ingresses, NetworkPolicies; how addresses are written |
//! | [`storage`] | volumes, claims, classes, drivers |
//! | [`cluster`] | nodes and their labels, Secrets, service accounts, quotas |

pub mod cluster;
pub mod network;
pub mod pod;
pub mod storage;

use std::fmt::Display;

use serde_json::Value;

use super::Strategy;
use super::field::Field;

/// Bytes of text after which no more is added; less fits into the headers of an answer.
const SIZE_MAX: usize = 32 * 1024;
/// Items of a list that are compared pairwise.
const COMPARED_MAX: usize = 256;

/// The warnings of one write.
#[derive(Default)]
pub struct Warnings {
    texts: Vec<String>,
    size: usize,
}

/// The warnings about a valid object; `old` is none for a create.
pub fn of(strategy: &Strategy, subresource: &str, new: &Value, old: Option<&Value>) -> Vec<String> {
    let mut warnings = Warnings::default();
    match subresource {
        "" | "scale" => (strategy.warnings)(&Field::new(new, ""), old, &mut warnings),
        "status" => (strategy.status_warnings)(&Field::new(&new["status"], "status"), &mut warnings),
        _ => {}
    }
    warnings.texts
}

impl Warnings {
    /// Adds finished texts.
    pub fn extend(&mut self, texts: Vec<String>) {
        texts.iter().for_each(|text| self.add(text));
    }

    fn add(&mut self, text: &dyn Display) {
        if self.size < SIZE_MAX {
            let text = text.to_string();
            self.size += text.len();
            self.texts.push(text);
        }
    }

    fn at(&mut self, field: &Field, text: &dyn Display) {
        self.add(&format_args!("{field}: {text}"));
    }

    fn if_set(&mut self, field: &Field, text: &str) {
        if field.is_set() {
            self.at(field, &text);
        }
    }

    /// `100m` of memory is a tenth of a byte.
    fn if_fractional(&mut self, bytes: &Field) {
        if bytes.quantity().is_some_and(|bytes| bytes.nanos() % 1_000_000_000 != 0) {
            self.at(bytes, &format_args!("fractional byte value {} is invalid, must be an integer", bytes.value));
        }
    }
}
