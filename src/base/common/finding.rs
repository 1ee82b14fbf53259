//! One thing that is wrong, in the form that `coracle status`, the dashboard, metrics and alerts share.

use std::fmt;

use coracle_apimachinery::{names, redact};
use serde::{Deserialize, Serialize};

use crate::finding_code::{AnyCode, Code};

/// Bytes of a description, a remedy or a command.
pub(crate) const MAX_TEXT: usize = 1024;
/// Bytes of each part of a [`Reference`].
const MAX_NAME: usize = 253;

/// How much a finding matters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Something does not work at all.
    Critical,
    /// No problem: it changes no exit code and raises no alert.
    Advice,
    /// Something works in part, or is about to fail.
    #[default]
    #[serde(other)]
    Warning,
}

/// An API object, which need not exist.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Reference {
    pub api_version: String,
    pub kind: String,
    /// Empty outside namespaces.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub namespace: String,
    pub name: String,
}

/// One fault. Programs decide by `code`, `severity` and the references; the texts are for people and may change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Finding {
    /// The kind of fault. It is `unclassified` if it comes from a release without codes, or is malformed.
    #[serde(default)]
    pub code: AnyCode,
    #[serde(default)]
    pub severity: Severity,
    /// The object to correct.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<Box<Reference>>,
    /// The missing or wrong object that `object` refers to, such as a Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub related: Option<Box<Reference>>,
    /// The cause.
    pub what: String,
    /// What the administrator can do. It ends with `command`.
    pub remedy: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<Box<str>>,
    /// Other objects that fail for this cause.
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    pub affected: Box<[Reference]>,
    /// Pods cannot work on this node.
    #[serde(default)]
    pub blocking: bool,
}

impl Severity {
    /// The name in JSON and in labels.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
            Self::Advice => "advice",
        }
    }

    /// Sorts the most severe first.
    #[must_use]
    pub fn rank(self) -> u8 {
        match self {
            Self::Critical => 0,
            Self::Warning => 1,
            Self::Advice => 2,
        }
    }
}

impl Reference {
    pub fn new(api_version: &str, kind: &str, namespace: &str, name: &str) -> Self {
        let part = |text: &str| text[..text.floor_char_boundary(MAX_NAME)].to_owned();
        Self { api_version: part(api_version), kind: part(kind), namespace: part(namespace), name: part(name) }
    }

    #[must_use]
    pub fn node(name: &str) -> Self {
        Self::new("v1", "Node", "", name)
    }

    /// Whether no object can have this name. It is then a user's value, and may be a password in the wrong place.
    #[must_use]
    pub fn has_invalid_name(&self) -> bool {
        let is_address = self.name.parse::<std::net::IpAddr>().is_ok();
        let allows_any = is_address || self.api_version.starts_with("rbac.authorization.k8s.io/");
        !allows_any && !self.name.is_empty() && !names::dns1123_subdomain(&self.name).is_empty()
    }
}

/// As `deployment shop/web` or `node a1`.
impl fmt::Display for Reference {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        write!(out, "{} {}{separator}{}", self.kind.to_lowercase(), self.namespace, self.name)
    }
}

impl Finding {
    /// A fault of this machine beside which pods work. [`Findings::set`](crate::findings::Findings::set) gives it a code.
    pub fn new(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::coded(Code::Unclassified, what, remedy)
    }

    /// A fault that makes the node NotReady.
    pub fn blocking(what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { blocking: true, ..Self::new(what, remedy) }
    }

    /// A warning.
    pub fn coded(code: Code, what: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self::of_texts(code, what.into(), remedy.into())
    }

    fn of_texts(code: Code, what: String, remedy: String) -> Self {
        Self {
            code: code.into(),
            severity: Severity::Warning,
            object: None,
            related: None,
            what: bounded(what),
            remedy: bounded(remedy),
            command: None,
            affected: Box::default(),
            blocking: false,
        }
    }

    #[must_use]
    pub fn with_severity(self, severity: Severity) -> Self {
        Self { severity, ..self }
    }

    #[must_use]
    pub fn about(self, object: Reference) -> Self {
        Self { object: Some(Box::new(object)), ..self }
    }

    /// An [invalid name](Reference::has_invalid_name) is marked as a value in the texts.
    #[must_use]
    pub fn related_to(mut self, object: Reference) -> Self {
        if object.has_invalid_name() {
            self.what = bounded(with_marks(&self.what, &object.name));
            if self.command.is_none() {
                self.remedy = bounded(with_marks(&self.remedy, &object.name));
            }
        }
        Self { related: Some(Box::new(object)), ..self }
    }

    /// Appends a command to the remedy. People paste it, so it must not contain text that was not validated.
    #[must_use]
    pub fn with_command(mut self, command: String) -> Self {
        self.remedy = if self.remedy.is_empty() { command.clone() } else { format!("{}: {command}", self.remedy) };
        Self { command: Some(command.into()), ..self }
    }

    /// Whether it counts for `problems`, exit codes and alerts.
    #[must_use]
    pub fn is_problem(&self) -> bool {
        self.severity != Severity::Advice
    }

    /// The namespace of its object, which is empty if there is none.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.object.as_ref().map_or("", |object| &object.namespace)
    }

    /// A finding from another machine, within the limits of a local one.
    #[must_use]
    pub fn sanitized(self) -> Self {
        let limited =
            |one: Box<Reference>| Reference::new(&one.api_version, &one.kind, &one.namespace, &one.name).into();
        let remedy = bounded(self.remedy);
        Self {
            code: if self.code.is_well_formed() { self.code } else { AnyCode::default() },
            severity: if self.blocking { Severity::Critical } else { self.severity },
            object: self.object.map(limited),
            related: self.related.map(limited),
            what: bounded(self.what),
            command: self.command.filter(|command| remedy.ends_with(&**command)),
            remedy,
            affected: Box::default(),
            blocking: self.blocking,
        }
    }
}

/// Marks `name` where it is quoted, or else where it is not part of a longer word.
fn with_marks(text: &str, name: &str) -> String {
    let (quoted, marked) = (format!("{name:?}"), redact::mark(name));
    let mark_words = |part: &str| {
        let (mut shown, mut done) = (String::new(), 0);
        for (start, _) in part.match_indices(name) {
            let end = start + name.len();
            if !part[..start].ends_with(char::is_alphanumeric) && !part[end..].starts_with(char::is_alphanumeric) {
                shown.extend([&part[done..start], marked.as_str()]);
                done = end;
            }
        }
        shown + &part[done..]
    };
    text.split(quoted.as_str()).map(mark_words).collect::<Vec<_>>().join(&marked)
}

fn bounded(mut text: String) -> String {
    if text.len() > MAX_TEXT {
        text.truncate(text.floor_char_boundary(MAX_TEXT - 3));
        text.push_str("...");
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn findings_of_other_releases_are_problems() {
        for more in [json!({}), json!({"code": "Not a code", "severity": "of a later release"})] {
            let mut sent = json!({"what": "broken", "remedy": "repair"});
            sent.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            let received = serde_json::from_value::<Finding>(sent).unwrap().sanitized();
            assert_eq!(received, Finding::new("broken", "repair"));
        }
    }

    #[test]
    fn a_code_that_this_release_lacks_passes_through() {
        let sent = r#"{"code":"of-a-later-release","severity":"warning","what":"a","remedy":"b","blocking":false}"#;
        let received = serde_json::from_str::<Finding>(sent).unwrap().sanitized();
        assert_eq!(received.code.known(), None);
        assert_eq!(serde_json::to_string(&received).unwrap(), sent);
    }

    #[test]
    fn a_command_that_the_remedy_does_not_show_is_dropped() {
        let finding = Finding::new("broken", "run").with_command("true".to_owned());
        assert_eq!((&*finding.remedy, finding.clone().sanitized()), ("run: true", finding.clone()));
        assert_eq!(Finding { command: Some("reboot".into()), ..finding }.sanitized().command, None);
    }

    #[test]
    fn a_name_that_no_object_can_have_is_marked() {
        let what = |name: &str| {
            let finding = Finding::new(format!("the Secret a/{name} or {name:?} is missing"), "");
            finding.related_to(Reference::new("v1", "Secret", "a", name)).what
        };
        assert_eq!(what("db"), r#"the Secret a/db or "db" is missing"#);
        assert!(!what("2001:db8::8").contains('«'), "an IPAddress has such a name");
        assert_eq!(what("S"), "the Secret a/«S» or «S» is missing");
        assert_eq!(redact::hide(&what("bob:a\"b» c\nd")), "the Secret a/<hidden> or <hidden> is missing");
    }
}
