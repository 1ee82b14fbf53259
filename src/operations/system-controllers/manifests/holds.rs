//! Why an object that its file has lost is not deleted yet: that could destroy something that is still wanted.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use super::document::{ObjectRef, Source};

pub enum Hold<'a> {
    /// The deletion would take this declared object with it.
    Contains(&'a ObjectRef),
    /// The object may have moved into this file.
    BrokenFile(&'a Path),
    /// This server's copy of the file has never declared it.
    OtherServer,
}

impl fmt::Display for Hold<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Hold::Contains(object) => write!(f, "{object} is still declared and would be deleted with it"),
            Hold::BrokenFile(path) => write!(f, "{} has an error and may need it", path.display()),
            Hold::OtherServer => {
                f.write_str("another server's copy of the file declared it, so only kubectl deletes it")
            }
        }
    }
}

/// `declared` are the objects of all files, and `broken` are the files that could not be applied.
pub fn find<'a>(
    object: &ObjectRef,
    declared: &'a [ObjectRef],
    broken: &'a BTreeMap<PathBuf, Source>,
) -> Option<Hold<'a>> {
    if let Some(inner) = declared.iter().find(|inner| contains(object, inner)) {
        return Some(Hold::Contains(inner));
    }
    let (path, _) = broken.iter().find(|(_, source)| may_concern(source, object))?;
    Some(Hold::BrokenFile(path))
}

/// Whether the deletion of `outer` takes `inner` with it.
pub fn contains(outer: &ObjectRef, inner: &ObjectRef) -> bool {
    match defined_resource(outer) {
        Some((plural, group)) => inner.plural == plural && inner.api_version.split('/').next() == Some(group),
        None => outer.api_version == "v1" && outer.plural == "namespaces" && inner.namespace == outer.name,
    }
}

/// The plural and the group that a CustomResourceDefinition defines.
fn defined_resource(object: &ObjectRef) -> Option<(&str, &str)> {
    if object.plural == "customresourcedefinitions" { object.name.split_once('.') } else { None }
}

/// A file without a readable text may hold anything.
fn may_concern(source: &Source, object: &ObjectRef) -> bool {
    let Ok(text) = source else { return true };
    mentions(text, &object.name) || defined_resource(object).is_some_and(|(_, group)| mentions(text, group))
}

fn mentions(text: &str, name: &str) -> bool {
    let is_of_name = |c: char| c.is_ascii_alphanumeric() || c == '-';
    text.match_indices(name)
        .any(|(at, _)| !text[..at].ends_with(is_of_name) && !text[at + name.len()..].starts_with(is_of_name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_definition_is_held_only_for_its_own_objects() {
        let object = |line: &str| line.parse::<ObjectRef>().unwrap();
        let definition = object("apiextensions.k8s.io/v1 customresourcedefinitions cats.example.com");
        for (declared, text, is_held) in [
            ("example.com/v2 cats shop/tom", "[", true),
            ("example.com/v2 dogs shop/tom", "[", false),
            ("example.org/v2 cats shop/tom", "[", false),
            ("v1 pods shop/tom", "[apiVersion: example.com/v1", true),
            ("v1 pods shop/tom", "[apiVersion: my-example.com/v1", false),
        ] {
            let broken = BTreeMap::from([(PathBuf::from("b.yaml"), Ok(text.to_owned()))]);
            assert_eq!(find(&definition, &[object(declared)], &broken).is_some(), is_held, "{declared} {text}");
        }
    }
}
