//! What a stored object costs: its bytes, and an estimate of the memory that caches keep for it.

use crate::kinds::resources::Resource;
use coracle_storage::scan;
use std::ops::{Add, AddAssign};

/// Keys, indexes and queue entries of any object.
const OBJECT: u64 = 512;
/// A decoded value, beside its text.
const DECODED_VALUE: u64 = 48;
/// A value of a kind that is decoded only in part.
const ENCODED_VALUE: u64 = 16;
/// A value of a finished pod, which the scheduler drops.
const FINISHED_VALUE: u64 = 4;
/// The parts of such a kind that informers and the scheduler do decode.
const DECODED_PARTS: [&[u8]; 8] = [
    b"labels",
    b"ownerReferences",
    b"finalizers",
    b"selector",
    b"nodeSelector",
    b"tolerations",
    b"affinity",
    b"topologySpreadConstraints",
];
/// The weight of those parts that [`ENCODED_VALUE`] covers.
const USUAL_DECODED: u64 = 4 << 10;
/// The first node of a map without a schema.
const OPAQUE_MAP: u64 = 320;
/// The level at which the parameters of a ResourceClaim begin.
const OPAQUE_DEPTH: usize = 7;
/// The least that a Lease counts beside [`OBJECT`]. Its renewals then add nothing, so no limit of memory refuses them.
const LEASE: u64 = (4 << 10) - OBJECT;
/// Weight beyond this counts four times: each pass over a large object holds several copies of it.
const LARGE: u64 = 64 << 10;
/// Caches drop `managedFields`, but each reader receives them first. Those of one manager are shorter than the weight of the fields
/// that they name, so they count as memory only beyond this multiple of that weight.
const USUAL_MANAGERS: u64 = 4;
/// The groups of the custom resources that the ingress keeps whole.
pub(super) const ROUTING_GROUPS: [&str; 3] = ["gateway.networking.k8s.io", "traefik.io", "traefik.containo.us"];

/// Bytes of two resources, each of which has its own limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Weight {
    pub memory: u64,
    pub stored: u64,
}

impl Weight {
    pub const ZERO: Weight = Weight { memory: 0, stored: 0 };

    /// `memory`, with the stored bytes that are allowed beside it.
    pub(super) const fn allowance(memory: u64) -> Weight {
        Weight { memory, stored: memory.saturating_mul(8) }
    }

    /// Whether neither part of `other` is larger.
    pub fn covers(self, other: Weight) -> bool {
        self.memory >= other.memory && self.stored >= other.stored
    }

    pub(super) fn combine(self, other: Weight, each: fn(u64, u64) -> u64) -> Weight {
        Weight { memory: each(self.memory, other.memory), stored: each(self.stored, other.stored) }
    }

    pub(super) fn saturating_sub(self, other: Weight) -> Weight {
        self.combine(other, u64::saturating_sub)
    }

    pub(super) fn divided_by(self, divisor: u64) -> Weight {
        Weight { memory: self.memory / divisor, stored: self.stored / divisor }
    }
}

impl Add for Weight {
    type Output = Weight;

    fn add(self, other: Weight) -> Weight {
        self.combine(other, u64::saturating_add)
    }
}

impl AddAssign for Weight {
    fn add_assign(&mut self, other: Weight) {
        *self = *self + other;
    }
}

/// What is kept of the objects of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Labels, owners and finalizers; the rest is on disk.
    Metadata,
    /// The JSON. These kinds accumulate as history.
    Encoded,
    /// As [`Form::Encoded`], and less once it has finished.
    Pod,
    /// Structs. It is assumed for a kind that is not listed.
    Decoded,
    /// As [`Form::Decoded`], with room for any usual holder.
    Lease,
    /// The JSON, and structs with opaque parameters.
    Claim,
}

impl Form {
    pub fn of(resource: &Resource) -> Form {
        match &*resource.kind {
            _ if ROUTING_GROUPS.contains(&&*resource.group) => Form::Decoded,
            _ if resource.definition().is_some() => Form::Metadata,
            "ConfigMap" | "Secret" => Form::Metadata,
            "Pod" => Form::Pod,
            "Job" | "ReplicaSet" | "Event" => Form::Encoded,
            "Lease" => Form::Lease,
            "ResourceClaim" => Form::Claim,
            _ => Form::Decoded,
        }
    }

    pub fn is_finished_pod(self, json: &[u8]) -> bool {
        self == Form::Pod && matches!(scan::text(json, &["status", "phase"]).as_deref(), Some("Succeeded" | "Failed"))
    }

    /// The weight of a stored object.
    pub fn weigh(self, json: &[u8]) -> Weight {
        let whole = |value: u64, map: u64| {
            let parts = around_managed_fields(json);
            let weight = measure(&parts, value, map);
            let fields = json.len() - parts[0].len() - parts[1].len();
            weight + (fields as u64).saturating_sub(USUAL_MANAGERS * (OBJECT + weight))
        };
        let weight = match self {
            Form::Metadata => {
                let fields = scan::Members::of_member(json, "metadata").into_iter().flatten();
                let kept = fields.filter(|(name, _)| matches!(*name, b"labels" | b"ownerReferences" | b"finalizers"));
                kept.map(|(_, value)| measure(&[value], DECODED_VALUE, 0)).sum::<u64>()
            }
            Form::Encoded | Form::Pod => {
                let weight = whole(if self.is_finished_pod(json) { FINISHED_VALUE } else { ENCODED_VALUE }, 0);
                weight + if weight > USUAL_DECODED { decoded_parts(json).saturating_sub(USUAL_DECODED) } else { 0 }
            }
            Form::Decoded => whole(DECODED_VALUE, 0),
            Form::Lease => whole(DECODED_VALUE, 0).max(LEASE),
            Form::Claim => 2 * whole(DECODED_VALUE / 2, OPAQUE_MAP),
        };
        Weight { memory: OBJECT + weight + 3 * weight.saturating_sub(LARGE), stored: json.len() as u64 }
    }
}

/// What precedes and what follows the `managedFields` of an object.
pub fn around_managed_fields(json: &[u8]) -> [&[u8]; 2] {
    let Some(fields) = scan::find(json, &["metadata", "managedFields"]) else { return [json, &[]] };
    let (before, rest) = json.split_at(fields.as_ptr().addr() - json.as_ptr().addr());
    [before, &rest[fields.len()..]]
}

fn decoded_parts(json: &[u8]) -> u64 {
    let members = |json| scan::Members::new(json).into_iter().flatten();
    let sections = members(json).filter(|(name, _)| matches!(*name, b"metadata" | b"spec"));
    let parts = sections.flat_map(|(_, section)| members(section)).filter(|(name, _)| DECODED_PARTS.contains(name));
    parts.map(|(_, part)| measure(&[part], 2 * DECODED_VALUE, 0)).sum()
}

/// The length of `parts`, plus `value` for each value and `map` for each object from [`OPAQUE_DEPTH`] on.
fn measure(parts: &[&[u8]], value: u64, map: u64) -> u64 {
    let (mut weight, mut depth) = (0, 0_usize);
    for part in parts {
        weight += part.len() as u64;
        let mut at = 0;
        while at < part.len() {
            at += 1;
            match part[at - 1] {
                b'"' => at = coracle_apimachinery::json::end_of_string(part, at),
                b',' => weight += value,
                open @ (b'{' | b'[') => {
                    depth += 1;
                    weight += value + if open == b'{' && depth >= OPAQUE_DEPTH { map } else { 0 };
                }
                b'}' | b']' => depth = depth.saturating_sub(1),
                _ => {}
            }
        }
    }
    weight
}
