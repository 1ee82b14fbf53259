//! Upstream checks these kinds twice: by hand, and then by the declarations on their types (KEP-5073). Where both have a rule,
//! the declared one words the error.

use std::collections::HashSet;

use coracle_apimachinery::field::{ErrorList, FieldError};
use serde_json::Value;

use crate::field::Field;
use crate::internal;

/// Checks one item of a list.
pub(super) type Check<'a> = &'a dyn Fn(&Field, &mut Errors);

/// What is wrong with an object.
#[derive(Default)]
pub(super) struct Errors {
    pub written: ErrorList,
    /// Reported after all others.
    pub declared: ErrorList,
}

impl Errors {
    /// What a check finds, in upstream's order.
    pub fn of(check: impl FnOnce(&mut Errors)) -> ErrorList {
        let mut errors = Errors::default();
        check(&mut errors);
        ErrorList::from([errors.written, errors.declared])
    }

    /// Checks the items of a list unless they are more than its declaration allows.
    pub fn items(&mut self, list: &Field, most: usize, check: Check<'_>) {
        if fits(list, most, &mut self.declared) {
            list.items().for_each(|item| check(&item, self));
        }
    }

    /// The same for texts that must be unique.
    pub fn set(&mut self, list: &Field, most: usize, check: Check<'_>) {
        if list.list().len() <= most {
            let mut seen = HashSet::new();
            self.declared.extend(list.items().filter(|item| !seen.insert(item.text())).map(|item| item.duplicate()));
        }
        self.items(list, most, check);
    }

    /// The same for structs of the type `of`, which must differ in one of `keys`.
    pub fn map(&mut self, list: &Field, most: usize, of: &str, keys: &[&str], check: Check<'_>) {
        if list.list().len() <= most {
            let mut seen: HashSet<Vec<&Value>> = HashSet::new();
            for item in list.items() {
                let value = item.value;
                if !seen.insert(keys.iter().map(|key| &value[*key]).collect()) && !self.declared.is_full() {
                    self.declared.push(FieldError { value: Some(internal::versioned(of, value)), ..item.duplicate() });
                }
            }
        }
        self.items(list, most, check);
    }
}

/// Refuses a list with too many items.
pub(super) fn fits(list: &Field, most: usize, errors: &mut ErrorList) -> bool {
    let count = list.list().len();
    errors.extend((count > most).then(|| FieldError::too_many(list.to_string(), count, most)));
    count <= most
}
