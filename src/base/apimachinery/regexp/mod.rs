//! Regular expressions as Go reads and matches them: the one place that compiles those of users.
//!
//! `regex-automata` compiles and matches. Its calls cannot be interrupted, so each is either short or estimated first, and takes [`Steps`].
//!
//! # Layout
//! | module | content |
//! | --- | --- |
//! | `dialect` | Go's syntax to that of the parser |
//! | `class`, `tree` | the syntax tree to the library's intermediate form |
//! | `program`, `search` | compiling and searching, with their cost |
//! | `captures` | the groups of a match, and replacements |
//! | `steps` | the allowance for all of this |

mod captures;
mod class;
mod dialect;
mod program;
mod search;
mod steps;
#[cfg(test)]
mod tests;
mod tree;

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
pub use regex_syntax::escape;

pub use self::captures::Captures;
use self::program::Program;
use self::search::Search;
pub use self::steps::{Exhausted, Steps};

/// Bytes that one compiled expression may take: `(a{1000}){1000}` is a short text.
const SIZE_MAX: usize = 1 << 20;
/// Steps of compiling for each byte of the size limit.
const STEPS_PER_BYTE: u64 = 4;
/// Bytes of the expressions that are kept compiled.
const CACHE_MAX: usize = 16 << 20;

static CACHE: LazyLock<Mutex<Cache>> = LazyLock::new(Mutex::default);

#[derive(Default)]
struct Cache {
    by_source: HashMap<String, Regex>,
    size: usize,
}

/// A compiled expression. Clones share it.
#[derive(Clone)]
pub struct Regex(Arc<Program>);

/// Why an expression is not compiled, in Go's words as far as they are known.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("error parsing regexp: {problem}: `{expression}`")]
    Syntax { problem: String, expression: String },
    #[error("error parsing regexp: expression too large")]
    TooLarge,
}

impl From<Exhausted> for Error {
    fn from(_: Exhausted) -> Self {
        Self::TooLarge
    }
}

/// A compiled expression; those of schemas and rules are needed again and again. Compiling takes from `steps`, also if it fails.
///
/// # Errors
/// See [`compile`]; also [`Error::TooLarge`] when the steps run out.
pub fn cached(go: &str, steps: &mut Steps) -> Result<Regex, Error> {
    if let Some(known) = CACHE.lock().by_source.get(go) {
        return Ok(known.clone());
    }
    let compiled = build(go, SIZE_MAX, steps)?;
    // Not `budget::shared`: a unit that fills the cache has to be credited for emptying it.
    let mut cache = CACHE.lock();
    if cache.size > CACHE_MAX {
        *cache = Cache::default();
    }
    cache.size += compiled.size() + go.len();
    cache.by_source.insert(go.to_owned(), compiled.clone());
    Ok(compiled)
}

/// Whether a text matches an expression of Coracle's own, whose cost is linear in the text.
pub fn matches_constant(go: &'static str, text: &str) -> bool {
    let steps = &mut Steps::new(u64::MAX);
    cached(go, steps).is_ok_and(|regex| regex.is_match(text, steps) == Ok(true))
}

/// Compiles an expression in Go's syntax.
///
/// # Errors
/// It is malformed, or takes too much memory or time.
pub fn compile(go: &str) -> Result<Regex, Error> {
    compile_within(go, SIZE_MAX)
}

/// [`compile`] with a limit in bytes on the result, and a proportional one on the time.
///
/// # Errors
/// See [`compile`].
pub fn compile_within(go: &str, size: usize) -> Result<Regex, Error> {
    build(go, size, &mut Steps::new(u64::MAX))
}

fn build(go: &str, size: usize, steps: &mut Steps) -> Result<Regex, Error> {
    let granted = steps.left().min(size as u64 * STEPS_PER_BYTE);
    let mut own = Steps::new(granted);
    let program = Program::compile(go, size, &mut own);
    steps.spend(granted - own.left())?;
    Ok(Regex(Arc::new(program?)))
}

impl Regex {
    /// The text that it was compiled from.
    pub fn as_str(&self) -> &str {
        &self.0.source
    }

    /// Its memory in bytes, with the most that searches leave in it.
    pub fn size(&self) -> usize {
        self.0.size()
    }

    /// What every text that matches begins with, except for the case of ASCII letters (which includes `K` and `ſ`).
    pub fn prefix(&self) -> String {
        self.0.prefix.clone()
    }

    /// Whether any part of a text matches.
    ///
    /// # Errors
    /// The steps ran out, so that it is unknown.
    pub fn is_match(&self, text: &str, steps: &mut Steps) -> Result<bool, Exhausted> {
        let mut search = Search::new(&self.0, text, steps)?;
        search.is_match(steps).inspect(|_| search.finish())
    }

    /// The groups of the first match.
    ///
    /// # Errors
    /// The steps ran out.
    pub fn captures<'t>(&self, text: &'t str, steps: &mut Steps) -> Result<Option<Captures<'t>>, Exhausted> {
        let mut search = Search::new(&self.0, text, steps)?;
        let found = search.next(steps)?;
        search.finish();
        Ok(found.map(|found| Captures::new(self, text, found)))
    }

    /// The first `most` matches.
    ///
    /// # Errors
    /// The steps ran out.
    pub fn find_all<'t>(&self, text: &'t str, most: usize, steps: &mut Steps) -> Result<Vec<&'t str>, Exhausted> {
        let mut search = Search::new(&self.0, text, steps)?;
        let mut all = Vec::new();
        while all.len() < most
            && let Some(found) = search.next(steps)?
        {
            all.push(&text[found.range]);
        }
        search.finish();
        Ok(all)
    }

    /// The text with each match replaced; see [`Captures::expand`].
    ///
    /// # Errors
    /// The steps ran out.
    pub fn replace_all(&self, text: &str, template: &str, steps: &mut Steps) -> Result<String, Exhausted> {
        let mut search = Search::new(&self.0, text, steps)?;
        let (mut result, mut end) = (String::new(), 0);
        while let Some(found) = search.next(steps)? {
            result.push_str(&text[end..found.range.start]);
            end = found.range.end;
            result += &Captures::new(self, text, found).expand(template, steps)?;
        }
        search.finish();
        Ok(result + &text[end..])
    }
}

impl std::fmt::Debug for Regex {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_tuple("Regex").field(&self.as_str()).finish()
    }
}
