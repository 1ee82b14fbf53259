//! Records what a piece of work reads. The accessors record, so a translation of a kind never lists its dependencies.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use coracle_apimachinery::budget;

use crate::objects::{Id, Kind};
use crate::table::{Host, Name};

/// Something that the compilation of an object can depend on.
#[derive(Clone, Copy, Hash)]
pub(crate) enum Input<'a> {
    Object(Kind, &'a Name),
    All(Kind),
    /// Those with this identifier of Traefik.
    Traefik(Kind, &'a str),
    /// The BackendTLSPolicies of a Service.
    Policies(&'a Name),
    /// The ReferenceGrants in the first namespace for the second.
    Grants(&'a str, &'a str),
    Owner(&'a Host),
    /// Which namespaces may use all names, and whether several have names.
    Tenancy,
    /// Whether a port has TLS.
    Protocol(u16),
    /// The state of a Gateway's listeners.
    Listeners(&'a Name),
    /// The Gateways whose routes use a Service.
    Users(&'a Name),
    Pattern(&'a str),

    // The others are facts, which objects state about themselves.
    IsIngress,
    /// A Gateway listens on a port, with TLS or without.
    Port(u16, bool),
    /// A namespace has a TLS entry for a host.
    TlsHost(&'a str, &'a Host),
    /// A certificate in this scope has this name.
    Certified(&'a str, &'a Host),
    /// A route has this TLSOption, or any, for a port and a host.
    TlsOption(u16, &'a Host, Option<&'a Name>),
    /// A namespace has regular expressions of ingress-nginx on a host.
    RegexHost(&'a str, &'a Host),
    /// An Ingress has this port, host, path and path type.
    Path(u16, &'a Host, &'a str, &'a str),
    /// A route of this namespace could not even be closed.
    Omitted(&'a str),
}

/// The hash of an [`Input`]. Its key is random, so users cannot cause a collision.
pub(crate) type Token = u64;

thread_local! {
    static READ: RefCell<Option<BTreeSet<Token>>> = const { RefCell::new(None) };
}

impl Input<'_> {
    pub(crate) fn token(self) -> Token {
        static HASHER: budget::Lazy<RandomState> = budget::Lazy::new(RandomState::new);
        HASHER.hash_one(self)
    }

    /// Records the input. Every read is also a checkpoint of the budget.
    pub(crate) fn read(self) {
        READ.with_borrow_mut(|read| read.as_mut().map(|read| read.insert(self.token())));
        budget::checkpoint();
    }
}

/// Records the reads of this thread while it exists.
pub(crate) struct Recording(());

impl Recording {
    pub(crate) fn start() -> Self {
        READ.set(Some(BTreeSet::new()));
        Self(())
    }

    pub(crate) fn finish(self) -> Box<[Token]> {
        READ.take().into_iter().flatten().collect()
    }
}

impl Drop for Recording {
    fn drop(&mut self) {
        READ.set(None);
    }
}

/// The objects that belong to each input, such as its readers, the oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Index(BTreeSet<(Token, Option<Id>)>);

impl Index {
    pub(crate) fn insert(&mut self, id: &Id, tokens: &[Token]) {
        self.0.extend(tokens.iter().map(|token| (*token, Some(id.clone()))));
    }

    pub(crate) fn remove(&mut self, id: &Id, tokens: &[Token]) {
        for token in tokens {
            self.0.remove(&(*token, Some(id.clone())));
        }
    }

    /// Replaces the tokens of an object, and returns those whose oldest object has changed.
    pub(crate) fn replace(&mut self, id: &Id, old: &[Token], new: &[Token]) -> Vec<Token> {
        let leads = |index: &Self, token: Token| index.get(token).next() == Some(id);
        let before: Vec<_> = old.iter().chain(new).map(|token| (*token, leads(self, *token))).collect();
        self.remove(id, old);
        self.insert(id, new);
        before.into_iter().filter(|(token, led)| leads(self, *token) != *led).map(|(token, _)| token).collect()
    }

    pub(crate) fn get(&self, token: Token) -> impl Iterator<Item = &Id> {
        self.0.range((token, None)..).take_while(move |(other, _)| *other == token).filter_map(|(_, id)| id.as_ref())
    }

    /// The oldest object, as a recorded read.
    pub(crate) fn first(&self, input: Input<'_>) -> Option<&Id> {
        input.read();
        self.get(input.token()).next()
    }
}
