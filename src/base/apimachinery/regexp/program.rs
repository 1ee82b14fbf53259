//! The library's automata for one expression, and what they cost.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use regex_automata::Anchored;
use regex_automata::hybrid::dfa::DFA;
use regex_automata::nfa::thompson::pikevm::PikeVM;
use regex_automata::nfa::thompson::{NFA, State};
use regex_syntax::hir::{Capture, Class, Dot, Hir, HirKind, Look, Repetition};

use super::search::Transitions;
use super::tree::{self, Tree};
use super::{Error, Steps};

/// Steps to set the compiler up, to compile a state, and to turn a range of characters into ranges of bytes.
const SETUP: u64 = 2000;
const STATE: u64 = 16;
const UTF8_RANGE: u64 = 100;
/// Bytes of transitions that even the smallest expression may keep.
const SPARE_MIN: usize = 16 << 10;

pub(super) struct Program {
    pub source: String,
    pub prefix: String,
    /// With the whole match.
    pub groups: usize,
    pub names: BTreeMap<String, usize>,
    pub dfa: DFA,
    pub machine: PikeVM,
    pub anchored: Anchored,
    /// The group that begins where the match does.
    pub start_group: usize,
    /// Steps for an active state at one byte.
    pub state_cost: usize,
    /// States that a transition may visit although no state of the DFA lists them.
    pub unlisted_states: usize,
    /// Those of all alternations. Many can lead to one state.
    pub branches: usize,
    pub spare: Mutex<Option<Box<Transitions>>>,
}

impl Program {
    pub(super) fn compile(go: &str, size_max: usize, steps: &mut Steps) -> Result<Self, Error> {
        let Tree { mut root, groups, names } = tree::parse(go, steps)?;
        let (mut prefix, mut anchored, mut start_group) = (String::new(), Anchored::No, 0);
        if root.properties().look_set_prefix().contains(Look::Start) {
            append_literal(&root, &mut prefix);
        } else if root.properties().look_set().contains(Look::WordAsciiNegate) {
            (root, anchored, start_group) = (after_whole_characters(root, groups), Anchored::Yes, groups);
        }
        steps.spend(estimate(&root).saturating_add(SETUP))?;
        let config = NFA::config().utf8(false).nfa_size_limit(Some(size_max));
        let nfa = NFA::compiler().configure(config).build_from_hir(&root).map_err(|_| Error::TooLarge)?;

        let (mut ranges, mut unlisted_states, mut branches) = (0, states_after_boundaries(&nfa), 0);
        for state in nfa.states() {
            match state {
                State::Sparse(sparse) => ranges = ranges.max(sparse.transitions.len()),
                State::Capture { .. } => unlisted_states += 1,
                State::Union { alternates } => branches += alternates.len(),
                _ => {}
            }
        }
        Ok(Self {
            source: go.to_owned(),
            prefix,
            groups,
            names,
            dfa: DFA::builder().build_from_nfa(nfa.clone()).map_err(|_| Error::TooLarge)?,
            machine: PikeVM::new_from_nfa(nfa).map_err(|_| Error::TooLarge)?,
            anchored,
            start_group,
            state_cost: 2 + ranges / 16,
            unlisted_states,
            branches,
            spare: Mutex::default(),
        })
    }

    pub(super) fn states(&self) -> usize {
        self.dfa.get_nfa().states().len()
    }

    /// Bytes of transitions that are kept between searches.
    pub(super) fn spare_max(&self) -> usize {
        SPARE_MIN + self.dfa.get_nfa().memory_usage()
    }

    pub(super) fn size(&self) -> usize {
        size_of::<Self>() + self.source.len() + self.dfa.get_nfa().memory_usage() + self.spare_max()
    }
}

/// Steps to compile. The size limit does not bound them: each round of `(?:ab|ab|ab){1000}` merges its branches again.
fn estimate(node: &Hir) -> u64 {
    let parts = node.kind().subs().iter().map(estimate).fold(STATE, u64::saturating_add);
    match node.kind() {
        HirKind::Literal(literal) => STATE * literal.0.len() as u64,
        HirKind::Class(Class::Unicode(set)) => {
            set.iter().map(|range| if range.end().is_ascii() { STATE } else { UTF8_RANGE }).sum()
        }
        HirKind::Repetition(Repetition { min, max, .. }) => parts.saturating_mul(max.unwrap_or(*min).max(1).into()),
        _ => parts,
    }
}

/// Counts the states directly after `\b`, `$` and the like, which are visited only once the next byte is known.
fn states_after_boundaries(nfa: &NFA) -> usize {
    let boundaries = nfa.states().iter().filter_map(|state| match state {
        State::Look { look, next } if *look != regex_automata::util::look::Look::Start => Some(*next),
        _ => None,
    });
    let (mut pending, mut seen) = (boundaries.collect::<Vec<_>>(), BTreeSet::new());
    while let Some(id) = pending.pop() {
        match nfa.state(id) {
            _ if !seen.insert(id) => {}
            State::Look { next, .. } | State::Capture { next, .. } => pending.push(*next),
            State::BinaryUnion { alt1, alt2 } => pending.extend([alt1, alt2]),
            State::Union { alternates } => pending.extend(alternates),
            _ => {}
        }
    }
    seen.len()
}

/// `(?s:.)*?()` and the expression. `\B` holds between the bytes of a character, and the library's remedy repeats the search.
fn after_whole_characters(root: Hir, group: usize) -> Hir {
    let skipped = Repetition { min: 0, max: None, greedy: false, sub: Box::new(Hir::dot(Dot::AnyChar)) };
    let start = Capture { index: group as u32, name: None, sub: Box::new(Hir::empty()) };
    Hir::concat(vec![Hir::repetition(skipped), Hir::capture(start), root])
}

/// Appends the literal beginning of an expression, and returns whether that is all of it.
fn append_literal(node: &Hir, prefix: &mut String) -> bool {
    match node.kind() {
        HirKind::Empty | HirKind::Look(_) => true,
        HirKind::Capture(_) | HirKind::Concat(_) => node.kind().subs().iter().all(|part| append_literal(part, prefix)),
        HirKind::Literal(literal) => std::str::from_utf8(&literal.0).map(|text| prefix.push_str(text)).is_ok(),
        HirKind::Class(Class::Unicode(set)) => {
            let mut letters = set.iter().flat_map(|range| range.start()..=range.end()).map(lower_case);
            let letter = letters.next().filter(|first| letters.all(|other| other == *first));
            prefix.extend(letter);
            letter.is_some()
        }
        _ => false,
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
