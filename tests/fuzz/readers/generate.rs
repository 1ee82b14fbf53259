//! Objects of any type of the schema table, with a boundary value in each field.

use coracle_schema::decode::{Expected, FieldValidation, Format, decode};
use coracle_schema::{Field, Kind, TypeId, builtin, proto, typed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Map, Value, json};

pub const LAST_DAY: &str = "9999-12-31T23:59:59Z";
/// Keys of maps. Most are also names of fields whose values the decoder adapts.
const KEYS: [&str; 5] = ["a", "startTime", "request", "data", "\"\\ä"];
/// Validation allows a probe only one of these.
const HANDLERS: [&str; 3] = ["grpc", "httpGet", "tcpSocket"];
const RECURSION_MAX: usize = 2;

/// Which values a field may get.
#[derive(Clone, Copy, PartialEq)]
pub enum Range {
    /// All of its type.
    Type,
    /// Ports, counts, protocols and probes stay within what validation demands, on which projections rely.
    Validated,
}

pub struct Generator {
    random: StdRng,
    range: Range,
    /// The structs around the current value.
    parents: Vec<TypeId>,
}

impl Generator {
    pub fn new(seed: u64, range: Range) -> Self {
        Self { random: StdRng::seed_from_u64(seed), range, parents: Vec::new() }
    }

    /// An object as the API stores it after a request in JSON or protobuf.
    pub fn stored(&mut self, group: &str, version: &str, kind: &str) -> Value {
        let schema = builtin();
        let node = schema.by_gvk(group, version, kind).unwrap();
        let expected = Expected { group, version, kind, node };
        let receive =
            |body: &[u8], format| decode(schema, &expected, body, format, FieldValidation::Strict).unwrap().value;
        let mut object = self.value(node, "");
        object["apiVersion"] = Value::Null;
        object["kind"] = Value::Null;
        object["metadata"]["name"] = json!("a");
        object["metadata"]["namespace"] = json!("n");
        if kind == "Secret" {
            object["type"] = json!("Opaque");
        }
        let mut object = receive(object.to_string().as_bytes(), Format::Json);
        if self.random.random_bool(0.25) {
            object = receive(&proto::encode(schema, node, &object), Format::Protobuf);
        }
        let mut object = typed::normalize(schema, node, object).unwrap();
        set_unused_bits(node, &mut object);
        object
    }

    fn value(&mut self, id: TypeId, name: &str) -> Value {
        let schema = builtin();
        let count = [0, 1, 1, 1, 2][self.random.random_range(0..5_usize)];
        let mut members = Map::new();
        match schema.kind(id) {
            // The schema of a CustomResourceDefinition contains itself.
            Kind::Struct if self.parents.iter().filter(|parent| **parent == id).count() == RECURSION_MAX => {}
            Kind::Struct => {
                self.parents.push(id);
                for field in schema.fields(id) {
                    let name = schema.field_name(field);
                    let mut value = self.nullable(field.node, name);
                    if value.is_null() && is_required_quantity(field) {
                        value = json!("1");
                    }
                    members.insert(name.to_owned(), value);
                }
                self.parents.pop();
                if self.range == Range::Validated {
                    let kept = HANDLERS[self.random.random_range(0..HANDLERS.len())];
                    members.retain(|name, _| name.as_str() == kept || !HANDLERS.contains(&name.as_str()));
                }
            }
            Kind::Map => {
                for _ in 0..count {
                    let key = KEYS[self.random.random_range(0..KEYS.len())];
                    members.insert(key.to_owned(), self.nullable(schema.item(id).unwrap(), name));
                }
            }
            Kind::List => return (0..count).map(|_| self.nullable(schema.item(id).unwrap(), name)).collect(),
            _ => return self.scalar(id, name),
        }
        Value::Object(members)
    }

    fn nullable(&mut self, id: TypeId, name: &str) -> Value {
        // In a list, `null` stands for a struct without any field.
        let is_needed = builtin().kind(id) == Kind::Struct && builtin().fields(id).iter().any(is_required_quantity);
        if self.random.random_bool(0.1) && !is_needed { Value::Null } else { self.value(id, name) }
    }

    /// A value that the API refuses becomes `null`, so the tests follow when it accepts more. A write is normalized twice.
    fn scalar(&mut self, id: TypeId, name: &str) -> Value {
        let mut all = match builtin().kind(id) {
            Kind::Int32 | Kind::IntOrString if self.range == Range::Validated => json!([0, 1, u16::MAX]),
            Kind::String if self.range == Range::Validated && name == "protocol" => json!(["TCP", "UDP", "SCTP"]),
            kind => boundaries(kind),
        };
        let index = self.random.random_range(0..all.as_array().unwrap().len());
        let value = all[index].take();
        let normalize = |value| typed::normalize(builtin(), id, value);
        if normalize(value.clone()).and_then(normalize).is_ok() { value } else { Value::Null }
    }
}

/// Validation or a gate keeps an object without it from being stored. It would decode, but could not be written back.
fn is_required_quantity(field: &Field) -> bool {
    field.required && builtin().kind(field.node) == Kind::Quantity
}

fn boundaries(kind: Kind) -> Value {
    match kind {
        Kind::String => json!(["", "a", "Ready", "True", "\"\\\n\0\u{2028}\u{10ffff}", "QR==", LAST_DAY]),
        Kind::Bool => json!([false, true]),
        Kind::Int32 => json!([i32::MIN, -1, 0, 65_536, i32::MAX, u32::MAX, 1.0]),
        Kind::Int64 => json!([i64::MIN, -1, 0, u32::MAX, i64::MAX, u64::MAX, 1e18]),
        Kind::Float64 => json!([f64::MIN, f64::MIN_POSITIVE, -0.0, u64::MAX, f64::MAX]),
        Kind::IntOrString => json!([i32::MIN, i32::MAX, u32::MAX, "", "-1%", "99999999999%", "\""]),
        Kind::Bytes => json!(["", "QQ==", "QR==", "Q\r\nR==", "QQ", "!\n", "////"]),
        Kind::Quantity => json!([0, 0.1, u64::MAX, "-1", "1n", "8Ei", "1e-99", "1e99", "-9223372036854775808"]),
        Kind::Time | Kind::MicroTime => json!([
            "0000-01-01T00:00:00.000000Z",
            "0000-01-01T00:00:00.000000+01:00",
            "1969-12-31T23:59:59,999999999999-24:60",
            "9999-12-30T21:59:59.999999Z",
            "9999-12-30T22:00:01.000000Z",
            "9999-12-31T23:59:59.999999Z",
            "9999-12-31T23:59:59.999999+01:00",
            "9999-12-31T23:59:59.999999-01:00",
        ]),
        Kind::Raw | Kind::Any | Kind::Dynamic | Kind::Fields => {
            json!([{}, [null], "a", u64::MAX, 1e300, {"time": LAST_DAY, "a": null}])
        }
        Kind::SchemaOrBool | Kind::SchemaOrArray | Kind::SchemaOrStrings => json!([true, [], {}]),
        Kind::Struct | Kind::List | Kind::Map => unreachable!("they are no scalars"),
    }
}

/// Earlier versions stored base64 as it was sent.
fn set_unused_bits(id: TypeId, value: &mut Value) {
    let schema = builtin();
    match (schema.kind(id), value) {
        (Kind::Bytes, Value::String(text)) => {
            assert_ne!(text.as_str(), "QR==", "upstream stores the canonical form");
            *text = text.replace("QQ==", "QR==");
        }
        (Kind::List, Value::Array(items)) => {
            items.iter_mut().for_each(|it| set_unused_bits(schema.item(id).unwrap(), it))
        }
        (Kind::Map, Value::Object(all)) => {
            all.values_mut().for_each(|it| set_unused_bits(schema.item(id).unwrap(), it))
        }
        (Kind::Struct, Value::Object(members)) => {
            members.iter_mut().for_each(|(name, it)| set_unused_bits(schema.field(id, name).unwrap().node, it));
        }
        _ => {}
    }
}
