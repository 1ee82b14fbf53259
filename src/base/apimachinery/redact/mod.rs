//! Users' values in messages. A local reader sees them; alerts and `coracle report` pass every text through [`hide`].
//!
//! A message travels as a string through logs, events, conditions and other releases, so the mark is part of the text.
//! Code that quotes a value or a program's output calls [`mark`]. A message whose wording is fixed, because it is upstream's or a
//! library's, is recognized by that wording instead.
//!
//! | file | what it finds |
//! | --- | --- |
//! | `wording` | marked values, those that follow a fixed wording, and quoted ones that look generated |
//! | `credentials` | what has the form of a credential, whoever has written it |

mod credentials;
#[cfg(test)]
mod tests;
mod wording;

use std::borrow::Cow;
use std::ops::Range;

pub use self::credentials::{credentials, in_urls};
pub use self::wording::values;
use crate::ordering::Order;

/// What stands in the place of a value.
pub const HIDDEN: &str = "<hidden>";
/// No escaping of Rust, Go or JSON changes these characters.
const OPEN: &str = "«";
const CLOSE: &str = "»";

/// `value` as one line in guillemets. It stays hidden if the message is cut off within it.
#[must_use]
pub fn mark(value: &str) -> String {
    format!("{OPEN}{}{CLOSE}", value.replace(CLOSE, ">>").replace('\n', " "))
}

/// Whether a value in `message` is marked.
#[must_use]
pub fn has_mark(message: &str) -> bool {
    message.contains(OPEN)
}

/// A key that was not understood. It is marked unless it looks like a name, because a missing blank or quotation mark turns a
/// value into a key, as in `{password:VALUE}`.
#[must_use]
pub fn mark_key(key: &str) -> Cow<'_, str> {
    let bytes = key.as_bytes();
    let has_separator = bytes.iter().any(|byte| !byte.is_ascii_alphanumeric() && !b"+-./_".contains(byte));
    let has_number = bytes.windows(2).any(|pair| pair.iter().all(u8::is_ascii_digit));
    let is_mixed = bytes.iter().any(u8::is_ascii_digit) && bytes.iter().any(u8::is_ascii_uppercase);
    if has_separator || has_number || is_mixed { mark(key).into() } else { key.into() }
}

/// One message without its [`values`] and [`credentials()`].
#[must_use]
pub fn hide(message: &str) -> String {
    replace(message, [values(message), credentials(message)].concat())
}

/// Replaces parts of a text, which may overlap, with [`HIDDEN`].
#[must_use]
pub fn replace(text: &str, mut secrets: Vec<Range<usize>>) -> String {
    secrets.retain(|secret| !secret.is_empty());
    secrets.order_by_key(|secret| secret.start);
    let (mut shown, mut done) = (String::with_capacity(text.len()), 0);
    for secret in secrets {
        if secret.start > done || shown.is_empty() {
            shown.push_str(&text[done..secret.start]);
            shown.push_str(HIDDEN);
        }
        done = done.max(secret.end);
    }
    shown + &text[done..]
}

/// The end of the run of characters from `start` on that fit.
fn end_of_run(text: &str, start: usize, fits: &dyn Fn(char) -> bool) -> usize {
    text[start..].find(|next| !fits(next)).map_or(text.len(), |length| start + length)
}
