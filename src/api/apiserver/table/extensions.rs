//! How CustomResourceDefinitions and StorageVersionMigrations are printed.

use super::format::{flag, items, name};
use super::{Column, Printer};
use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::json::{text, text_at};
use coracle_apimachinery::status::qualified;
use coracle_storage::object::meta;
use serde_json::{Value, json};

/// CustomResourceDefinitions.
pub static DEFINITION: Printer = Printer {
    columns: &[
        Column::NAME,
        Column::text("Scope"),
        Column::text("Versions"),
        Column { kind: "date", ..Column::text("Created At") },
        Column::wide("Group"),
        Column::wide("Kind"),
        Column::wide("ShortNames"),
        Column { priority: 1, ..Column::boolean("Established") },
    ],
    cells: |definition| {
        let label = |version: &Value| {
            format!("{}{}", text(version, "name"), if flag(version, "/storage") { "(storage)" } else { "" })
        };
        let served = items(definition, "/spec/versions").filter(|version| flag(version, "/served"));
        let mut versions: Vec<String> = served.map(label).collect();
        versions.sort();
        let short_names: Vec<&str> = items(definition, "/spec/names/shortNames").filter_map(Value::as_str).collect();
        vec![
            name(definition),
            json!(text_at(definition, "/spec/scope")),
            json!(versions.join(",")),
            json!(meta(definition, "creationTimestamp")),
            json!(text_at(definition, "/spec/group")),
            json!(text_at(definition, "/spec/names/kind")),
            json!(short_names.join(",")),
            json!(is_true_json(definition, "Established")),
        ]
    },
};

/// StorageVersionMigrations.
pub const MIGRATION: Printer = Printer {
    columns: &[Column::text("Name"), Column::text("Resource"), Column::text("Status")],
    cells: |migration| {
        let target = &migration["spec"]["resource"];
        let state = items(migration, "/status/conditions")
            .filter(|condition| condition["status"] == "True")
            .map(|condition| text(condition, "type"))
            .rfind(|kind| matches!(*kind, "Running" | "Failed" | "Succeeded"));
        let resource = qualified(text(target, "group"), text(target, "resource"));
        vec![name(migration), json!(resource), json!(state.unwrap_or("Unknown"))]
    },
};
