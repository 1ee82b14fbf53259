//! Strict reading of the configuration files of upstream's API server. Every error names the field; an unknown field is one.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use coracle_schema::{text, yaml};
use serde_json::Value;

/// The `apiVersion`s of the authentication and authorization configurations, which all have the same fields.
pub const API_VERSIONS: [&str; 3] =
    ["apiserver.config.k8s.io/v1", "apiserver.config.k8s.io/v1beta1", "apiserver.config.k8s.io/v1alpha1"];

/// Reads a file of YAML or JSON.
///
/// # Errors
/// It cannot be read or parsed, or has a key twice or a second document.
pub fn read(path: &Path) -> Result<Value, String> {
    let document = text::read(path).and_then(|content| yaml::parse_strict(&content));
    Ok(document.map_err(|error| error.without_file().to_string())?.to_value())
}

/// Parses a duration in Go's syntax that is not negative.
pub fn duration(text: &str) -> Result<Duration, &'static str> {
    let parsed = coracle_apimachinery::duration::parse(text).and_then(|signed| signed.try_into().ok());
    parsed.ok_or("expected a duration such as \"30s\" or \"1h30m\"")
}

/// A value and its path in the document. A missing value reads as empty; one of the wrong type is an error.
pub struct Section<'a> {
    pub value: &'a Value,
    path: String,
}

impl<'a> Section<'a> {
    /// A whole document of this kind, which may have these fields.
    pub fn document(value: &'a Value, versions: &[&str], kind: &str, fields: &[&str]) -> Result<Section<'a>, String> {
        let root = Section { value, path: String::new() };
        root.get("kind").one_of(&[kind])?;
        root.get("apiVersion").one_of(versions)?;
        root.only(&[&["apiVersion", "kind"], fields].concat())?;
        Ok(root)
    }

    /// A field of a mapping.
    pub fn get(&self, name: &str) -> Section<'a> {
        let dot = if self.path.is_empty() { "" } else { "." };
        Section { value: &self.value[name], path: format!("{}{dot}{name}", self.path) }
    }

    /// Whether it is there and not the empty string.
    pub fn is_set(&self) -> bool {
        !self.value.is_null() && self.value != ""
    }

    /// An error about this value.
    pub fn error(&self, why: impl Display) -> String {
        match self.value {
            Value::Null | Value::Array(_) | Value::Object(_) => format!("{}: {why}", self.path),
            scalar => format!("{} {scalar}: {why}", self.path),
        }
    }

    /// An error about this value unless the condition holds.
    pub fn require(&self, condition: bool, why: &str) -> Result<(), String> {
        if condition { Ok(()) } else { Err(self.error(why)) }
    }

    /// Checks that it is a mapping without other fields than these.
    pub fn only(&self, fields: &[&str]) -> Result<(), String> {
        self.require(self.value.is_null() || self.value.is_object(), "expected a mapping")?;
        match self.value.as_object().and_then(|all| all.keys().find(|name| !fields.contains(&name.as_str()))) {
            Some(name) => Err(self.get(name).error(format!("unknown field; expected {}", fields.join(", ")))),
            None => Ok(()),
        }
    }

    /// A string that may be missing.
    pub fn text(&self) -> Result<&'a str, String> {
        self.require(
            self.value.is_null() || self.value.is_string(),
            "expected a string; put a number, yes or no in quotes",
        )?;
        Ok(self.value.as_str().unwrap_or_default())
    }

    /// A string that is not empty.
    pub fn required(&self) -> Result<&'a str, String> {
        self.require(self.is_set(), "required")?;
        self.text()
    }

    /// One of these strings.
    pub fn one_of(&self, allowed: &[&str]) -> Result<&'a str, String> {
        Some(self.text()?)
            .filter(|text| allowed.contains(text))
            .ok_or_else(|| self.error(format!("expected one of {allowed:?}")))
    }

    /// A boolean.
    pub fn flag(&self, default: bool) -> Result<bool, String> {
        self.require(self.value.is_null() || self.value.is_boolean(), "expected true or false")?;
        Ok(self.value.as_bool().unwrap_or(default))
    }

    /// A duration in Go's syntax.
    pub fn duration(&self, default: Duration) -> Result<Duration, String> {
        if self.value.is_null() {
            return Ok(default);
        }
        duration(self.text()?).map_err(|why| self.error(why))
    }

    /// The items of a list.
    pub fn items(&self) -> Result<Vec<Section<'a>>, String> {
        self.require(self.value.is_null() || self.value.is_array(), "expected a list")?;
        let items = self.value.as_array().into_iter().flatten().enumerate();
        Ok(items.map(|(index, value)| Section { value, path: format!("{}[{index}]", self.path) }).collect())
    }

    /// A list of strings that are not empty.
    pub fn strings(&self) -> Result<Vec<String>, String> {
        self.items()?.iter().map(|item| item.required().map(str::to_owned)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_file_may_be_in_any_saved_form_but_has_no_key_twice() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (form, bytes) in text::saved_forms("a: &a {enabled: yes}\nb: {<<: *a}\n---\n") {
            std::fs::write(file.path(), bytes).unwrap();
            assert_eq!(read(file.path()), Ok(json!({"a": {"enabled": true}, "b": {"enabled": true}})), "{form}");
        }
        std::fs::write(file.path(), "a: 1\na: 2\n").unwrap();
        assert!(read(file.path()).unwrap_err().starts_with("line 2: duplicate key \"a\""));
    }
}
