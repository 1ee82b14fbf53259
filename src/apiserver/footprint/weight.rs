//! An estimate of the memory that caches keep for a stored object.

use crate::kinds::resources::Resource;
use coracle_storage::scan;

/// Keys, indexes and queue entries of any object.
const OBJECT: u64 = 512;
/// A decoded value, beside its text.
const DECODED_VALUE: u64 = 48;
/// A value of a kind that is decoded only in part.
const ENCODED_VALUE: u64 = 16;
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
/// Weight beyond this counts four times: each pass over a large object holds several copies of it.
const LARGE: u64 = 64 << 10;
/// The groups of the custom resources that the ingress keeps whole.
const ROUTING_GROUPS: [&str; 3] = ["gateway.networking.k8s.io", "traefik.io", "traefik.containo.us"];

/// What is kept of the objects of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// Labels, owners and finalizers; the rest is on disk.
    Metadata,
    /// The JSON. These kinds accumulate as history.
    Encoded,
    /// Structs. It is assumed for a kind that is not listed.
    Decoded,
    /// The JSON, and structs with opaque parameters.
    Claim,
}

impl Form {
    pub fn of(resource: &Resource) -> Form {
        match &*resource.kind {
            _ if ROUTING_GROUPS.contains(&&*resource.group) => Form::Decoded,
            _ if resource.definition().is_some() => Form::Metadata,
            "ConfigMap" | "Secret" => Form::Metadata,
            "Pod" | "Job" | "ReplicaSet" | "Event" => Form::Encoded,
            "ResourceClaim" => Form::Claim,
            _ => Form::Decoded,
        }
    }

    /// The weight of a stored object, in bytes.
    pub fn weigh(self, json: &[u8]) -> u64 {
        let whole = |value: u64, map: u64| match scan::find(json, &["metadata", "managedFields"]) {
            Some(fields) => {
                let (before, rest) = json.split_at(fields.as_ptr().addr() - json.as_ptr().addr());
                measure(&[before, &rest[fields.len()..]], value, map)
            }
            None => measure(&[json], value, map),
        };
        let weight = match self {
            Form::Metadata => {
                let fields = scan::find(json, &["metadata"]).and_then(scan::Members::new).into_iter().flatten();
                let kept = fields.filter(|(name, _)| matches!(*name, b"labels" | b"ownerReferences" | b"finalizers"));
                kept.map(|(_, value)| measure(&[value], DECODED_VALUE, 0)).sum::<u64>()
            }
            Form::Encoded => {
                let weight = whole(ENCODED_VALUE, 0);
                weight + if weight > USUAL_DECODED { decoded_parts(json).saturating_sub(USUAL_DECODED) } else { 0 }
            }
            Form::Decoded => whole(DECODED_VALUE, 0),
            Form::Claim => 2 * whole(DECODED_VALUE / 2, OPAQUE_MAP),
        };
        OBJECT + weight + 3 * weight.saturating_sub(LARGE)
    }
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
