//! What seals a copy: the passphrase, or else the secret of the server token.
//!
//! A token changes with every rotation, and whoever has no passphrase may have kept only `cluster.key`. So the token is also stored
//! beside its copy, sealed with the cluster key, and each server remembers the tokens that it has used.

use std::path::{Path, PathBuf};

use coracle_auth::pki::{CLUSTER_KEY, ClusterKey};
use coracle_common::join::{Login, Token};

use super::files::POINTS;
use super::name::CopyName;
use super::storage::Storage;
use super::{Offsite, seal};

/// The tokens that have sealed this server's copies, one a line and the newest first, in the data directory.
const USED_TOKENS: &str = "server/backup-tokens";
/// Each attempt to open a copy takes most of a second.
const MAX_USED_TOKENS: usize = 10;
/// The name under which the cluster key seals a token.
const PURPOSE: &str = "backup token";

/// What seals copies, and gives the password of the volumes' repository.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret {
    /// The passphrase, or the part of the token that follows the user's name.
    pub text: String,
    /// Whether it is the server token.
    pub is_token: bool,
}

impl Secret {
    fn token(text: &str) -> Secret {
        Secret { text: text.to_owned(), is_token: true }
    }

    /// The secret in the long form of a token.
    fn of_long_token(text: &str) -> Option<Secret> {
        match Token::parse(text).ok()?.login {
            Login::User(_, secret) => Some(Secret::token(&secret)),
            Login::Bootstrap(_) => None,
        }
    }
}

impl Offsite {
    /// Adds a passphrase or a token with which copies are opened.
    #[must_use]
    pub fn with_secret(mut self, text: impl Into<String>) -> Offsite {
        self.secrets.push(text.into().trim().to_owned());
        self
    }

    /// Names a copy of the cluster key, which opens the copies that are sealed with the token.
    #[must_use]
    pub fn with_cluster_key(self, key_file: Option<PathBuf>) -> Offsite {
        Offsite { key_file, ..self }
    }

    /// What a running server seals with. A short token is accepted, because uploads must not stop.
    ///
    /// # Errors
    /// The passphrase cannot be read or is too short, or the server lacks its keys.
    pub fn secret(&self) -> anyhow::Result<Secret> {
        let Some(text) = self.passphrase()? else { return Ok(Secret::token(&self.server()?.keys()?.server_secret)) };
        seal::check_strength(&text)?;
        Ok(Secret { text, is_token: false })
    }

    /// Whether the token seals copies, and has been replaced since this server's last one.
    pub fn has_used_former_token(&self) -> bool {
        let last = used_tokens(&self.contents.data_dir).into_iter().next();
        last.is_some_and(|last| self.secret().is_ok_and(|secret| secret.is_token && secret.text != last))
    }

    /// What the user has given for opening a copy. Each text may be a token.
    pub(super) fn given_secrets(&self) -> anyhow::Result<Vec<Secret>> {
        let configured =
            if self.secrets.is_empty() { self.passphrase()? } else { self.passphrase().unwrap_or_default() };
        let both = |text: String| Secret::of_long_token(&text).into_iter().chain([Secret { text, is_token: false }]);
        Ok(self.secrets.iter().cloned().chain(configured).flat_map(both).collect())
    }

    /// The tokens that this machine or its cluster key knows for a copy.
    pub(super) async fn known_tokens(&self, storage: &dyn Storage, copy: &str, data_dir: &Path) -> Vec<Secret> {
        let load = || ClusterKey::load(self.key_file.as_ref().unwrap_or(&data_dir.join(CLUSTER_KEY))).ok().flatten();
        let key = self.server.as_ref().filter(|_| self.key_file.is_none()).map(|server| server.cluster_key.clone());
        if let (Some(key), Some(name)) = (key.or_else(|| load().map(Into::into)), CopyName::parse(copy))
            && let Ok(Some(sealed)) = storage.read(&token_name(&name)).await
            && let Ok(token) = key.open(PURPOSE, &sealed)
        {
            return vec![Secret::token(&String::from_utf8_lossy(&token))];
        }
        let current = std::fs::read_to_string(data_dir.join("server/token")).unwrap_or_default();
        let mut tokens = Vec::from_iter(Secret::of_long_token(&current));
        tokens.extend(used_tokens(data_dir).iter().map(|text| Secret::token(text)));
        tokens.dedup();
        tokens
    }

    /// Records the token that is about to seal a copy. Only the cluster key depends on this, so a failure stops nothing.
    pub(super) async fn keep_token(&self, storage: &dyn Storage, copy: &CopyName, token: &str) -> anyhow::Result<()> {
        let mut used = used_tokens(&self.contents.data_dir);
        if used.first().is_none_or(|last| last != token) {
            used.insert(0, token.to_owned());
            used.truncate(MAX_USED_TOKENS);
            let path = self.contents.data_dir.join(USED_TOKENS);
            let write = move || coracle_common::files::write_durably(&path, used.join("\n").as_bytes(), 0o600);
            coracle_tasks::spawn_blocking(write).await??;
        }
        storage.write(&token_name(copy), self.server()?.cluster_key.seal(PURPOSE, token.as_bytes())?).await
    }
}

fn used_tokens(data_dir: &Path) -> Vec<String> {
    std::fs::read_to_string(data_dir.join(USED_TOKENS)).unwrap_or_default().lines().map(str::to_owned).collect()
}

fn token_name(copy: &CopyName) -> String {
    format!("{POINTS}{}/{copy}.token", copy.owner.cluster)
}
