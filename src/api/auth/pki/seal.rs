//! The cluster key: 32 bytes in `DATA/server/cluster.key` (0600) with which the cluster's records of keys are sealed. While it is
//! being replaced the file has a line for each key: the first seals, all open. With a [KMS](super::kms) the file is encrypted.

use super::kms::{Envelope, WrappedKey};
use super::{PkiError, files};
use parking_lot::RwLock;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::rand::{SecureRandom, SystemRandom};
use std::path::{Path, PathBuf};

/// Keys in the file at most; a rotation that changes its leader leaves one more behind each time, until it ends.
const MAX_KEYS: usize = 16;

/// AEAD keys (AES-256-GCM); sealed bytes are `nonce || ciphertext || tag`.
pub struct ClusterKey {
    keys: RwLock<Vec<SealingKey>>,
    /// Locked after `keys`.
    envelope: RwLock<Option<Envelope>>,
    path: PathBuf,
}

/// One AES-256-GCM key.
pub(super) struct SealingKey {
    /// Names the key without giving it away.
    pub(super) id: String,
    pub(super) text: String,
    key: LessSafeKey,
}

impl SealingKey {
    pub(super) fn parse(text: &str) -> Option<SealingKey> {
        let bytes = hex::decode(text).ok()?;
        let key = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &bytes).ok()?);
        let id = hex::encode(&digest(&SHA256, &bytes).as_ref()[..8]);
        Some(SealingKey { id, text: text.to_owned(), key })
    }

    /// Turns `body` into `head || nonce || ciphertext || tag` in place. It opens only under the same `name`.
    pub(super) fn seal(&self, name: &[u8], head: &[u8], mut body: Vec<u8>) -> Result<Vec<u8>, PkiError> {
        let mut nonce = [0u8; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce).map_err(|_| PkiError::Random)?;
        body.reserve_exact(head.len() + NONCE_LEN + AES_256_GCM.tag_len());
        let sealed = self.key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut body);
        sealed.map_err(|_| PkiError::BadKey)?;
        body.splice(..0, [head, &nonce[..]].concat());
        Ok(body)
    }

    /// The inverse of [`Self::seal`], for a head of this length.
    pub(super) fn open(&self, name: &[u8], head: usize, mut body: Vec<u8>) -> Option<Vec<u8>> {
        let nonce = Nonce::assume_unique_for_key(*body.get(head..)?.first_chunk::<NONCE_LEN>()?);
        let length = self.key.open_within(nonce, Aad::from(name), &mut body, head + NONCE_LEN..).ok()?.len();
        body.truncate(length);
        Some(body)
    }
}

pub(super) fn random_key() -> Result<String, PkiError> {
    let mut bytes = [0u8; 32];
    SystemRandom::new().fill(&mut bytes).map_err(|_| PkiError::Random)?;
    Ok(hex::encode(bytes))
}

impl ClusterKey {
    /// Reads the key, or makes one and has it durable on disk before anything can be sealed with it.
    pub fn load_or_create(path: &Path) -> Result<ClusterKey, PkiError> {
        match ClusterKey::load(path)? {
            Some(key) => Ok(key),
            None => ClusterKey::create(path, None),
        }
    }

    /// Generates a key and writes it durably.
    pub fn create(path: &Path, envelope: Option<Envelope>) -> Result<ClusterKey, PkiError> {
        let key = ClusterKey::parse(path, &random_key()?)?;
        key.set_envelope(envelope)?;
        Ok(key)
    }

    /// Reads the key; none when there is no such file.
    pub fn load(path: &Path) -> Result<Option<ClusterKey>, PkiError> {
        match coracle_schema::text::read(path).map_err(|error| std::io::Error::from(error.without_file())) {
            Ok(text) => ClusterKey::parse(path, &text).map(Some),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(PkiError::File { path: path.to_owned(), source }),
        }
    }

    /// Writes a key that came from elsewhere, durably. If a KMS encrypts the file that it replaces, that stays so.
    pub fn install(path: &Path, text: &str) -> Result<ClusterKey, PkiError> {
        let key = ClusterKey::parse(path, text)?;
        let replaced = ClusterKey::load(path)?.and_then(|replaced| replaced.envelope.into_inner());
        let own = key.envelope.write().take();
        key.set_envelope(replaced.or(own))?;
        Ok(key)
    }

    /// Writes the file again, in this envelope or in the clear.
    pub fn set_envelope(&self, envelope: Option<Envelope>) -> Result<(), PkiError> {
        let (keys, mut current) = (self.keys.read(), self.envelope.write());
        self.write(&keys, envelope.as_ref())?;
        *current = envelope;
        Ok(())
    }

    /// Which KMS encrypts the file, if any.
    pub fn wrapped(&self) -> Option<WrappedKey> {
        self.envelope.read().as_ref().map(|envelope| envelope.wrapped.clone())
    }

    /// Reads the contents of a file that is, or will be, at `path`.
    pub fn parse(path: &Path, text: &str) -> Result<ClusterKey, PkiError> {
        let (envelope, text) = Envelope::open(text).map_err(|error| match error {
            PkiError::BadKey => PkiError::BadClusterKey(path.to_owned()),
            other => other,
        })?;
        let keys: Option<Vec<SealingKey>> = text.split_whitespace().map(SealingKey::parse).collect();
        let keys = keys.filter(|keys| (1..=MAX_KEYS).contains(&keys.len()));
        let keys = keys.ok_or_else(|| PkiError::BadClusterKey(path.to_owned()))?;
        Ok(ClusterKey { keys: RwLock::new(keys), envelope: RwLock::new(envelope), path: path.to_owned() })
    }

    fn write(&self, keys: &[SealingKey], envelope: Option<&Envelope>) -> Result<(), PkiError> {
        let text: String = keys.iter().map(|key| format!("{}\n", key.text)).collect();
        let text = envelope.map(|envelope| envelope.seal(&text)).transpose()?.unwrap_or(text);
        files::write_durably(&self.path, text.as_bytes(), 0o600)
    }

    /// The keys in the clear, for another server of the cluster.
    pub fn text(&self) -> String {
        let keys = self.keys.read();
        keys.iter().map(|key| key.text.as_str()).collect::<Vec<_>>().join("\n")
    }

    /// Where the keys lie.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether a key with this id is here.
    pub fn has(&self, id: &str) -> bool {
        self.keys.read().iter().any(|key| key.id == id)
    }

    /// Makes one more key, which opens but does not seal yet; returns its id.
    pub fn add(&self) -> Result<String, PkiError> {
        let text = random_key()?;
        self.accept(&text)?;
        SealingKey::parse(&text).map(|key| key.id).ok_or(PkiError::BadKey)
    }

    /// Keeps the keys of another server too, in the form of [`ClusterKey::text`].
    pub fn accept(&self, text: &str) -> Result<(), PkiError> {
        let wrong = || PkiError::BadClusterKey(self.path.clone());
        self.change(|keys| {
            for line in text.split_whitespace() {
                let key = SealingKey::parse(line).ok_or_else(wrong)?;
                if !keys.iter().any(|known| known.id == key.id) {
                    keys.push(key);
                }
            }
            if keys.len() > MAX_KEYS { Err(wrong()) } else { Ok(()) }
        })
    }

    /// From now on the key with this id seals.
    pub fn seal_with(&self, id: &str) -> Result<(), PkiError> {
        self.change(|keys| {
            let at = keys.iter().position(|key| key.id == id).ok_or(PkiError::BadKey)?;
            keys[..=at].rotate_right(1);
            Ok(())
        })
    }

    /// Forgets all keys but the one that seals.
    pub fn forget_others(&self) -> Result<(), PkiError> {
        self.change(|keys| {
            keys.truncate(1);
            Ok(())
        })
    }

    /// Changes the keys; the file first.
    fn change(&self, change: impl FnOnce(&mut Vec<SealingKey>) -> Result<(), PkiError>) -> Result<(), PkiError> {
        let mut keys = self.keys.write();
        let texts = |keys: &[SealingKey]| keys.iter().map(|key| key.text.clone()).collect::<Vec<_>>();
        let before = texts(&keys);
        let mut changed: Vec<SealingKey> = before.iter().filter_map(|text| SealingKey::parse(text)).collect();
        change(&mut changed)?;
        if texts(&changed) != before {
            self.write(&changed, self.envelope.read().as_ref())?;
            *keys = changed;
        }
        Ok(())
    }

    /// Encrypts `plain` for the record `name`; a sealed value only opens under the same name.
    pub fn seal(&self, name: &str, plain: &[u8]) -> Result<Vec<u8>, PkiError> {
        self.seal_by(None, name, plain)
    }

    /// Encrypts with the key that has this id; without one, with the first.
    pub fn seal_by(&self, id: Option<&str>, name: &str, plain: &[u8]) -> Result<Vec<u8>, PkiError> {
        let keys = self.keys.read();
        let key = keys.iter().find(|key| id.is_none_or(|id| key.id == id)).ok_or(PkiError::BadKey)?;
        key.seal(name.as_bytes(), &[], plain.to_vec())
    }

    /// Decrypts what [`ClusterKey::seal`] made; anything altered, cut or sealed otherwise is refused.
    pub fn open(&self, name: &str, sealed: &[u8]) -> Result<Vec<u8>, PkiError> {
        self.open_by(name, sealed).map(|(plain, _)| plain)
    }

    /// Decrypts, and says with which key.
    pub fn open_by(&self, name: &str, sealed: &[u8]) -> Result<(Vec<u8>, String), PkiError> {
        let wrong = || PkiError::WrongClusterKey(self.path.clone());
        let keys = self.keys.read();
        let opened = keys.iter().find_map(|key| Some((key.open(name.as_bytes(), 0, sealed.to_vec())?, key.id.clone())));
        opened.ok_or_else(wrong)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn opens_only_what_was_sealed_with_this_key_under_this_name() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        let key = ClusterKey::load_or_create(&path).unwrap();
        let sealed = key.seal("keys", b"secret").unwrap();
        let reloaded = ClusterKey::load_or_create(&path).unwrap();
        assert_eq!(reloaded.open("keys", &sealed).unwrap(), b"secret");
        assert!(matches!(key.open("other", &sealed), Err(PkiError::WrongClusterKey(_))));
        let mut altered = sealed.clone();
        altered[NONCE_LEN] ^= 1;
        assert!(key.open("keys", &altered).is_err());
        assert!(key.open("keys", &sealed[..10]).is_err());
        let other = ClusterKey::load_or_create(&dir.path().join("other.key")).unwrap();
        assert!(other.open("keys", &sealed).is_err());
        use std::os::unix::fs::PermissionsExt;
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_key_is_replaced_without_a_moment_in_which_nothing_opens() {
        let dir = tempfile::tempdir().unwrap();
        let (mine, others) = (dir.path().join("mine.key"), dir.path().join("others.key"));
        let key = ClusterKey::load_or_create(&mine).unwrap();
        let other = ClusterKey::install(&others, &key.text()).unwrap();
        let old = key.seal("keys", b"old").unwrap();
        let id = key.add().unwrap();
        assert!(key.has(&id) && !other.has(&id));
        assert!(other.open("keys", &key.seal("keys", b"x").unwrap()).is_ok(), "the new key does not seal yet");
        other.accept(&key.text()).unwrap();
        key.seal_with(&id).unwrap();
        let new = key.seal("keys", b"new").unwrap();
        for restarted in [ClusterKey::load(&mine).unwrap().unwrap(), ClusterKey::load(&others).unwrap().unwrap()] {
            assert_eq!(restarted.open("keys", &old).unwrap(), b"old");
            assert_eq!(restarted.open_by("keys", &new).unwrap(), (b"new".to_vec(), id.clone()));
        }
        key.forget_others().unwrap();
        let key = ClusterKey::load(&mine).unwrap().unwrap();
        assert!(key.open("keys", &new).is_ok() && key.open("keys", &old).is_err());
    }

    #[test]
    fn a_damaged_key_file_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.key");
        for text in ["", "abc", "zz", "00112233", "ää"] {
            std::fs::write(&path, text).unwrap();
            assert!(matches!(ClusterKey::load_or_create(&path), Err(PkiError::BadClusterKey(_))), "{text}");
        }
    }
}
