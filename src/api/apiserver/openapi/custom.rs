//! The schemas of custom kinds: what their author wrote, and the parts that all objects have.

use coracle_strategy::catalog::Catalog;
use serde_json::{Map, Value, json};

use crate::kinds::resources::{Resource, Virtual};
use crate::nodes::usage;

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.";

/// Which document a schema is for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Form {
    V2,
    V3,
}

/// The OpenAPI name of a custom kind: `com.example.v1.Shirt`.
pub fn name(group: &str, version: &str, kind: &str) -> String {
    let group: Vec<&str> = group.rsplit('.').collect();
    format!("{}.{version}.{kind}", group.join("."))
}

/// Whether a kind's schema is written here: custom kinds and those of `metrics.k8s.io` are not in the table of built-in types.
pub fn describes(row: &Resource) -> bool {
    row.definition().is_some() || row.answers == Some(Virtual::Usage)
}

/// The kind of a row and its list; nothing for built-in kinds.
pub fn schemas(row: &Resource, version: &str, texts: &Catalog, form: Form) -> Vec<(String, Value)> {
    let written = match row.definition() {
        Some(definition) => definition.open_api(version),
        None if describes(row) => usage::open_api(row),
        None => return Vec::new(),
    };
    let own = Writer { row, version, texts, form };
    let kind = (name(&row.group, version, &row.kind), own.kind(written));
    vec![kind, (name(&row.group, version, &row.list_kind), own.list())]
}

struct Writer<'a> {
    row: &'a Resource,
    version: &'a str,
    texts: &'a Catalog,
    form: Form,
}

impl Writer<'_> {
    fn kind(&self, written: Value) -> Value {
        let mut schema = match written {
            Value::Object(schema) => schema,
            _ => Map::new(),
        };
        // kubectl refuses all fields that a schema of v2 leaves out, once it lists any.
        let is_open = schema.is_empty() || self.form == Form::V2 && preserves(&schema);
        if is_open {
            schema = Map::new();
            schema.insert("type".to_owned(), "object".into());
        } else {
            self.adapt(&mut schema, true);
            add(&mut schema, self.head("ObjectMeta"));
        }
        self.extensions(&mut schema, &self.row.kind);
        Value::Object(schema)
    }

    fn list(&self) -> Value {
        let (kind, list, plural) = (&self.row.kind, &self.row.list_kind, &self.row.plural);
        let more = "https://git.k8s.io/community/contributors/devel/sig-architecture/api-conventions.md";
        let item = json!({"$ref": self.reference(&name(&self.row.group, self.version, kind))});
        let mut schema = Map::new();
        schema.insert("description".to_owned(), format!("{list} is a list of {kind}").into());
        schema.insert("type".to_owned(), "object".into());
        schema.insert("required".to_owned(), json!(["items"]));
        add(&mut schema, self.head("ListMeta"));
        let text = format!("List of {plural}. More info: {more}");
        add(&mut schema, [("items".to_owned(), json!({"description": text, "type": "array", "items": item}))]);
        self.extensions(&mut schema, list);
        Value::Object(schema)
    }

    fn extensions(&self, schema: &mut Map<String, Value>, kind: &str) {
        let kind = json!([{"group": self.row.group, "version": self.version, "kind": kind}]);
        schema.insert("x-kubernetes-group-version-kind".to_owned(), kind);
        if !self.row.fields.is_empty() {
            let fields = self.row.fields.iter().map(|field| json!({ "fieldPath": field })).collect();
            schema.insert("x-kubernetes-selectable-fields".to_owned(), fields);
        }
    }

    fn reference(&self, name: &str) -> String {
        let folder = if self.form == Form::V2 { "definitions" } else { "components/schemas" };
        format!("#/{folder}/{name}")
    }

    /// `apiVersion`, `kind` and `metadata`, with the texts that built-in kinds have.
    fn head(&self, metadata: &str) -> [(String, Value); 3] {
        let (_, texts) =
            self.texts.of(if metadata == "ListMeta" { "io.k8s.api.core.v1.PodList" } else { "io.k8s.api.core.v1.Pod" });
        let text = |key: &str| texts.get(key).map_or("", String::as_str);
        let reference = json!({"$ref": self.reference(&format!("{META}{metadata}"))});
        let mut described = match self.form {
            Form::V2 => reference,
            // A reference stands alone in v3.
            Form::V3 => json!({ "allOf": [reference] }),
        };
        described["description"] = text("metadata").into();
        let plain = |key: &str| (key.to_owned(), json!({"description": text(key), "type": "string"}));
        [plain("apiVersion"), plain("kind"), ("metadata".to_owned(), described)]
    }

    /// Completes what extensions only name, and leaves out what the clients of v2 cannot read.
    fn adapt(&self, schema: &mut Map<String, Value>, is_root: bool) {
        match self.form {
            Form::V2 => simplify(schema),
            Form::V3 => unfold(schema),
        }
        let children = schema.get_mut("properties").and_then(Value::as_object_mut);
        for child in children.into_iter().flat_map(Map::values_mut).filter_map(Value::as_object_mut) {
            self.adapt(child, false);
        }
        for key in ["items", "additionalProperties"] {
            if let Some(child) = schema.get_mut(key).and_then(Value::as_object_mut) {
                self.adapt(child, false);
            }
        }
        let is_open = self.form == Form::V2 && preserves(schema);
        if is_root || is_open || !is_set(schema, "x-kubernetes-embedded-resource") {
            return;
        }
        add(schema, self.head("ObjectMeta"));
        let required = schema.entry("required").or_insert_with(|| json!([]));
        for key in ["kind", "apiVersion"] {
            if let Some(required) = required.as_array_mut().filter(|required| !required.contains(&json!(key))) {
                required.push(key.into());
            }
        }
    }
}

fn is_set(schema: &Map<String, Value>, key: &str) -> bool {
    schema.get(key) == Some(&Value::Bool(true))
}

fn preserves(schema: &Map<String, Value>) -> bool {
    is_set(schema, "x-kubernetes-preserve-unknown-fields")
}

fn add(schema: &mut Map<String, Value>, more: impl IntoIterator<Item = (String, Value)>) {
    let mut properties = match schema.remove("properties") {
        Some(Value::Object(properties)) => properties,
        _ => Map::new(),
    };
    properties.extend(more);
    schema.insert("properties".to_owned(), Value::Object(properties));
}

/// Says in standard words that a value is a number or a text.
fn unfold(schema: &mut Map<String, Value>) {
    let either = || json!([{"type": "integer"}, {"type": "string"}]);
    let is_said = |schema: &Map<String, Value>| {
        let first = schema.get("allOf").and_then(|all| all.get(0));
        schema.get("anyOf") == Some(&either()) || first.and_then(|first| first.get("anyOf")) == Some(&either())
    };
    if !is_set(schema, "x-kubernetes-int-or-string") || is_said(schema) {
        return;
    }
    if !schema.contains_key("anyOf") {
        schema.insert("anyOf".to_owned(), either());
        return;
    }
    let all = schema.entry("allOf").or_insert_with(|| json!([]));
    if let Some(all) = all.as_array_mut() {
        all.insert(0, json!({ "anyOf": either() }));
    }
}

fn simplify(schema: &mut Map<String, Value>) {
    for key in ["allOf", "anyOf", "oneOf", "not"] {
        schema.remove(key);
    }
    if schema.remove("nullable") == Some(Value::Bool(true)) {
        for key in ["type", "items", "properties"] {
            schema.remove(key);
        }
    }
    let is_open = preserves(schema);
    if is_open {
        schema.remove("items");
        schema.remove("properties");
    }
    let kind = schema.get("type").and_then(Value::as_str);
    if kind == Some("array") && !schema.contains_key("items") || kind == Some("object") && is_open {
        schema.remove("type");
    }
    let nullable = |schema: &Value| schema["nullable"] == true;
    let properties = schema.get("properties").and_then(Value::as_object);
    let optional: Vec<Value> =
        properties.into_iter().flatten().filter(|(_, one)| nullable(one)).map(|(name, _)| json!(name)).collect();
    let of_null = schema.get("additionalProperties").is_some_and(nullable);
    if let Some(required) = schema.get_mut("required").and_then(Value::as_array_mut) {
        required.retain(|name| !of_null && !optional.contains(name));
        if required.is_empty() {
            schema.remove("required");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn simple(mut schema: Value) -> Value {
        simplify(schema.as_object_mut().unwrap());
        schema
    }

    #[test]
    fn what_clients_of_v2_cannot_read_is_left_out() {
        let schema = json!({"type": "object", "nullable": true, "properties": {"a": {}}, "description": "x"});
        assert_eq!(simple(schema), json!({"description": "x"}));
        let schema =
            json!({"type": "array", "x-kubernetes-preserve-unknown-fields": true, "items": {"type": "string"}});
        assert_eq!(simple(schema), json!({"x-kubernetes-preserve-unknown-fields": true}));
        let schema = json!({"type": "object", "required": ["a", "b"], "anyOf": [{}],
            "properties": {"a": {"type": "string", "nullable": true}, "b": {"type": "string"}}});
        assert_eq!(simple(schema)["required"], json!(["b"]));
    }

    #[test]
    fn names_begin_with_the_group_backwards() {
        assert_eq!(name("stable.example.com", "v1", "Shirt"), "com.example.stable.v1.Shirt");
    }

    #[test]
    fn a_number_or_a_text_is_said_once() {
        let mut schema = json!({"x-kubernetes-int-or-string": true});
        let schema = schema.as_object_mut().unwrap();
        unfold(schema);
        unfold(schema);
        assert_eq!(schema["anyOf"], json!([{"type": "integer"}, {"type": "string"}]));
        assert!(!schema.contains_key("allOf"));
    }
}
