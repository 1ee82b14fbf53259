//! Encrypts Secrets on their way into the log and decrypts them on their way out of the store.

use std::sync::Arc;

use bytes::Bytes;
use coracle_auth::pki::data_keys::key_of;
use coracle_auth::pki::record::{self, KEYS_RECORD};
use coracle_auth::pki::{ClusterKey, DataKeys, PkiError};
use coracle_storage::backend::{Log, LogError, StoreHandle};
use coracle_store::{Command, Compare, KeyValue, Op, RangeRequest, Response, Store, Txn, key_after};
use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::SECRETS;

/// Attempts at a write while the record of the keys keeps changing.
const ATTEMPTS: usize = 5;

/// The backend through which Secrets are written; from now on every handle of `store` reads them in the clear. `known` serves while
/// the store's record cannot be opened.
pub fn backend(store: Store, log: Arc<dyn Log>, cluster_key: Arc<ClusterKey>, known: DataKeys) -> StoreHandle {
    let cipher = Arc::new(Cipher { cluster_key, cached: Mutex::new((0, Arc::new(known))) });
    let reader = cipher.clone();
    store.set_decoder(SECRETS, Box::new(move |store, kv| reader.decrypt(store, kv)));
    StoreHandle::new(store.clone(), Arc::new(EncryptingLog { store, log, cipher }))
}

struct Cipher {
    cluster_key: Arc<ClusterKey>,
    /// The keys, and the revision of the record they are from.
    cached: Mutex<(u64, Arc<DataKeys>)>,
}

impl Cipher {
    /// Reads the store itself, not what a task has taken over from it: a key precedes its first use in the log, so a server that
    /// has a value has its key.
    fn newest(&self, store: &Store) -> Result<(u64, Arc<DataKeys>), PkiError> {
        let row = store.get(KEYS_RECORD.as_bytes()).map_err(PkiError::Store)?.ok_or(PkiError::BadAuthority)?;
        let mut cached = self.cached.lock();
        if cached.0 != row.mod_revision {
            *cached = (row.mod_revision, Arc::new(record::open(&self.cluster_key, &row.value)?.data));
        }
        Ok(cached.clone())
    }

    fn decrypt(&self, store: &Store, kv: &KeyValue) -> Result<Bytes, String> {
        let cached = self.cached.lock().1.clone();
        cached.decrypt(&kv.key, &kv.value).or_else(|_| {
            let (_, keys) = self.newest(store).map_err(|error| error.to_string())?;
            keys.decrypt(&kv.key, &kv.value)
        })
    }
}

struct EncryptingLog {
    store: Store,
    log: Arc<dyn Log>,
    cipher: Arc<Cipher>,
}

impl EncryptingLog {
    /// The transaction also compares the revision of the keys. So nothing is stored under a key after it was replaced, even by a
    /// server that lags, and one pass over the Secrets completes a rotation.
    async fn write(&self, plain: Txn) -> Result<Response, LogError> {
        let unavailable = |error: PkiError| LogError::Unavailable(error.into());
        if !plain.or_else.iter().all(|op| matches!(op, Op::Get { .. })) {
            return Err(LogError::Refused("a transaction on Secrets may write only when its comparisons hold".into()));
        }
        for _ in 0..ATTEMPTS {
            let (revision, keys) = self.cipher.newest(&self.store).map_err(unavailable)?;
            let mut txn = plain.clone();
            txn.compare.push(Compare::ModRevision { key: KEYS_RECORD.into(), equals: revision });
            for op in txn.then.iter_mut().filter(|op| puts_secret(op)) {
                if let Op::Put { key, value, .. } = op {
                    *value = keys.encrypt(key, value).map_err(unavailable)?;
                }
            }
            let response = self.log.propose(Command::Txn(txn)).await?;
            let failed = matches!(&response, Response::Txn(response) if !response.succeeded);
            if !failed || self.cipher.newest(&self.store).map_err(unavailable)?.0 == revision {
                return Ok(response);
            }
        }
        Err(unavailable(PkiError::Busy))
    }
}

fn puts_secret(op: &Op) -> bool {
    matches!(op, Op::Put { key, .. } if key.starts_with(SECRETS))
}

impl Log for EncryptingLog {
    fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, LogError>> {
        match command {
            Command::Txn(txn) if txn.then.iter().chain(&txn.or_else).any(puts_secret) => Box::pin(self.write(txn)),
            command => self.log.propose(command),
        }
    }

    fn read_barrier(&self) -> BoxFuture<'_, Result<u64, LogError>> {
        self.log.read_barrier()
    }

    /// What cannot be checked counts as stale: the write then reports the cause.
    fn is_stale(&self, key: &[u8]) -> bool {
        if !key.starts_with(SECRETS) {
            return false;
        }
        let request =
            RangeRequest { start: Bytes::copy_from_slice(key), end: key_after(key), ..RangeRequest::default() };
        match (self.store.range_stored(&request), self.cipher.newest(&self.store)) {
            (Ok(stored), Ok((_, keys))) => stored.kvs.iter().any(|kv| key_of(&kv.value) != keys.active()),
            _ => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_auth::pki::{ClusterKeys, data_keys};
    use coracle_storage::backend::memory;
    use coracle_store::WatchRequest;

    /// A log in which another server's transaction comes first.
    struct Overtaken(StoreHandle, Mutex<Option<Txn>>);

    impl Log for Overtaken {
        fn propose(&self, command: Command) -> BoxFuture<'_, Result<Response, LogError>> {
            let (Command::Txn(txn), first) = (command, self.1.lock().take()) else { unreachable!() };
            Box::pin(async move {
                self.0.txn(first.unwrap_or_default()).await.unwrap();
                Ok(Response::Txn(self.0.txn(txn).await.unwrap()))
            })
        }

        fn read_barrier(&self) -> BoxFuture<'_, Result<u64, LogError>> {
            unreachable!()
        }
    }

    fn put(key: &'static str, value: impl Into<Bytes>) -> Txn {
        Txn { then: vec![Op::Put { key: key.into(), value: value.into(), lease: 0 }], ..Txn::default() }
    }

    #[tokio::test]
    async fn a_write_that_races_with_a_new_key_is_stored_under_that_key_and_read_in_the_clear() {
        let (dir, plain) = (tempfile::tempdir().unwrap(), memory::backend());
        let cluster_key = Arc::new(ClusterKey::load_or_create(&dir.path().join("key")).unwrap());
        let mut keys = ClusterKeys::generate(std::time::SystemTime::now()).unwrap();
        plain.txn(put(KEYS_RECORD, record::seal(&cluster_key, &keys).unwrap())).await.unwrap();
        keys.data.rotate().unwrap();
        let enable = put(KEYS_RECORD, record::seal(&cluster_key, &keys).unwrap());
        let (store, log) = (plain.store().clone(), Arc::new(Overtaken(plain, Mutex::new(Some(enable)))));
        let sealing_key = cluster_key.clone();
        let backend = backend(store.clone(), log, cluster_key, DataKeys::default());
        let all = RangeRequest { start: "/registry/".into(), ..RangeRequest::default() };
        let mut watcher =
            store.watch(WatchRequest { start: all.start.clone(), end: Bytes::new(), from_revision: None }).unwrap();

        for key in ["/registry/core/secrets/a/b", "/registry/core/services/a/b"] {
            assert!(backend.txn(put(key, "{}")).await.unwrap().succeeded);
            assert_eq!(store.get(key.as_bytes()).unwrap().unwrap().value, "{}");
            assert_eq!(watcher.try_next().unwrap().unwrap().events[0].kv.value, "{}");
        }
        assert!(store.range(&all).unwrap().kvs.iter().all(|kv| kv.value == "{}"));
        let stored = store.range_stored(&all).unwrap().kvs;
        assert_eq!(data_keys::key_of(&stored[0].value), keys.data.active());
        assert_eq!(stored[1].value, "{}");

        assert!(!backend.is_stale(&stored[0].key));
        keys.data.rotate().unwrap();
        backend.txn(put(KEYS_RECORD, record::seal(&sealing_key, &keys).unwrap())).await.unwrap();
        assert!(backend.is_stale(&stored[0].key) && !backend.is_stale(&stored[1].key));
    }
}
