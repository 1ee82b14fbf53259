//! A message for users, with the object that causes the problem.

use crate::objects::Kind;
use crate::table::{Name, Origin};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub text: String,
    /// `None` if the route itself is at fault. The object need not exist.
    pub cause: Option<Box<Origin>>,
}

impl Message {
    pub(crate) fn about(kind: Kind, name: &Name, text: String) -> Self {
        Self::from(text).or_about(kind, name)
    }

    /// Blames an object unless one that it refers to is already blamed.
    pub(crate) fn or_about(self, kind: Kind, name: &Name) -> Self {
        Self { cause: self.cause.or_else(|| Some(Box::new(Origin { kind, name: name.clone() }))), ..self }
    }

    pub(crate) fn prefixed(self, prefix: &str) -> Self {
        Self { text: format!("{prefix}{}", self.text), ..self }
    }
}

impl From<String> for Message {
    fn from(text: String) -> Self {
        Self { text, cause: None }
    }
}

impl From<&str> for Message {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}
