//! The variables with which a part of `tests/run` scales a slow story.

use std::str::FromStr;

/// The number in a variable, or the default if it is not set.
pub fn number<T: FromStr>(variable: &str, default: T) -> T {
    let parse = |text: String| text.parse().unwrap_or_else(|_| panic!("{variable}: {text:?} is not a valid number"));
    std::env::var(variable).map_or(default, parse)
}
