//! Thompson's construction: a syntax tree to instructions.

use std::collections::BTreeMap;

use regex_syntax::ast::parse::Parser;
use regex_syntax::ast::{self, AssertionKind, Ast, ClassSetItem, Flag, GroupKind, RepetitionKind, RepetitionRange};

use super::class::{Builder, Class};
use super::{Error, Steps, dialect};

/// Steps to parse a byte. They are taken in advance, which bounds the text and its tree.
const PARSE: u64 = 48;
/// Steps to copy an instruction.
const COPY: u64 = 2;

#[derive(Clone, Default)]
pub(super) struct Program {
    pub source: String,
    pub code: Code,
    pub classes: Vec<Class>,
    /// With the whole match.
    pub groups: usize,
    pub names: BTreeMap<String, usize>,
    /// Whether a match can only begin where the text does.
    pub is_anchored: bool,
    pub size: usize,
}

type Code = Vec<Instruction>;

/// Targets are relative, so a repetition can copy its code.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Instruction {
    Char(char),
    /// Any case of this lower-case ASCII letter.
    Letter(char),
    Class(u32),
    Any,
    NotNewline,
    Assert(Assertion),
    /// Records the position in a slot: twice the group's number for its start, and the next one for its end.
    Save(u32),
    /// Continues at both, and prefers the first.
    Split(i32, i32),
    Jump(i32),
    Match,
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Assertion {
    TextStart,
    TextEnd,
    LineStart,
    LineEnd,
    WordBoundary,
    NoWordBoundary,
}

#[derive(Clone, Copy, Default)]
struct Flags {
    ignores_case: bool,
    multi_line: bool,
    dot_matches_newline: bool,
    swaps_greed: bool,
}

/// The parser limits nesting, and so the recursion here, to 250 levels.
struct Compiler<'a> {
    text: &'a str,
    program: Program,
    flags: Flags,
    /// By their text, and whether case is ignored.
    known_classes: BTreeMap<(&'a str, bool), u32>,
    size_max: usize,
    steps: &'a mut Steps,
}

impl Program {
    pub(super) fn compile(go: &str, size_max: usize, steps: &mut Steps) -> Result<Self, Error> {
        steps.spend(PARSE * go.len() as u64)?;
        let text = &dialect::translate(go);
        let syntax = |error: ast::Error| Error::Syntax { problem: error.kind().to_string(), expression: go.to_owned() };
        let tree = Parser::new().parse(text).map_err(syntax)?;
        let program = Self { source: go.to_owned(), groups: 1, size: size_of::<Self>() + go.len(), ..Self::default() };
        let mut compiler =
            Compiler { text, program, flags: Flags::default(), known_classes: BTreeMap::new(), size_max, steps };
        let mut code = compiler.node(&tree)?;
        compiler.append(&mut code, &[Instruction::Match])?;
        code.shrink_to_fit();
        let first = code.iter().find(|instruction| !matches!(instruction, Instruction::Save(_)));
        let is_anchored = first == Some(&Instruction::Assert(Assertion::TextStart));
        Ok(Self { size: compiler.program.size + size_of_val(&*code), is_anchored, code, ..compiler.program })
    }

    pub(super) fn prefix(&self) -> String {
        let literals = self.code.iter().map_while(|instruction| match instruction {
            Instruction::Char(c) | Instruction::Letter(c) if self.is_anchored => Some(Some(c)),
            Instruction::Save(_) | Instruction::Assert(_) => Some(None),
            _ => None,
        });
        literals.flatten().collect()
    }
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

impl Compiler<'_> {
    fn node(&mut self, node: &Ast) -> Result<Code, Error> {
        let mut code = Code::new();
        match node {
            Ast::Empty(_) => {}
            Ast::Flags(set) => self.flags.set(&set.flags),
            Ast::Literal(literal) => code.push(self.literal(literal)?),
            Ast::Dot(_) if self.flags.dot_matches_newline => code.push(Instruction::Any),
            Ast::Dot(_) => code.push(Instruction::NotNewline),
            Ast::Assertion(assertion) => code.push(Instruction::Assert(self.assertion(&assertion.kind))),
            Ast::ClassUnicode(class) => code.push(self.class(&ClassSetItem::Unicode((**class).clone()))?),
            Ast::ClassPerl(class) => code.push(self.class(&ClassSetItem::Perl((**class).clone()))?),
            Ast::ClassBracketed(class) => code.push(self.class(&ClassSetItem::Bracketed(class.clone()))?),
            Ast::Repetition(repetition) => return self.repetition(repetition),
            Ast::Group(group) => return self.group(group),
            Ast::Alternation(alternation) => return self.alternation(&alternation.asts),
            Ast::Concat(concat) => {
                for part in &concat.asts {
                    let part = self.node(part)?;
                    self.append(&mut code, &part)?;
                }
            }
        }
        Ok(code)
    }

    fn append(&mut self, code: &mut Code, more: &[Instruction]) -> Result<(), Error> {
        self.steps.spend(1 + COPY * more.len() as u64)?;
        code.extend_from_slice(more);
        if self.program.size + size_of_val(&**code) > self.size_max { Err(Error::TooLarge) } else { Ok(()) }
    }

    fn literal(&mut self, literal: &ast::Literal) -> Result<Instruction, Error> {
        Ok(match (literal.c, self.flags.ignores_case) {
            (c, true) if c.is_ascii_alphabetic() => Instruction::Letter(c.to_ascii_lowercase()),
            (c, true) if !c.is_ascii() => self.class(&ClassSetItem::Literal(literal.clone()))?,
            (c, _) => Instruction::Char(c),
        })
    }

    fn class(&mut self, item: &ClassSetItem) -> Result<Instruction, Error> {
        let (text, ignores_case) = (self.text, self.flags.ignores_case);
        let next = self.program.classes.len() as u32;
        let key = (&text[item.span().start.offset..item.span().end.offset], ignores_case);
        let index = *self.known_classes.entry(key).or_insert(next);
        if index == next {
            let class = Class::new(&Builder { text, ignores_case, steps: self.steps }.item(item)?);
            self.program.size += class.size();
            self.program.classes.push(class);
        }
        Ok(Instruction::Class(index))
    }

    fn assertion(&self, kind: &AssertionKind) -> Assertion {
        match kind {
            AssertionKind::StartLine if self.flags.multi_line => Assertion::LineStart,
            AssertionKind::EndLine if self.flags.multi_line => Assertion::LineEnd,
            AssertionKind::StartLine | AssertionKind::StartText => Assertion::TextStart,
            AssertionKind::EndLine | AssertionKind::EndText => Assertion::TextEnd,
            AssertionKind::NotWordBoundary => Assertion::NoWordBoundary,
            // `dialect` turns the parser's other boundaries, such as `\<`, into characters.
            _ => Assertion::WordBoundary,
        }
    }

    fn group(&mut self, group: &ast::Group) -> Result<Code, Error> {
        let outer = self.flags;
        match &group.kind {
            GroupKind::NonCapturing(flags) => self.flags.set(flags),
            GroupKind::CaptureName { name, .. } => {
                self.program.size += size_of::<(String, usize)>() + name.name.len();
                self.program.names.insert(name.name.clone(), name.index as usize);
            }
            GroupKind::CaptureIndex(_) => {}
        }
        let body = self.node(&group.ast)?;
        self.flags = outer;
        let Some(number) = group.capture_index() else { return Ok(body) };
        self.program.groups += 1;
        let mut code = vec![Instruction::Save(2 * number)];
        self.append(&mut code, &body)?;
        code.push(Instruction::Save(2 * number + 1));
        Ok(code)
    }

    fn alternation(&mut self, branches: &[Ast]) -> Result<Code, Error> {
        let (mut code, mut exits) = (Code::new(), Vec::new());
        for (index, branch) in branches.iter().enumerate() {
            let mut branch = self.node(branch)?;
            if index + 1 < branches.len() {
                branch.push(Instruction::Jump(0));
                exits.push(code.len() + branch.len());
                code.push(Instruction::Split(1, branch.len() as i32 + 1));
            }
            self.append(&mut code, &branch)?;
        }
        for exit in exits {
            code[exit] = Instruction::Jump((code.len() - exit) as i32);
        }
        Ok(code)
    }

    /// `x{2,4}` is `xx(x(x)?)?`. `x*` is `(x+)?`, which prefers the right match also if `x` can be empty.
    fn repetition(&mut self, repetition: &ast::Repetition) -> Result<Code, Error> {
        let (min, max) = match repetition.op.kind {
            RepetitionKind::ZeroOrOne => (0, Some(1)),
            RepetitionKind::ZeroOrMore => (0, None),
            RepetitionKind::OneOrMore => (1, None),
            RepetitionKind::Range(RepetitionRange::Exactly(count)) => (count, Some(count)),
            RepetitionKind::Range(RepetitionRange::AtLeast(min)) => (min, None),
            RepetitionKind::Range(RepetitionRange::Bounded(min, max)) => (min, Some(max)),
        };
        let is_greedy = repetition.greedy != self.flags.swaps_greed;
        let split =
            |more, exit| if is_greedy { Instruction::Split(more, exit) } else { Instruction::Split(exit, more) };
        let body = self.node(&repetition.ast)?;
        let (mut code, mut exits) = (Code::new(), Vec::new());
        for round in 0..max.unwrap_or(min.max(1)) {
            if round >= min {
                exits.push(code.len());
                code.push(split(1, 0));
            }
            self.append(&mut code, &body)?;
        }
        if max.is_none() {
            code.push(split(-(body.len() as i32), 1));
        }
        for exit in exits {
            code[exit] = split(1, (code.len() - exit) as i32);
        }
        Ok(code)
    }
}
