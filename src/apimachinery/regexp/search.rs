//! Pike's virtual machine: all threads of a program advance together, in the order of their preference.

use std::ops::Range;

use super::program::{Assertion, Instruction, Program};
use super::{Exhausted, Steps};

/// Steps to begin a search.
const SETUP: u64 = 16;
/// Steps to record a position, so that a step never allocates more than a byte.
const SAVE: u64 = size_of::<Saved>() as u64;
/// Steps to look a character beyond ASCII up in a class.
const LOOKUP: u64 = 3;
const NO_HISTORY: u32 = u32::MAX;

/// What the caller needs of a match.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Goal {
    Any,
    Range,
    Groups,
}

pub(super) struct Found {
    pub range: Range<usize>,
    /// Only for [`Goal::Groups`].
    pub slots: Vec<Option<usize>>,
}

#[derive(Clone, Copy)]
struct Thread {
    instruction: u32,
    start: u32,
    /// Its last entry in `Machine::history`.
    history: u32,
}

/// Threads share their past, so that a split costs the same for any number of groups.
struct Saved {
    slot: u32,
    position: u32,
    previous: u32,
}

struct Machine<'a> {
    program: &'a Program,
    text: &'a str,
    goal: Goal,
    /// For each instruction, the last position at which a thread ran it. A later thread is less preferred, and ends there.
    visited: Vec<u32>,
    /// The threads at the current position, the preferred one last.
    pending: Vec<Thread>,
    /// Those that accepted its character, the preferred one first.
    advanced: Vec<Thread>,
    history: Vec<Saved>,
    best: Option<(Thread, usize)>,
}

/// The leftmost match that begins at `from` or later.
pub(super) fn search(
    program: &Program,
    text: &str,
    from: usize,
    goal: Goal,
    steps: &mut Steps,
) -> Result<Option<Found>, Exhausted> {
    // Positions have 32 bits.
    i32::try_from(text.len()).map_err(|_| Exhausted)?;
    let length = program.code.len();
    steps.spend(SETUP + (length / 32 + program.groups) as u64)?;
    let (visited, pending, advanced) = (vec![u32::MAX; length], Vec::new(), Vec::new());
    let mut machine = Machine { program, text, goal, visited, pending, advanced, history: Vec::new(), best: None };
    machine.run(from, steps)?;
    Ok(machine.found())
}

impl Machine<'_> {
    fn run(&mut self, mut position: usize, steps: &mut Steps) -> Result<(), Exhausted> {
        let mut characters = self.text[position..].chars();
        loop {
            if self.best.is_none() && (position == 0 || !self.program.is_anchored) {
                self.advanced.push(Thread { instruction: 0, start: position as u32, history: NO_HISTORY });
            }
            if self.advanced.is_empty() || (self.goal == Goal::Any && self.best.is_some()) {
                return Ok(());
            }
            std::mem::swap(&mut self.pending, &mut self.advanced);
            self.pending.reverse();
            let character = characters.next();
            steps.spend(self.advance(position, character))?;
            let Some(character) = character else { return Ok(()) };
            position += character.len_utf8();
        }
    }

    /// Runs each instruction at most once, and returns the steps that this took.
    fn advance(&mut self, position: usize, character: Option<char>) -> u64 {
        let mut cost = 0;
        while let Some(mut thread) = self.pending.pop() {
            let accepts = loop {
                let at = thread.instruction;
                if std::mem::replace(&mut self.visited[at as usize], position as u32) == position as u32 {
                    break false;
                }
                cost += 1;
                thread.instruction += 1;
                match (self.program.code[at as usize], character) {
                    (Instruction::Jump(target), _) => thread.instruction = at.wrapping_add_signed(target),
                    (Instruction::Split(first, second), _) => {
                        self.pending.push(Thread { instruction: at.wrapping_add_signed(second), ..thread });
                        thread.instruction = at.wrapping_add_signed(first);
                    }
                    (Instruction::Save(slot), _) if self.goal == Goal::Groups => {
                        let previous = std::mem::replace(&mut thread.history, self.history.len() as u32);
                        self.history.push(Saved { slot, position: position as u32, previous });
                        cost += SAVE;
                    }
                    (Instruction::Save(_), _) => {}
                    (Instruction::Assert(assertion), _) if holds(assertion, self.text.as_bytes(), position) => {}
                    (Instruction::Match, _) => {
                        self.best = Some((thread, position));
                        self.pending.clear();
                        break false;
                    }
                    (Instruction::Assert(_), _) | (_, None) => break false,
                    (Instruction::Char(wanted), Some(c)) => break c == wanted,
                    (Instruction::Letter(wanted), Some(c)) => break lower_case(c) == wanted,
                    (Instruction::Class(index), Some(c)) => {
                        cost += if c.is_ascii() { 0 } else { LOOKUP };
                        break self.program.classes[index as usize].contains(c);
                    }
                    (Instruction::NotNewline, Some(c)) => break c != '\n',
                    (Instruction::Any, _) => break true,
                }
            };
            if accepts {
                self.advanced.push(thread);
            }
        }
        cost
    }

    fn found(&self) -> Option<Found> {
        let (thread, end) = self.best?;
        let mut slots = vec![None; if self.goal == Goal::Groups { 2 * self.program.groups } else { 0 }];
        let entry = |index: u32| self.history.get(index as usize);
        for saved in std::iter::successors(entry(thread.history), |saved| entry(saved.previous)) {
            slots[saved.slot as usize].get_or_insert(saved.position as usize);
        }
        Some(Found { range: thread.start as usize..end, slots })
    }
}

/// The Kelvin sign and the long s are the only other cases of ASCII letters.
fn lower_case(c: char) -> char {
    match c {
        '\u{212a}' => 'k',
        '\u{17f}' => 's',
        _ => c.to_ascii_lowercase(),
    }
}

fn holds(assertion: Assertion, text: &[u8], position: usize) -> bool {
    let (before, after) = (text[..position].last(), text.get(position));
    let is_word = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
    match assertion {
        Assertion::TextStart => before.is_none(),
        Assertion::TextEnd => after.is_none(),
        Assertion::LineStart => matches!(before, None | Some(b'\n')),
        Assertion::LineEnd => matches!(after, None | Some(b'\n')),
        Assertion::WordBoundary => is_word(before) != is_word(after),
        Assertion::NoWordBoundary => is_word(before) == is_word(after),
    }
}
