//! Borrowed names of objects, and the commands that remedies build from them.

use std::fmt;

use coracle_common::findings::Reference;

use crate::kind::Kind;

/// An object, which need not exist or be of a known kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Ref<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    pub kind: &'a str,
    pub api_version: &'a str,
}

impl Kind {
    /// An object of this kind. The namespace is ignored if the kind has none.
    pub(crate) fn named<'a>(self, namespace: &'a str, name: &'a str) -> Ref<'a> {
        let info = self.info();
        let namespace = if info.scope == crate::Scope::Cluster { "" } else { namespace };
        Ref { namespace, name, kind: info.kind, api_version: info.api_version }
    }
}

impl<'a> Ref<'a> {
    /// The target of an owner reference or the like, in any version.
    pub(crate) fn new(api_version: &'a str, kind: &'a str, namespace: &'a str, name: &'a str) -> Ref<'a> {
        let foreign = Ref { namespace, name, kind, api_version };
        Kind::of(api_version, kind).map_or(foreign, |kind| kind.named(namespace, name))
    }

    pub(crate) fn is(self, kind: Kind) -> bool {
        self.kind == kind.info().kind && self.api_version == kind.info().api_version
    }

    pub(crate) fn to_reference(self) -> Reference {
        Reference::new(self.api_version, self.kind, self.namespace, self.name)
    }

    /// The kind as kubectl takes it.
    fn word(self) -> String {
        match self.kind {
            "PersistentVolumeClaim" => "pvc".to_owned(),
            kind => kind.to_ascii_lowercase(),
        }
    }

    /// `kubectl VERB KIND NAME MORE`.
    pub(crate) fn command(self, verb: &'static str, more: &'static str) -> Option<String> {
        // Several groups may have a kind of that name.
        let group = self.api_version.split_once('/').map(|(group, _)| group);
        let is_ambiguous = |group: &&str| group.contains('.') && !group.ends_with(".k8s.io");
        let kind = self.word() + &group.filter(is_ambiguous).map(|group| format!(".{group}")).unwrap_or_default();
        kubectl(self.namespace, &format!("{verb} {{}} {{}} {more}"), &[&kind, self.name])
    }

    pub(crate) fn edit(self) -> Option<String> {
        self.command("edit", "")
    }
}

impl fmt::Display for Ref<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        write!(out, "{} {}{separator}{}", self.word(), self.namespace, self.name)
    }
}

/// A command in which each `{}` is one of `names`. Root pastes it, and references and statuses are not validated, so there is
/// none if a shell or kubectl would interpret a name.
pub(crate) fn kubectl(namespace: &str, pattern: &str, names: &[&str]) -> Option<String> {
    let is_plain = |name: &&str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        (1..=253).contains(&name.len()) && !name.starts_with('-') && name.bytes().all(is_allowed)
    };
    if !names.iter().all(is_plain) || !(namespace.is_empty() || is_plain(&namespace)) {
        return None;
    }
    let place = if namespace.is_empty() { String::new() } else { format!("-n {namespace} ") };
    let arguments = names.iter().fold(pattern.trim_end().to_owned(), |text, name| text.replacen("{}", name, 1));
    Some(format!("coracle kubectl {place}{arguments}"))
}
