//! Reads a collection of the store once, in bounded memory; see [`coracle_apimachinery::reading`].

use std::ops::ControlFlow;
use std::time::Instant;

use coracle_apimachinery::budget;
use coracle_apimachinery::reading::{Gaps, Item, Partial, Step, Unreadable};
use serde::de::DeserializeOwned;

use crate::objects::{ObjectError, Objects, prefix};

/// One pass over the objects of a resource at one revision, in key order. It blocks its thread.
#[must_use]
pub struct Scan<'a> {
    pub(crate) objects: &'a Objects,
    pub(crate) group: &'a str,
    pub(crate) plural: &'a str,
    pub(crate) namespace: &'a str,
}

impl Scan<'_> {
    /// Shows each object as a `T`, which should have only the fields that are read.
    pub fn each<T: DeserializeOwned>(self, mut visit: impl FnMut(T)) -> Result<Partial, ObjectError> {
        self.raw(|item| item.decode().map(&mut visit))
    }

    /// Collects what `keep` makes of each object. It must not keep parts whose size a tenant chooses.
    pub fn project<T: DeserializeOwned, U>(
        self,
        mut keep: impl FnMut(T) -> Option<U>,
    ) -> Result<Partial<Vec<U>>, ObjectError> {
        let mut kept = Vec::new();
        let read = self.each(|object| kept.extend(keep(object)))?;
        Ok(read.with(kept))
    }

    /// Shows each object undecoded. An error of `visit` marks that object as unreadable.
    pub fn raw(self, mut visit: impl FnMut(Item<'_>) -> serde_json::Result<()>) -> Result<Partial, ObjectError> {
        self.visit(&mut |item| visit(item).map(ControlFlow::Continue))
    }

    /// The first value that `test` returns. Later objects are not read.
    pub fn find<U>(
        self,
        mut test: impl FnMut(Item<'_>) -> serde_json::Result<Option<U>>,
    ) -> Result<Partial<Option<U>>, ObjectError> {
        let mut found = None;
        let read = self.visit(&mut |item| {
            found = test(item)?;
            Ok(if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(read.with(found))
    }

    /// Shows the namespace and name of each object. Nothing is decrypted or decoded, so none is skipped.
    pub fn names(self, mut visit: impl FnMut(&str, &str)) -> Result<(), ObjectError> {
        let read = self.read(false, &mut |item| {
            visit(item.namespace, item.name);
            Ok(ControlFlow::Continue(()))
        });
        read.map(Partial::skip_unreadable)
    }

    /// Whether there is no object, readable or not.
    pub fn is_empty(&self) -> Result<bool, ObjectError> {
        let reader = self.objects.reader()?;
        let first = reader.rows(prefix(self.group, self.plural, self.namespace).as_bytes()).next();
        Ok(first.transpose()?.is_none())
    }

    /// As [`Scan::raw`], until `visit` breaks.
    pub fn visit(self, visit: &mut dyn FnMut(Item<'_>) -> Step) -> Result<Partial, ObjectError> {
        let begin = Instant::now();
        let read = self.read(true, visit);
        crate::metrics::observe("list", begin, read.is_err());
        read
    }

    fn read(self, decrypts: bool, visit: &mut dyn FnMut(Item<'_>) -> Step) -> Result<Partial, ObjectError> {
        let reader = self.objects.reader()?;
        let root = prefix(self.group, self.plural, "").len();
        let mut gaps = Gaps::default();
        let mut streamed = 0_usize;
        for row in reader.rows(prefix(self.group, self.plural, self.namespace).as_bytes()) {
            let mut row = row?;
            streamed = streamed.saturating_add(row.value.len());
            budget::allow_streamed(streamed);
            let decrypted = if decrypts { self.objects.store().decode(&mut row) } else { Ok(()) };
            let key = String::from_utf8_lossy(&row.key[root..]);
            let (namespace, name) = key.split_once('/').unwrap_or(("", &key));
            let item = Item { namespace, name, revision: row.mod_revision, json: &row.value };
            match decrypted.map(|()| visit(item)) {
                Ok(Ok(ControlFlow::Continue(()))) => {}
                Ok(Ok(ControlFlow::Break(()))) => break,
                Ok(Err(error)) => gaps.record(self.unreadable(item, &error)),
                // An unavailable KMS has its own finding, and is no reason to delete the object.
                Err(error) => gaps.add(self.unreadable(item, &error)),
            }
        }
        Ok(Partial::new((), gaps))
    }

    fn unreadable(&self, item: Item<'_>, error: &dyn std::fmt::Display) -> Unreadable {
        let resource = [self.plural, if self.group.is_empty() { "" } else { "." }, self.group].concat();
        Unreadable::new(&resource, item.namespace, item.name, item.revision, error)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::objects::testing::World;

    fn secret(namespace: &str) -> Value {
        json!({"metadata": {"namespace": namespace, "name": "s", "managedFields": [{}]}})
    }

    #[test]
    fn an_object_that_cannot_be_decrypted_leaves_a_gap_but_has_a_name() {
        let mut world = World::new();
        world.put("", "secrets", secret("a")).put("", "secrets", secret("b"));
        world.objects.store().set_decoder(b"/registry/core/secrets/a/", Box::new(|_, _| Err("no key".to_owned())));
        let read = |namespace| world.objects.scan("", "secrets", namespace).project(Some::<Value>).unwrap();
        let readable = [json!({"metadata": {"namespace": "b", "name": "s", "managedFields": null}})];
        assert_eq!(read("").skip_unreadable(), readable);
        assert_eq!(read("").complete().unwrap_err().namespace, "a");
        assert_eq!(read("b").complete().unwrap(), readable);
        let mut names = Vec::new();
        world
            .objects
            .scan("", "secrets", "")
            .names(|namespace, name| names.push(format!("{namespace} {name}")))
            .unwrap();
        assert_eq!(names, ["a s", "b s"]);
    }

    #[test]
    fn the_scans_of_a_pinned_handle_show_one_revision() {
        let mut world = World::new();
        let pinned = world.objects.pinned().unwrap();
        world.put("", "secrets", secret("a"));
        assert!(pinned.scan("", "secrets", "").is_empty().unwrap());
        assert!(!world.objects.scan("", "secrets", "").is_empty().unwrap());
    }
}
