//! Pays for the library's searches.
//!
//! The worst case of a search, states times bytes, is thousands of times the usual one. So the lazy DFA is stepped from here, and only
//! the transitions that it has to compute are expensive. That yields the end of the match and the number of states that are active
//! together, from which the one uninterruptible call, for the groups, is estimated.

use std::ops::Range;

use regex_automata::Input;
use regex_automata::hybrid::{LazyStateID, dfa};
use regex_automata::nfa::thompson::pikevm;
use regex_automata::util::primitives::NonMaxUsize;

use super::program::Program;
use super::{Exhausted, Steps};

/// Steps to begin a search, to create a cache, and to compute a transition apart from its active states.
const SETUP: usize = 16;
const NEW_CACHE: usize = 200;
const TRANSITION: usize = 40;
/// Bytes that are cleared or copied in a step.
const BYTES_PER_STEP: usize = 32;
/// Bytes of a DFA state besides its transitions and its active states, which take at least one each.
const STATE_OVERHEAD: usize = 4 * size_of::<usize>() + 13;
/// Bytes for the position of each group in each state.
const GROUP_TABLE_MAX: usize = 16 << 20;

/// The part of the DFA that has been computed.
pub(super) struct Transitions {
    cache: dfa::Cache,
    /// An upper bound of the NFA's states in any of its states.
    width: usize,
}

pub(super) struct Found {
    pub range: Range<usize>,
    /// The start and end of each group.
    pub slots: Vec<Option<NonMaxUsize>>,
}

/// Searches of one text.
pub(super) struct Search<'a> {
    program: &'a Program,
    text: &'a str,
    known: Box<Transitions>,
    groups: Option<pikevm::Cache>,
    /// The previous match.
    last: Option<Range<usize>>,
}

impl<'a> Search<'a> {
    pub(super) fn new(program: &'a Program, text: &'a str, steps: &mut Steps) -> Result<Self, Exhausted> {
        let spare = program.spare.lock().take();
        if spare.is_none() {
            steps.spend((NEW_CACHE + program.states()) as u64)?;
        }
        let known = spare.unwrap_or_else(|| Box::new(Transitions { cache: program.dfa.create_cache(), width: 0 }));
        Ok(Self { program, text, known, groups: None, last: None })
    }

    /// Leaves the transitions to the next search, if they are few.
    pub(super) fn finish(self) {
        if self.known.cache.clear_count() == 0 && self.known.cache.memory_usage() <= self.program.spare_max() {
            *self.program.spare.lock() = Some(self.known);
        }
    }

    pub(super) fn is_match(&mut self, steps: &mut Steps) -> Result<bool, Exhausted> {
        Ok(self.end(&Input::new(self.text).anchored(self.program.anchored).earliest(true), steps)?.is_some())
    }

    /// The next match. An empty one directly after another does not count.
    pub(super) fn next(&mut self, steps: &mut Steps) -> Result<Option<Found>, Exhausted> {
        loop {
            let from = match &self.last {
                None => 0,
                Some(last) if last.start < last.end => last.end,
                Some(last) if last.end == self.text.len() => return Ok(None),
                Some(last) => self.text.ceil_char_boundary(last.end + 1),
            };
            let input = Input::new(self.text).anchored(self.program.anchored).range(from..);
            let Some(end) = self.end(&input, steps)? else { return Ok(None) };
            let found = self.groups(&input.range(from..end), steps)?;
            if self.last.replace(found.range.clone()).is_none_or(|before| before.end < end) {
                return Ok(Some(found));
            }
        }
    }

    /// Where the leftmost match ends. The DFA reports a match one byte late.
    fn end(&mut self, input: &Input<'_>, steps: &mut Steps) -> Result<Option<usize>, Exhausted> {
        let (dfa, mut end) = (&self.program.dfa, None);
        let mut state = self.compute(SETUP, steps, &|cache| dfa.start_state_forward(cache, input).ok())?;
        // The library does not tell whether it has a transition out of a match, so the recent ones are noted.
        let mut paid = [None; 32];
        for (at, byte) in (input.start()..).zip(&input.haystack()[input.start()..]) {
            steps.spend(1)?;
            let cached = (!state.is_tagged()).then(|| dfa.next_state_untagged(&self.known.cache, state, *byte));
            state = if let Some(next) = cached.filter(|next| !next.is_unknown()) {
                next
            } else {
                let class = dfa.byte_classes().get(*byte);
                let is_paid = paid[usize::from(class) % paid.len()].replace((state, class)) == Some((state, class))
                    && cached.is_none();
                let cost = if is_paid { 1 } else { self.byte_cost() };
                self.compute(cost, steps, &|cache| dfa.next_state(cache, state, *byte).ok())?
            };
            if state.is_match() {
                end = Some(at);
            }
            if state.is_dead() || (end.is_some() && input.get_earliest()) {
                return Ok(end);
            }
        }
        let state = self.compute(self.byte_cost(), steps, &|cache| dfa.next_eoi_state(cache, state).ok())?;
        Ok(if state.is_match() { Some(input.end()) } else { end })
    }

    /// Makes one transition. The growth of the cache shows the width of a new state.
    fn compute(
        &mut self,
        mut cost: usize,
        steps: &mut Steps,
        transition: &dyn Fn(&mut dfa::Cache) -> Option<LazyStateID>,
    ) -> Result<LazyStateID, Exhausted> {
        let Transitions { cache, width } = &mut *self.known;
        let before = cache.memory_usage();
        let state = transition(cache).ok_or(Exhausted)?;
        // A cache that was full has shrunk, and the width is unknown.
        let growth = cache.memory_usage().checked_sub(before).unwrap_or(usize::MAX);
        if growth > 0 {
            let row = size_of::<LazyStateID>() << self.program.dfa.byte_classes().stride2();
            *width = growth.saturating_sub(row + STATE_OVERHEAD).clamp(*width, self.program.states());
            cost += TRANSITION + *width;
        }
        steps.spend(cost as u64).map(|()| state)
    }

    fn active_states(&self) -> usize {
        (self.known.width + self.program.unlisted_states).min(self.program.states())
    }

    /// Steps to advance all active states by a byte.
    fn byte_cost(&self) -> usize {
        self.active_states() * self.program.state_cost + self.program.branches
    }

    /// The groups of the match that ends where the input does.
    fn groups(&mut self, input: &Input<'_>, steps: &mut Steps) -> Result<Found, Exhausted> {
        let machine = &self.program.machine;
        let mut slots = vec![None; machine.get_nfa().group_info().slot_len()];
        let row = size_of_val(&*slots);
        let table = row.saturating_mul(2 * self.program.states());
        if table > GROUP_TABLE_MAX {
            steps.spend(steps.left())?;
            return Err(Exhausted);
        }
        let setup = if self.groups.is_none() { table / BYTES_PER_STEP } else { 0 };
        let each = self.byte_cost() + self.active_states() * (row / BYTES_PER_STEP / 4);
        steps.spend((SETUP + setup) as u64 + each as u64 * (input.get_span().len() as u64 + 1))?;
        machine.search_slots(self.groups.get_or_insert_with(|| machine.create_cache()), input, &mut slots);
        let start = slots[2 * self.program.start_group].ok_or(Exhausted)?;
        Ok(Found { range: start.get()..input.end(), slots })
    }
}
