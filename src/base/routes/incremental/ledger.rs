//! The limits of each namespace. Objects are admitted by age, and one that is refused takes nothing from the younger ones.
//!
//! The result does not depend on the order of changes, so the leader and all proxies agree. Only a namespace with a refused object is
//! ever counted again as a whole.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::tally::Tally;
use crate::objects::Id;

/// A bound for the objects of one namespace together. Its text is a message for users.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Limit {
    Count(usize, &'static str),
    Bytes(usize, &'static str),
}

impl Limit {
    /// The greatest amount that is admitted.
    pub fn value(&self) -> usize {
        let (Self::Count(value, _) | Self::Bytes(value, _)) = self;
        *value
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(value, what) => write!(f, "a namespace can have at most {value} {what}"),
            Self::Bytes(value, what) => write!(f, "a namespace can have at most {} MiB of {what}", value >> 20),
        }
    }
}

/// A part of what an object costs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Charge {
    Amount(&'static Limit, usize),
    /// The hash of something that counts once however many objects have it. An object lists it once.
    Shared(&'static Limit, u64),
}

/// The error is the limit that the object would exceed.
pub type Admission = Result<(), &'static Limit>;

/// The accounts of all namespaces.
#[derive(Default)]
pub struct Ledger {
    accounts: BTreeMap<String, Account>,
    unsettled: BTreeSet<String>,
}

#[derive(Default)]
struct Account {
    entries: BTreeMap<Id, (Box<[Charge]>, Admission)>,
    used: Usage,
    refused: usize,
}

/// Of the admitted objects.
#[derive(Default)]
struct Usage {
    totals: BTreeMap<&'static Limit, usize>,
    shared: Tally<(u64, &'static Limit)>,
}

impl Ledger {
    /// Sets what an object costs. The admission is provisional until [`Self::settle`], but never exceeds a limit.
    pub fn charge(&mut self, id: &Id, charges: Vec<Charge>) -> Admission {
        if let Some((_, admission)) = self.entry(id).filter(|(known, _)| known[..] == charges[..]) {
            return *admission;
        }
        self.release(id);
        let account = self.accounts.entry(id.namespace().to_owned()).or_default();
        let admission = account.used.take(&charges);
        account.refused += usize::from(admission.is_err());
        account.entries.insert(id.clone(), (charges.into(), admission));
        if account.refused > 0 {
            self.unsettled.insert(id.namespace().to_owned());
        }
        admission
    }

    /// Forgets an object.
    pub fn release(&mut self, id: &Id) {
        let Some(account) = self.accounts.get_mut(id.namespace()) else { return };
        match account.entries.remove(id) {
            Some((charges, Ok(()))) => account.used.give_back(&charges),
            Some(_) => account.refused -= 1,
            None => return,
        }
        if account.entries.is_empty() {
            self.accounts.remove(id.namespace());
        } else if account.refused > 0 {
            self.unsettled.insert(id.namespace().to_owned());
        }
    }

    /// `None` for an object without charges.
    pub fn admission(&self, id: &Id) -> Option<Admission> {
        self.entry(id).map(|(_, admission)| *admission)
    }

    /// Decides by age, and returns the objects whose admission has changed.
    pub fn settle(&mut self) -> Vec<Id> {
        let mut changed = Vec::new();
        for namespace in std::mem::take(&mut self.unsettled) {
            let Some(account) = self.accounts.get_mut(&namespace) else { continue };
            (account.used, account.refused) = (Usage::default(), 0);
            for (id, (charges, admission)) in &mut account.entries {
                let decided = account.used.take(charges);
                account.refused += usize::from(decided.is_err());
                if std::mem::replace(admission, decided) != decided {
                    changed.push(id.clone());
                }
            }
        }
        changed
    }

    fn entry(&self, id: &Id) -> Option<&(Box<[Charge]>, Admission)> {
        self.accounts.get(id.namespace())?.entries.get(id)
    }
}

impl Usage {
    fn take(&mut self, charges: &[Charge]) -> Admission {
        for (at, charge) in charges.iter().enumerate() {
            let (limit, amount) = match *charge {
                Charge::Amount(limit, amount) => (limit, amount),
                Charge::Shared(limit, hash) => (limit, usize::from(self.shared.add((hash, limit)))),
            };
            let total = self.totals.entry(limit).or_default();
            *total += amount;
            if *total > limit.value() {
                self.give_back(&charges[..=at]);
                return Err(limit);
            }
        }
        Ok(())
    }

    fn give_back(&mut self, charges: &[Charge]) {
        for charge in charges {
            let (limit, amount) = match *charge {
                Charge::Amount(limit, amount) => (limit, amount),
                Charge::Shared(limit, hash) => (limit, usize::from(self.shared.remove(&(hash, limit)))),
            };
            *self.totals.entry(limit).or_default() -= amount;
        }
    }
}
