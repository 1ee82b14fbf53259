//! CoreDNS's `rewrite`: a question is replaced by another, and the response is changed back.

use std::sync::Arc;

use coracle_apimachinery::regexp::{Exhausted, Regex, Steps};
use coracle_common::dns::wire;
use hickory_proto::op::Query;
use hickory_proto::rr::rdata::{CNAME, NS, PTR};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::corefile::{Directive, Problem};

/// Longest replacement; a name has at most 255 bytes.
const MAX_REPLACEMENT: usize = 512;

/// One rule.
#[derive(Debug)]
pub struct Rewrite {
    change: Change,
    /// Later rules apply too.
    continues: bool,
    /// `answer name`: for the owners of records.
    owners: Vec<Substitution>,
    /// `answer value`: for names in their data.
    values: Vec<Substitution>,
}

#[derive(Debug)]
enum Change {
    Exact(String, String),
    Prefix(String, String),
    Suffix(String, String),
    Substring(String, String),
    Pattern(Substitution),
    Type(RecordType, RecordType),
}

/// A name that matches is replaced as a whole; `{1}` stands for the first group.
#[derive(Debug)]
struct Substitution(Regex, String);

impl Substitution {
    fn parse(directive: &Directive, from: &str, to: &str) -> Result<Self, Problem> {
        Ok(Self(directive.pattern(from)?, to.to_ascii_lowercase()))
    }

    fn apply(&self, name: &str, steps: &mut Steps) -> Result<Option<String>, Exhausted> {
        let replace = |text: String, (number, group): (usize, &str)| {
            if text.len() > MAX_REPLACEMENT { text } else { text.replace(&format!("{{{number}}}"), group) }
        };
        Ok(self.0.captures(name, steps)?.map(|captures| captures.all().enumerate().fold(self.1.clone(), replace)))
    }
}

impl Rewrite {
    /// Parses the form on one line, or that with a block.
    pub fn parse(directive: &Directive) -> Result<Self, Problem> {
        let mut words = directive.arguments();
        words.extend(directive.children.iter().flat_map(|child| &child.words).map(String::as_str));
        if words.iter().any(|word| word.len() > MAX_REPLACEMENT) {
            return Err(directive.problem(format!("expected words of at most {MAX_REPLACEMENT} bytes")));
        }
        let (continues, words) = match words.as_slice() {
            [mode @ ("continue" | "stop"), rest @ ..] => (*mode == "continue", rest),
            rest => (false, rest),
        };
        let lower = str::to_ascii_lowercase;
        let absolute = |word: &str| format!("{}.", lower(word).trim_end_matches('.'));
        let (change, mut options) = match words {
            ["type", from, to] => (Change::Type(directive.record_type(from)?, directive.record_type(to)?), &[][..]),
            ["name", from, to] => (Change::Exact(absolute(from), absolute(to)), &[][..]),
            ["name", "exact", from, to, rest @ ..] => (Change::Exact(absolute(from), absolute(to)), rest),
            ["name", "prefix", from, to, rest @ ..] => (Change::Prefix(lower(from), lower(to)), rest),
            ["name", "suffix", from, to, rest @ ..] => (Change::Suffix(absolute(from), absolute(to)), rest),
            ["name", "substring", from, to, rest @ ..] => (Change::Substring(lower(from), lower(to)), rest),
            ["name", "regex", from, to, rest @ ..] => {
                (Change::Pattern(Substitution::parse(directive, from, to)?), rest)
            }
            _ => {
                let expected = "expected name [exact|prefix|suffix|substring|regex] FROM TO, or type FROM TO";
                return Err(directive.problem(expected));
            }
        };
        let mut rule = Self { change, continues, owners: Vec::new(), values: Vec::new() };
        loop {
            options = match options {
                [] => return Ok(rule),
                ["answer" | "auto", rest @ ..] | ["name", "auto", rest @ ..] => rest,
                [part @ ("name" | "value"), from, to, rest @ ..] => {
                    let list = if *part == "name" { &mut rule.owners } else { &mut rule.values };
                    list.push(Substitution::parse(directive, from, to)?);
                    rest
                }
                _ => return Err(directive.problem("expected answer auto, answer name FROM TO or answer value FROM TO")),
            };
        }
    }

    fn new_name(&self, name: &str, steps: &mut Steps) -> Result<Option<String>, Exhausted> {
        Ok(match &self.change {
            Change::Exact(from, to) => (name == from).then(|| to.clone()),
            Change::Prefix(from, to) => name.strip_prefix(from.as_str()).map(|rest| format!("{to}{rest}")),
            Change::Suffix(from, to) => name.strip_suffix(from.as_str()).map(|rest| format!("{rest}{to}")),
            Change::Substring(from, to) => name.contains(from.as_str()).then(|| name.replace(from.as_str(), to)),
            Change::Pattern(substitution) => substitution.apply(name, steps)?,
            Change::Type(..) => None,
        })
    }
}

/// A rule that changed the name of a question.
#[derive(Debug)]
pub struct Applied {
    rule: Arc<Rewrite>,
    from: Name,
    to: Name,
    /// Earlier answers are aliases that led to the question.
    first_answer: usize,
}

/// Rewrites `question` and records what changed; false when the result is not a valid name, or the steps run out.
pub fn apply(
    rules: &[Arc<Rewrite>],
    question: &mut Query,
    first_answer: usize,
    applied: &mut Vec<Applied>,
    steps: &mut Steps,
) -> bool {
    let mut text = None;
    for rule in rules {
        if let Change::Type(from, to) = rule.change {
            if question.query_type != from {
                continue;
            }
            question.query_type = to;
        } else {
            let Ok(new) = rule.new_name(text.get_or_insert_with(|| wire::text(&question.name)), steps) else {
                return false;
            };
            let Some(new) = new else { continue };
            let Some(to) = wire::name(&new) else { return false };
            let from = std::mem::replace(&mut question.name, to.clone());
            applied.push(Applied { rule: rule.clone(), from, to, first_answer });
            text = None;
        }
        if !rule.continues {
            break;
        }
    }
    true
}

impl Applied {
    /// The new name is always changed back, as with `answer auto`: glibc discards records of a name that it did not request.
    pub fn revert(&self, answers: &mut [Record], steps: &mut Steps) -> Result<(), Exhausted> {
        let mut substitute = |substitutions: &[Substitution], name: &mut Name| {
            for substitution in substitutions {
                if let Some(new) = substitution.apply(&wire::text(name), steps)?.and_then(|text| wire::name(&text)) {
                    *name = new;
                }
            }
            Ok::<(), Exhausted>(())
        };
        for record in answers.iter_mut().skip(self.first_answer) {
            if record.name == self.to {
                record.name.clone_from(&self.from);
            } else {
                substitute(&self.rule.owners, &mut record.name)?;
            }
            let value = match &mut record.data {
                RData::CNAME(CNAME(name)) | RData::NS(NS(name)) | RData::PTR(PTR(name)) => name,
                RData::SRV(srv) => &mut srv.target,
                RData::MX(mx) => &mut mx.exchange,
                _ => continue,
            };
            substitute(&self.rule.values, value)?;
        }
        Ok(())
    }
}
