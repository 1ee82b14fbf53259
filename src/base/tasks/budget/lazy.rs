//! Statics that a unit may be the first to use.

use std::ops::Deref;
use std::sync::OnceLock;

/// A `LazyLock` that is initialized outside the current unit, whose end would poison it.
pub struct Lazy<T>(OnceLock<T>, fn() -> T);

impl<T> Lazy<T> {
    /// The first use calls `initialize`.
    pub const fn new(initialize: fn() -> T) -> Self {
        Self(OnceLock::new(), initialize)
    }
}

impl<T> Deref for Lazy<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.get_or_init(|| super::shared(self.1))
    }
}
