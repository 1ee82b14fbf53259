//! The syntax tree to the library's intermediate form. Its own translator has Unicode's `\w`, and takes 10 ms for each `(?i)[\W_]`.

use std::collections::BTreeMap;

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{self, AssertionKind, Ast, ClassSetItem, Flag, GroupKind, RepetitionKind, RepetitionRange};
use regex_syntax::hir::{Capture, Class, ClassUnicode, Dot, Hir, Look, Repetition};

use super::class::Builder;
use super::{Error, Steps, dialect};

/// Steps to parse a byte. They are taken in advance, which bounds the text and its tree.
const PARSE: u64 = 48;
/// Steps to move a node or to copy a range.
const COPY: u64 = 4;

pub(super) struct Tree {
    pub root: Hir,
    /// With the whole match.
    pub groups: usize,
    pub names: BTreeMap<String, usize>,
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    multi_line: bool,
    dot_matches_newline: bool,
    swaps_greed: bool,
}

/// The parser limits nesting, and so the recursion here, to 250 levels.
struct Translator<'a> {
    text: &'a str,
    tree: Tree,
    flags: Flags,
    /// By their text, and whether case is ignored.
    classes: BTreeMap<(&'a str, bool), ClassUnicode>,
    /// In all of `classes`.
    ranges: u64,
    steps: &'a mut Steps,
}

pub(super) fn parse(go: &str, steps: &mut Steps) -> Result<Tree, Error> {
    steps.spend(PARSE * go.len() as u64)?;
    let text = &dialect::translate(go);
    let syntax = |error: ast::Error| Error::Syntax { problem: error.kind().to_string(), expression: go.to_owned() };
    let parsed = Parser::new().parse(text).map_err(syntax)?;
    let tree = Tree { root: Hir::empty(), groups: 1, names: BTreeMap::new() };
    let mut translator = Translator { text, tree, flags: Flags::default(), classes: BTreeMap::new(), ranges: 0, steps };
    Ok(Tree { root: translator.node(&parsed)?, ..translator.tree })
}

impl Flags {
    fn set(&mut self, flags: &ast::Flags) {
        for (own, flag) in [
            (&mut self.ignores_case, Flag::CaseInsensitive),
            (&mut self.multi_line, Flag::MultiLine),
            (&mut self.dot_matches_newline, Flag::DotMatchesNewLine),
            (&mut self.swaps_greed, Flag::SwapGreed),
        ] {
            *own = flags.flag_state(flag).unwrap_or(*own);
        }
    }
}

impl Translator<'_> {
    fn node(&mut self, node: &Ast) -> Result<Hir, Error> {
        match node {
            Ast::Repetition(repetition) => self.repetition(repetition),
            Ast::Group(group) => self.group(group),
            Ast::Alternation(alternation) => self.parts(&alternation.asts, true).map(Hir::alternation),
            Ast::Concat(concat) => self.parts(&concat.asts, false).map(Hir::concat),
            _ => self.leaf(node),
        }
    }

    fn leaf(&mut self, node: &Ast) -> Result<Hir, Error> {
        if let Ast::Flags(set) = node {
            self.flags.set(&set.flags);
        }
        Ok(match node {
            Ast::Literal(literal) if self.flags.ignores_case => {
                self.class(&ClassSetItem::Literal((**literal).clone()))?
            }
            Ast::Literal(literal) => Hir::literal(literal.c.encode_utf8(&mut [0; 4]).as_bytes()),
            Ast::Dot(_) if self.flags.dot_matches_newline => Hir::dot(Dot::AnyChar),
            Ast::Dot(_) => Hir::dot(Dot::AnyCharExceptLF),
            Ast::Assertion(assertion) => Hir::look(self.assertion(&assertion.kind)),
            Ast::ClassUnicode(class) => self.class(&ClassSetItem::Unicode((**class).clone()))?,
            Ast::ClassPerl(class) => self.class(&ClassSetItem::Perl((**class).clone()))?,
            Ast::ClassBracketed(class) => self.class(&ClassSetItem::Bracketed(class.clone()))?,
            _ => Hir::empty(),
        })
    }

    /// The library flattens nested lists, and merges branches that are sets one at a time.
    fn parts(&mut self, nodes: &[Ast], are_branches: bool) -> Result<Vec<Hir>, Error> {
        let mut parts = Vec::new();
        for node in nodes {
            let part = self.node(node)?;
            let merging = if are_branches { self.ranges } else { 0 };
            self.steps.spend(COPY * part.kind().subs().len() as u64 + merging)?;
            parts.push(part);
        }
        Ok(parts)
    }

    fn class(&mut self, item: &ClassSetItem) -> Result<Hir, Error> {
        let (text, ignores_case) = (self.text, self.flags.ignores_case);
        let key = (&text[item.span().start.offset..item.span().end.offset], ignores_case);
        if !self.classes.contains_key(&key) {
            let set = Builder { text, ignores_case, steps: self.steps }.item(item)?;
            self.ranges += set.ranges().len() as u64;
            self.classes.insert(key, set);
        }
        let set = &self.classes[&key];
        self.steps.spend(COPY * set.ranges().len() as u64)?;
        Ok(Hir::class(Class::Unicode(set.clone())))
    }

    fn assertion(&self, kind: &AssertionKind) -> Look {
        match kind {
            AssertionKind::StartLine if self.flags.multi_line => Look::StartLF,
            AssertionKind::EndLine if self.flags.multi_line => Look::EndLF,
            AssertionKind::StartLine | AssertionKind::StartText => Look::Start,
            AssertionKind::EndLine | AssertionKind::EndText => Look::End,
            AssertionKind::NotWordBoundary => Look::WordAsciiNegate,
            // `dialect` turns the parser's other boundaries, such as `\<`, into characters.
            _ => Look::WordAscii,
        }
    }

    fn group(&mut self, group: &ast::Group) -> Result<Hir, Error> {
        let outer = self.flags;
        match &group.kind {
            GroupKind::NonCapturing(flags) => self.flags.set(flags),
            GroupKind::CaptureName { name, .. } => {
                self.tree.names.insert(name.name.clone(), name.index as usize);
            }
            GroupKind::CaptureIndex(_) => {}
        }
        let body = self.node(&group.ast)?;
        self.flags = outer;
        let Some(index) = group.capture_index() else { return Ok(body) };
        self.tree.groups += 1;
        Ok(Hir::capture(Capture { index, name: None, sub: Box::new(body) }))
    }

    fn repetition(&mut self, repetition: &ast::Repetition) -> Result<Hir, Error> {
        let (min, max) = match repetition.op.kind {
            RepetitionKind::ZeroOrOne => (0, Some(1)),
            RepetitionKind::ZeroOrMore => (0, None),
            RepetitionKind::OneOrMore => (1, None),
            RepetitionKind::Range(RepetitionRange::Exactly(count)) => (count, Some(count)),
            RepetitionKind::Range(RepetitionRange::AtLeast(min)) => (min, None),
            RepetitionKind::Range(RepetitionRange::Bounded(min, max)) => (min, Some(max)),
        };
        let greedy = repetition.greedy != self.flags.swaps_greed;
        Ok(Hir::repetition(Repetition { min, max, greedy, sub: Box::new(self.node(&repetition.ast)?) }))
    }
}
