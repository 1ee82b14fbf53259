//! Detects a TLS stream that returns by a way that the proxy does not know, such as a router's public address. A stream has no header
//! to count its passes, but its ClientHello is random and arrives unchanged.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use parking_lot::Mutex;

/// Bytes that include the random value, and that every ClientHello with a server name has.
const PREFIX: usize = 60;

/// The streams that are being passed through.
#[derive(Default)]
pub(crate) struct Passthroughs {
    hasher: RandomState,
    open: Mutex<BTreeSet<u64>>,
}

/// Held as long as its stream is open.
pub(super) struct Passthrough<'a>(&'a Passthroughs, u64);

impl Passthroughs {
    /// `None` if an open stream of this port began with the same bytes.
    pub(super) fn enter(&self, port: u16, server_name: Option<&str>, hello: &[u8]) -> Option<Passthrough<'_>> {
        let key = self.hasher.hash_one((port, server_name, hello.get(..PREFIX).unwrap_or(hello)));
        let is_new = self.open.lock().insert(key);
        is_new.then(|| Passthrough(self, key))
    }
}

impl Drop for Passthrough<'_> {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1);
    }
}
