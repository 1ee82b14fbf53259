//! [`ErrorList`]: the errors of one object, bounded in number and size.

use super::{FieldError, TEXT_MAX, clip};
use std::ops::{Deref, DerefMut};

/// Errors that are kept; a request may have a million.
pub const ERRORS_MAX: usize = 1000;
/// Bytes of text after which no further error is kept.
pub const ERRORS_SIZE_MAX: usize = 512 * 1024;

/// What is wrong with an object, in upstream's order. A full list drops further errors, so it is empty only if none was added.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ErrorList {
    errors: Vec<FieldError>,
    size: usize,
}

impl ErrorList {
    pub const fn new() -> ErrorList {
        ErrorList { errors: Vec::new(), size: 0 }
    }

    /// Whether further errors are dropped. Checks whose errors are expensive to build stop then.
    pub fn is_full(&self) -> bool {
        self.errors.len() >= ERRORS_MAX || self.size >= ERRORS_SIZE_MAX
    }

    pub fn push(&mut self, mut error: FieldError) {
        if self.is_full() {
            return;
        }
        for text in [&mut error.field, &mut error.detail].into_iter().chain(&mut error.value) {
            clip(text, TEXT_MAX);
            self.size += text.len();
        }
        self.errors.push(error);
    }

    /// Inserts errors before the one at `index`.
    pub fn insert_all(&mut self, index: usize, errors: ErrorList) {
        let mut before = std::mem::take(self).errors;
        let after = before.split_off(index);
        self.extend(before.into_iter().chain(errors).chain(after));
    }

    pub fn retain(&mut self, keep: impl FnMut(&FieldError) -> bool) {
        *self = std::mem::take(self).into_iter().filter(keep).collect();
    }

    pub fn clear(&mut self) {
        *self = ErrorList::new();
    }
}

/// Stops consuming the iterator when the list is full.
impl Extend<FieldError> for ErrorList {
    fn extend<I: IntoIterator<Item = FieldError>>(&mut self, errors: I) {
        let mut errors = errors.into_iter();
        while !self.is_full()
            && let Some(error) = errors.next()
        {
            self.push(error);
        }
    }
}

impl FromIterator<FieldError> for ErrorList {
    fn from_iter<I: IntoIterator<Item = FieldError>>(errors: I) -> ErrorList {
        let mut list = ErrorList::new();
        list.extend(errors);
        list
    }
}

impl<const N: usize> From<[FieldError; N]> for ErrorList {
    fn from(errors: [FieldError; N]) -> ErrorList {
        errors.into_iter().collect()
    }
}

/// One list after the other.
impl<const N: usize> From<[ErrorList; N]> for ErrorList {
    fn from(lists: [ErrorList; N]) -> ErrorList {
        lists.into_iter().flatten().collect()
    }
}

impl IntoIterator for ErrorList {
    type Item = FieldError;
    type IntoIter = std::vec::IntoIter<FieldError>;

    fn into_iter(self) -> Self::IntoIter {
        self.errors.into_iter()
    }
}

impl<'a> IntoIterator for &'a ErrorList {
    type Item = &'a FieldError;
    type IntoIter = std::slice::Iter<'a, FieldError>;

    fn into_iter(self) -> Self::IntoIter {
        self.errors.iter()
    }
}

impl Deref for ErrorList {
    type Target = [FieldError];

    fn deref(&self) -> &[FieldError] {
        &self.errors
    }
}

impl DerefMut for ErrorList {
    fn deref_mut(&mut self) -> &mut [FieldError] {
        &mut self.errors
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_takes_nothing_from_an_endless_iterator() {
        let small: ErrorList = std::iter::repeat_with(|| FieldError::required("a", "")).collect();
        assert_eq!(small.len(), ERRORS_MAX);
        let long = "é".repeat(TEXT_MAX);
        let large: ErrorList = std::iter::repeat_with(|| FieldError::invalid("a", long.as_str(), "")).collect();
        assert_eq!(large.len(), ERRORS_SIZE_MAX / TEXT_MAX);
        let value = large[0].value.as_deref().unwrap();
        assert!(value.len() <= TEXT_MAX && value.ends_with("é... (cut at 65536 bytes)"));
    }
}
