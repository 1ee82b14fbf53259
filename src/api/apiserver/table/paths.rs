//! Columns by JSON path: `additionalPrinterColumns` of custom kinds (`registry/customresource/tableconvertor`).

use super::format::since;
use super::jsonpath::Path;
use coracle_storage::object::meta;
use serde_json::{Value, json};

/// The columns of a version of a custom kind; the name comes first.
pub struct PathColumns(Vec<PathColumn>);

struct PathColumn {
    definition: Value,
    kind: String,
    /// None when the path does not read: its cells stay empty.
    path: Option<Path>,
}

impl PathColumns {
    /// Reads `additionalPrinterColumns`; without any, the age is shown.
    pub fn read(columns: &Value) -> PathColumns {
        let age = json!([{ "name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp" }]);
        let columns = if columns.as_array().is_none_or(Vec::is_empty) { &age } else { columns };
        PathColumns(columns.as_array().into_iter().flatten().map(PathColumn::read).collect())
    }

    /// Column definitions.
    pub fn definitions(&self) -> Value {
        let description = super::description("*", "Name");
        let name =
            json!({ "name": "Name", "type": "string", "format": "name", "description": description, "priority": 0 });
        std::iter::once(name).chain(self.0.iter().map(|column| column.definition.clone())).collect()
    }

    /// The cells of one object.
    pub fn cells(&self, object: &Value) -> Vec<Value> {
        let name = json!(meta(object, "name"));
        std::iter::once(name).chain(self.0.iter().map(|column| column.cell(object))).collect()
    }
}

impl PathColumn {
    fn read(column: &Value) -> PathColumn {
        let text = |key: &str| column[key].as_str().unwrap_or_default();
        let path = text("jsonPath");
        let description = match text("description") {
            "" => format!("Custom resource definition column (in JSONPath format): {path}"),
            own => own.to_owned(),
        };
        let definition = json!({ "name": text("name"), "type": text("type"), "format": text("format"),
            "description": description, "priority": column["priority"].as_i64().unwrap_or(0) });
        PathColumn { definition, kind: text("type").to_owned(), path: Path::parse(path).ok() }
    }

    fn cell(&self, object: &Value) -> Value {
        coracle_tasks::budget::checkpoint();
        let Some(value) = self.path.as_ref().and_then(|path| path.first(object)) else { return Value::Null };
        match (self.kind.as_str(), value) {
            ("string", Value::String(_)) => value.clone(),
            ("string", other) => Value::String(other.to_string()),
            ("integer", Value::Number(number)) => {
                number.as_i64().or_else(|| number.as_f64().map(|number| number as i64)).into()
            }
            ("number", Value::Number(_)) | ("boolean", Value::Bool(_)) => value.clone(),
            ("date", Value::String(time)) => match since(time) {
                unknown if unknown == "<unknown>" => json!("<invalid>"),
                age => json!(age),
            },
            _ => Value::Null,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cells_are_what_their_columns_promise() {
        let columns = PathColumns::read(&json!([
            { "name": "Size", "type": "integer", "jsonPath": ".spec.size" },
            { "name": "Ready", "type": "string", "jsonPath": ".status.ready", "description": "d", "priority": 1 },
            { "name": "Wrong", "type": "boolean", "jsonPath": ".spec.size" },
            { "name": "When", "type": "date", "jsonPath": ".spec.when" },
        ]));
        let object =
            json!({ "metadata": { "name": "x" }, "spec": { "size": 3, "when": "soon" }, "status": { "ready": true } });
        assert_eq!(columns.cells(&object), [json!("x"), json!(3), json!("true"), Value::Null, json!("<invalid>")]);
        assert_eq!(
            columns.definitions()[2],
            json!({ "name": "Ready", "type": "string", "format": "",
            "description": "d", "priority": 1 })
        );
        assert_eq!(PathColumns::read(&Value::Null).definitions()[1]["name"], "Age");
    }
}
