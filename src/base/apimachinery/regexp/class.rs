//! Sets of characters. Each call of the library is paid for by the size of its input.

use std::sync::LazyLock;

use regex_syntax::ast::{ClassPerlKind, ClassSet, ClassSetItem, ClassUnicodeKind, Span};
use regex_syntax::hir::{self, ClassUnicode, ClassUnicodeRange, HirKind};

use super::{Error, Exhausted, Steps};

/// Steps to find a table by its name, to sort a range into a set, and to find the other cases of a character.
const TABLE: u64 = 500;
const RANGE: u64 = 4;
const FOLD: u64 = 16;
/// Steps for `\p{Property=Value}`, which may be the union of dozens of tables.
const PROPERTY: u64 = 100_000;
/// Up to this many characters are folded without first selecting those that have cases.
const FEW: u64 = 256;

/// All characters that have another case: about 3,000.
static CASED: LazyLock<ClassUnicode> =
    LazyLock::new(|| table(r"\p{Changes_When_Casemapped}").unwrap_or_else(ClassUnicode::empty));

/// Evaluates the syntax of a set.
pub(super) struct Builder<'a> {
    /// What the spans refer to.
    pub text: &'a str,
    pub ignores_case: bool,
    pub steps: &'a mut Steps,
}

impl Builder<'_> {
    pub(super) fn item(&mut self, item: &ClassSetItem) -> Result<ClassUnicode, Error> {
        let (mut set, is_negated) = match item {
            ClassSetItem::Empty(_) => (ClassUnicode::empty(), false),
            ClassSetItem::Literal(literal) => (self.ranges(&[(literal.c, literal.c)])?, false),
            ClassSetItem::Range(range) => (self.ranges(&[(range.start.c, range.end.c)])?, false),
            ClassSetItem::Perl(class) => {
                let ranges: &[_] = match class.kind {
                    ClassPerlKind::Digit => &[('0', '9')],
                    ClassPerlKind::Space => &[('\t', '\n'), ('\x0c', '\r'), (' ', ' ')],
                    ClassPerlKind::Word => &[('0', '9'), ('A', 'Z'), ('_', '_'), ('a', 'z')],
                };
                (self.ranges(ranges)?, class.negated)
            }
            ClassSetItem::Ascii(class) => (self.named(&class.span, class.negated, TABLE)?, class.negated),
            ClassSetItem::Unicode(class) => {
                let cost = if matches!(class.kind, ClassUnicodeKind::NamedValue { .. }) { PROPERTY } else { TABLE };
                (self.named(&class.span, class.negated, cost)?, class.negated)
            }
            ClassSetItem::Bracketed(class) => match &class.kind {
                ClassSet::Item(item) => (self.item(item)?, class.negated),
                ClassSet::BinaryOp(operation) => return Err(self.invalid(&operation.span)),
            },
            ClassSetItem::Union(union) => {
                let mut ranges = Vec::new();
                for item in &union.items {
                    ranges.extend_from_slice(self.item(item)?.ranges());
                }
                (ClassUnicode::new(ranges), false)
            }
        };
        self.steps.spend(RANGE * set.ranges().len() as u64)?;
        if is_negated {
            set.negate();
        }
        Ok(set)
    }

    fn ranges(&mut self, ranges: &[(char, char)]) -> Result<ClassUnicode, Exhausted> {
        self.fold(ClassUnicode::new(ranges.iter().map(|(start, end)| ClassUnicodeRange::new(*start, *end))))
    }

    /// A table without its negation, which applies after folding.
    fn named(&mut self, span: &Span, is_negated: bool, cost: u64) -> Result<ClassUnicode, Error> {
        self.steps.spend(cost)?;
        let mut set = table(&self.text[span.start.offset..span.end.offset]).ok_or_else(|| self.invalid(span))?;
        if is_negated {
            set.negate();
        }
        Ok(self.fold(set)?)
    }

    /// Adds the other cases. The library visits every character of a set, so it gets only those that can add one.
    fn fold(&mut self, mut set: ClassUnicode) -> Result<ClassUnicode, Exhausted> {
        if !self.ignores_case {
            return Ok(set);
        }
        if count(&set) <= FEW {
            return self.fold_each(set);
        }
        self.steps.spend(RANGE * (set.ranges().len() + CASED.ranges().len()) as u64)?;
        let (mut inside, mut outside) = (CASED.clone(), CASED.clone());
        inside.intersect(&set);
        outside.difference(&set);
        if count(&outside) <= FEW {
            inside.intersect(&self.fold_each(outside)?);
        }
        set.union(&self.fold_each(inside)?);
        Ok(set)
    }

    fn fold_each(&mut self, mut set: ClassUnicode) -> Result<ClassUnicode, Exhausted> {
        self.steps.spend(FOLD * count(&set))?;
        set.case_fold_simple();
        Ok(set)
    }

    fn invalid(&self, span: &Span) -> Error {
        let expression = self.text[span.start.offset..span.end.offset].to_owned();
        Error::Syntax { problem: "invalid character class range".to_owned(), expression }
    }
}

fn count(set: &ClassUnicode) -> u64 {
    set.iter().map(|range| range.len() as u64).sum()
}

/// The characters of one `\p{Name}` or `[:name:]`.
#[expect(clippy::disallowed_methods, reason = "one table without folding takes microseconds")]
fn table(name: &str) -> Option<ClassUnicode> {
    match regex_syntax::parse(&format!("[{name}]")).ok()?.into_kind() {
        HirKind::Class(hir::Class::Unicode(set)) => Some(set),
        HirKind::Class(hir::Class::Bytes(set)) => set.to_unicode_class(),
        HirKind::Literal(one) => {
            Some(ClassUnicode::new(std::str::from_utf8(&one.0).ok()?.chars().map(|c| ClassUnicodeRange::new(c, c))))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn folding_a_selection_adds_what_folding_every_character_adds() {
        let mut builder = Builder { text: "", ignores_case: true, steps: &mut Steps::new(u64::MAX) };
        for name in [r"\p{Lu}", r"\p{Ll}", r"\pL", r"\p{Greek}", r"\x00-\x{1000}", r"l-\x{1ffff}", r"\pN"] {
            let set = table(name).unwrap();
            assert_eq!(builder.fold(set.clone()), builder.fold_each(set), "{name}");
        }
    }
}
