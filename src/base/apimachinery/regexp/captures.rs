//! The groups of a match.

use super::search::Found;
use super::{Exhausted, Regex, Steps};

/// One match with its groups.
pub struct Captures<'t> {
    regex: Regex,
    text: &'t str,
    found: Found,
}

impl<'t> Captures<'t> {
    pub(super) fn new(regex: &Regex, text: &'t str, found: Found) -> Self {
        Self { regex: regex.clone(), text, found }
    }

    /// The text of a group; 0 is the whole match. It is empty if the group does not exist or took no part.
    pub fn get(&self, number: usize) -> &'t str {
        match self.found.slots.as_chunks().0.get(number) {
            _ if number == 0 => &self.text[self.found.range.clone()],
            Some([Some(start), Some(end)]) => self.text.get(start.get()..end.get()).unwrap_or_default(),
            _ => "",
        }
    }

    /// As [`Self::get`], by name.
    pub fn name(&self, name: &str) -> &'t str {
        self.regex.0.names.get(name).map_or("", |number| self.get(*number))
    }

    /// The whole match and all groups.
    pub fn all(&self) -> impl Iterator<Item = &'t str> {
        (0..self.regex.0.groups).map(|number| self.get(number))
    }

    /// Replaces `$1`, `${1}`, `$name`, `${name}` and `$$`, as Go's `Regexp.Expand` does.
    ///
    /// # Errors
    /// The steps ran out; each byte of the result takes one.
    pub fn expand(&self, template: &str, steps: &mut Steps) -> Result<String, Exhausted> {
        steps.spend(4 * template.len() as u64)?;
        let (mut result, mut rest) = (String::new(), template);
        while let Some((before, after)) = rest.split_once('$') {
            let group;
            (group, rest) = match reference(after) {
                Some((name, rest)) => (name.parse().map_or_else(|_| self.name(name), |number| self.get(number)), rest),
                None => ("$", after.strip_prefix('$').unwrap_or(after)),
            };
            steps.spend(group.len() as u64)?;
            result.extend([before, group]);
        }
        Ok(result + rest)
    }
}

/// The name after a `$`, and the rest.
fn reference(text: &str) -> Option<(&str, &str)> {
    let (inner, closing) = text.strip_prefix('{').map_or((text, ""), |inner| (inner, "}"));
    let (name, rest) = inner.split_at(inner.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(inner.len()));
    rest.strip_prefix(closing).filter(|_| !name.is_empty()).map(|rest| (name, rest))
}
