//! How far this node has followed the cluster's keys. Each rotation of the CAs begins a generation: the node gets the new CA and a
//! certificate by it, then its pods get tokens signed by the new key. Servers ask how far it is; once every node has followed,
//! nothing depends on the old keys any more.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;

/// Clones are one.
#[derive(Debug, Clone)]
pub struct KeyGeneration {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// The newest that a server has named. It is only a hint: what to trust is fetched from a server that the CA proves.
    named: watch::Sender<u64>,
    /// That of the node's certificate.
    certificate: watch::Sender<u64>,
    /// That of the tokens in the volumes of each pod, by uid.
    pods: Mutex<BTreeMap<String, u64>>,
}

impl Default for KeyGeneration {
    fn default() -> Self {
        let inner = Inner {
            named: watch::Sender::new(0),
            certificate: watch::Sender::new(0),
            pods: Mutex::new(BTreeMap::new()),
        };
        KeyGeneration { inner: Arc::new(inner) }
    }
}

impl KeyGeneration {
    /// A server has named a generation; answers how far this node has followed.
    #[must_use]
    pub fn name(&self, generation: u64) -> u64 {
        self.inner.named.send_if_modified(|named| std::mem::replace(named, generation) != generation);
        let certificate = self.certificate();
        self.inner.pods.lock().values().copied().min().unwrap_or(certificate).min(certificate)
    }

    /// Whether a server has named a later generation than that of the certificate.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        *self.inner.named.borrow() > self.certificate()
    }

    /// Waits until a server names a later generation than that of the certificate.
    pub async fn outdated(&self) {
        let mut named = self.inner.named.subscribe();
        if named.wait_for(|named| *named > self.certificate()).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// The node's certificate is of this generation now: tokens of earlier ones are to be replaced.
    pub fn follow(&self, generation: u64) {
        // A later one that was named is named again if there is one; until then the server's word counts.
        self.inner.named.send_if_modified(|named| {
            let lower = *named > generation;
            *named = generation.min(*named);
            lower
        });
        self.inner.certificate.send_if_modified(|own| std::mem::replace(own, generation) != generation);
    }

    /// That of the node's certificate.
    #[must_use]
    pub fn certificate(&self) -> u64 {
        *self.inner.certificate.borrow()
    }

    /// Signals every change of [`KeyGeneration::certificate`].
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.certificate.subscribe()
    }

    /// The tokens of a pod are of this generation.
    pub fn note_tokens(&self, pod: &str, generation: u64) {
        self.inner.pods.lock().insert(pod.to_owned(), generation);
    }

    /// The pod's tokens are gone.
    pub fn forget_tokens(&self, pod: &str) {
        self.inner.pods.lock().remove(pod);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_node_has_followed_when_its_certificate_and_every_token_have() {
        let keys = KeyGeneration::default();
        keys.note_tokens("a", 0);
        keys.note_tokens("b", 0);
        assert_eq!(keys.name(1), 0);
        keys.outdated().await;
        keys.follow(1);
        assert_eq!(keys.name(1), 0, "its pods still have the old tokens");
        keys.note_tokens("a", 1);
        assert_eq!(keys.name(1), 0);
        keys.forget_tokens("b");
        assert_eq!(keys.name(1), 1);
        let more = tokio::time::timeout(std::time::Duration::ZERO, keys.outdated()).await;
        assert!(more.is_err(), "nothing is left to do");
    }
}
