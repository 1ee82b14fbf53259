//! `meta.k8s.io` Tables: what `kubectl get` prints. A kind without columns of its own shows its name and when it was made.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`pod`] | pods |
//! | [`workloads`] | what makes pods |
//! | [`cluster`] | network, nodes, access, policy |
//! | [`storage`] | volumes and claims |
//! | [`extensions`] | definitions of custom kinds, migrations |
//! | `paths`, `jsonpath` | custom kinds: columns by JSON path |
//! | `format` | how values read in cells |

pub mod cluster;
pub mod extensions;
mod format;
mod jsonpath;
mod paths;
pub mod pod;
pub mod storage;
pub mod workloads;

use crate::encoding::convert::partial_metadata;
use crate::kinds::resources::Resource;
use crate::routing::query::Query;
use coracle_apimachinery::budget::Lazy;
use coracle_apimachinery::status::Status;
use coracle_storage::object::meta;
use coracle_strategy::catalog::Catalog;
pub use paths::PathColumns;
use serde_json::{Value, json};
use std::sync::Arc;

/// What each row carries besides its cells.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Include {
    None,
    Metadata,
    Object,
}

impl Include {
    /// The query parameter `includeObject`.
    ///
    /// # Errors
    /// 400 for unknown values.
    pub fn of(query: &Query<'_>) -> Result<Include, Status> {
        match query.get("includeObject").unwrap_or_default() {
            "" | "Metadata" => Ok(Include::Metadata),
            "None" => Ok(Include::None),
            "Object" => Ok(Include::Object),
            other => Err(Status::bad_request(format!(
                "includeObject: Invalid value: {}: must be 'Metadata', 'Object', 'None', or empty",
                coracle_apimachinery::field::quote(other)
            ))),
        }
    }
}

/// One column.
pub struct Column {
    pub name: &'static str,
    /// `string`, `integer`, `boolean`, `date`.
    pub kind: &'static str,
    /// `name` for the name, otherwise empty.
    pub format: &'static str,
    /// 0 is always shown, 1 only in wide output.
    pub priority: i32,
}

impl Column {
    /// The object's name.
    pub const NAME: Column = Column { name: "Name", kind: "string", format: "name", priority: 0 };

    /// Text that is always shown.
    pub const fn text(name: &'static str) -> Column {
        Column { name, kind: "string", format: "", priority: 0 }
    }

    /// Text of the wide output.
    pub const fn wide(name: &'static str) -> Column {
        Column { name, kind: "string", format: "", priority: 1 }
    }

    /// A whole number.
    pub const fn integer(name: &'static str) -> Column {
        Column { name, kind: "integer", format: "", priority: 0 }
    }

    /// True or false.
    pub const fn boolean(name: &'static str) -> Column {
        Column { name, kind: "boolean", format: "", priority: 0 }
    }
}

/// How a kind is printed.
#[derive(Clone)]
pub enum Printing {
    Builtin(&'static Printer),
    /// As the author of a custom kind wants it.
    Paths(Arc<PathColumns>),
}

impl Printing {
    /// Whether an empty table has `null` for its rows: these two of upstream's printers start with a nil slice.
    pub fn has_null_rows(&self) -> bool {
        let Printing::Builtin(printer) = self else { return false };
        std::ptr::eq(*printer, &DEFAULT) || std::ptr::eq(*printer, &extensions::DEFINITION)
    }

    /// Column definitions, with upstream's descriptions for this kind.
    pub fn columns(&self, kind: &str) -> Value {
        let column = |c: &Column| {
            let description = description(kind, c.name);
            json!({ "name": c.name, "type": c.kind, "format": c.format, "description": description, "priority": c.priority })
        };
        match self {
            Printing::Builtin(printer) => printer.columns.iter().map(column).collect(),
            Printing::Paths(columns) => columns.definitions(),
        }
    }

    /// The cells of one object, as many as there are columns.
    pub fn cells(&self, object: &Value) -> Vec<Value> {
        match self {
            Printing::Builtin(printer) => (printer.cells)(object),
            Printing::Paths(columns) => columns.cells(object),
        }
    }
}

/// The columns of a built-in kind.
pub struct Printer {
    pub columns: &'static [Column],
    /// The cells of one object, as many as there are columns.
    pub cells: fn(&Value) -> Vec<Value>,
}

/// Name and age alone.
pub static DEFAULT: Printer = Printer {
    columns: &[Column::NAME, Column { name: "Created At", kind: "date", format: "", priority: 0 }],
    cells: |object| vec![json!(meta(object, "name")), json!(meta(object, "creationTimestamp"))],
};

/// The table of some objects in their served version.
pub fn render(resource: &Resource, objects: &[Value], list_meta: Value, include: Include, meta_version: &str) -> Value {
    json!({
        "kind": "Table",
        "apiVersion": format!("meta.k8s.io/{meta_version}"),
        "metadata": list_meta,
        "columnDefinitions": resource.printing.columns(&resource.kind),
        "rows": objects.iter().map(|object| row(resource, object, include, meta_version)).collect::<Vec<_>>(),
    })
}

/// The row of one object in its served version.
pub fn row(resource: &Resource, object: &Value, include: Include, meta_version: &str) -> Value {
    let mut row = json!({ "cells": resource.printing.cells(object) });
    if let Some(conditions) = (resource.row_conditions)(object) {
        row["conditions"] = conditions;
    }
    match include {
        Include::None => {}
        Include::Metadata => row["object"] = partial_metadata(resource, object, meta_version),
        Include::Object => row["object"] = object.clone(),
    }
    row
}

/// The cell for the name of a default class.
pub fn default_name(name: &str) -> Value {
    json!(format!("{name} (default)"))
}

/// What a column shows. Section `*` has the columns that all kinds share.
fn description(kind: &str, column: &str) -> String {
    static COLUMNS: Lazy<Catalog> = Lazy::new(|| Catalog::unpack(include_bytes!("columns.txt.gz")));
    let key = column.replace(' ', "_");
    COLUMNS.get(kind, &key).or_else(|| COLUMNS.get("*", &key)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::resources::RESOURCES;

    #[test]
    fn every_row_has_as_many_cells_as_columns() {
        for resource in RESOURCES.iter() {
            let cells = resource.printing.cells(&json!({ "metadata": { "name": "x" } }));
            assert_eq!(
                cells.len(),
                resource.printing.columns(&resource.kind).as_array().unwrap().len(),
                "{resource:?}"
            );
        }
    }

    #[test]
    fn a_table_has_columns_and_rows() {
        let maps = RESOURCES.iter().find(|r| r.plural == "configmaps").unwrap();
        let map = json!({ "metadata": { "name": "c", "uid": "u" }, "data": { "a": "b" } });
        let table = render(maps, &[map], json!({ "resourceVersion": "7" }), Include::Metadata, "v1");
        assert_eq!(table["columnDefinitions"][1]["name"], "Data");
        assert_eq!(table["rows"][0]["cells"], json!(["c", 1, "<unknown>"]));
        assert_eq!(table["rows"][0]["object"]["kind"], "PartialObjectMetadata");
    }
}
