//! Hashes of pod templates, with upstream's values: a manifest gets the same ReplicaSet and revision names in both.
//!
//! Deployments and DaemonSets hash a dump of the template's Go struct (go-spew's `%#v`). `go_types.txt` has a line for each type
//! in it: the name, then `FIELD:KEY:TYPE` for each field (no JSON key: embedded), or the underlying type. Other types are strings.
//!
//! Templates are matched by comparison, never by hash. So it does no harm that the values change with the version of Kubernetes, or
//! differ from upstream's for templates with timestamps, managed fields or amounts from 100Ti on.

use std::collections::HashMap;

use coracle_apimachinery::budget::Lazy;
use coracle_apimachinery::quantity::Quantity;
use serde_json::Value;

/// Alphabet of hashes: no vowels (and nothing like them), so that no words appear.
const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";
const FNV_OFFSET: u32 = 0x811c_9dc5;
const FNV_PRIME: u32 = 0x0100_0193;

static TYPES: Lazy<HashMap<&str, &str>> =
    Lazy::new(|| include_str!("go_types.txt").lines().skip(1).filter_map(|line| line.split_once(' ')).collect());

/// The hash of a Deployment's or DaemonSet's template, with defaults set. `collisions` makes it another one.
pub fn of_template(template: &Value, collisions: Option<i32>) -> String {
    let mut dump = Dump { hash: FNV_OFFSET };
    dump.typed("v1.PodTemplateSpec", template);
    if let Some(collisions) = collisions {
        dump.write(i64::from(collisions).to_le_bytes());
    }
    spell(dump.hash)
}

/// The hash of the `data` of a StatefulSet's revision: FNV-1 of the JSON that Go writes.
pub fn of_revision(data: &Value, collisions: i32) -> String {
    let escape = |text: String, sign: char| text.replace(sign, &format!("\\u{:04x}", u32::from(sign)));
    let text = "&<>\u{2028}\u{2029}".chars().fold(format!("{data}{collisions}"), escape);
    spell(text.bytes().fold(FNV_OFFSET, |hash, byte| hash.wrapping_mul(FNV_PRIME) ^ u32::from(byte)))
}

fn spell(hash: u32) -> String {
    hash.to_string().bytes().map(|digit| char::from(ALPHABET[usize::from(digit) % ALPHABET.len()])).collect()
}

/// FNV-1a of the dump so far. The text is not kept: zero values make it far larger than the template.
struct Dump {
    hash: u32,
}

impl Dump {
    fn write(&mut self, bytes: impl AsRef<[u8]>) {
        self.hash =
            bytes.as_ref().iter().fold(self.hash, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(FNV_PRIME));
    }

    fn typed(&mut self, go_type: &str, value: &Value) {
        ["(", go_type, ")"].into_iter().for_each(|part| self.write(part));
        self.value(go_type, value);
    }

    fn value(&mut self, go_type: &str, value: &Value) {
        if value.is_null() && go_type.contains(['*', '[']) {
            self.write("<nil>");
        } else if let Some(target) = go_type.strip_prefix('*') {
            self.value(target, value);
        } else if let Some(item) = go_type.strip_prefix("[]") {
            self.sequence(["[", "]"], value.as_array().into_iter().flatten(), |dump, value| dump.value(item, value));
        } else if let Some(item) = go_type.strip_prefix("map[string]") {
            self.sequence(["map[", "]"], value.as_object().into_iter().flatten(), |dump, (key, value)| {
                dump.write(format!("{key}:"));
                dump.value(item, value);
            });
        } else {
            match TYPES.get(go_type) {
                Some(fields) if fields.contains(':') => self.structure(fields, value),
                Some(underlying) => self.value(underlying, value),
                None => self.write(scalar(go_type, value)),
            }
        }
    }

    fn structure(&mut self, fields: &str, value: &Value) {
        self.sequence(["{", "}"], fields.split(' '), |dump, field| {
            let mut parts = field.split(':');
            let [name, key, go_type] = std::array::from_fn(|_| parts.next().unwrap_or_default());
            dump.write(format!("{name}:"));
            dump.typed(go_type, if key.is_empty() { value } else { &value[key] });
        });
    }

    fn sequence<T>(&mut self, [open, close]: [&str; 2], items: impl Iterator<Item = T>, each: impl Fn(&mut Dump, T)) {
        self.write(open);
        for (index, item) in items.enumerate() {
            self.write(if index > 0 { " " } else { "" });
            each(self, item);
        }
        self.write(close);
    }
}

/// The dump of what is a scalar in JSON.
fn scalar(go_type: &str, value: &Value) -> String {
    let (text, number) = (value.as_str().unwrap_or_default(), value.as_i64().unwrap_or(0));
    match go_type {
        "bool" => value.as_bool().unwrap_or(false).to_string(),
        "int32" | "int64" => number.to_string(),
        "resource.Quantity" => quantity(value.as_str().unwrap_or("0")),
        "intstr.IntOrString" => {
            let kind = u8::from(value.is_string());
            format!("{{Type:(intstr.Type){kind} IntVal:(int32){number} StrVal:(string){text}}}")
        }
        "v1.Time" if value.is_null() => {
            "{Time:(time.Time){wall:(uint64)0 ext:(int64)0 loc:(*time.Location)<nil>}}".to_owned()
        }
        _ => text.to_owned(),
    }
}

/// The private fields that Go's parser makes of a canonical amount.
fn quantity(text: &str) -> String {
    let (digits, suffix) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let number: i64 = digits.parse().unwrap_or(0);
    let mut scales = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"].into_iter().zip((-9..=18).step_by(3));
    let (value, scale, format, keeps_text) = match scales.find(|(known, _)| *known == suffix) {
        Some((_, scale)) => (number, scale, "DecimalSI", true),
        None if suffix.ends_with('i') => {
            (Quantity::parse(text).map_or(0, |amount| amount.value()), 0, "BinarySI", number % 8 != 0)
        }
        None => (number, suffix.trim_start_matches(['e', 'E']).parse().unwrap_or(0), "DecimalExponent", true),
    };
    let text = if keeps_text { text } else { "" };
    format!(
        "{{i:(resource.int64Amount){{value:(int64){value} scale:(resource.Scale){scale}}} \
         d:(resource.infDecAmount){{Dec:(*inf.Dec)<nil>}} s:(string){text} Format:(resource.Format){format}}}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The template's hash is computed from upstream's types, and the revision's is that of kube-controller-manager 1.35.4.
    #[test]
    fn a_template_has_upstreams_hashes_until_they_collide() {
        let container = json!({"name": "c", "image": "web:1", "imagePullPolicy": "IfNotPresent", "args": ["a && b"],
            "ports": [{"containerPort": 80, "protocol": "TCP"}],
            "resources": {"limits": {"cpu": "100m", "memory": "128Mi"}, "requests": {"memory": "100Mi"}},
            "readinessProbe": {"tcpSocket": {"port": 80}, "timeoutSeconds": 1, "periodSeconds": 10,
                "successThreshold": 1, "failureThreshold": 3},
            "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File"});
        let mut template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [container],
            "restartPolicy": "Always", "terminationGracePeriodSeconds": 30, "dnsPolicy": "ClusterFirst",
            "hostNetwork": true, "securityContext": {}, "schedulerName": "default-scheduler"}});
        assert_eq!(of_template(&template, None), "6c484684b7");
        assert_ne!(of_template(&template, Some(1)), "6c484684b7");
        template["$patch"] = json!("replace");
        let data = json!({"spec": {"template": template}});
        assert_eq!(of_revision(&data, 0), "585f99cd8d");
        assert_ne!(of_revision(&data, 1), "585f99cd8d");
    }
}
