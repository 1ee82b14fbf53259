//! Which pods may use an image that was pulled with credentials (KEP-2535, policy `NeverVerifyPreloadedImages`).
//!
//! A pod that shows the credentials that once pulled an image gets it without asking the registry again; any other pod has
//! to pull it itself. Images that no pod pulled are for all.

use coracle_image_format::archive::digest_of;
use serde::{Deserialize, Serialize};

use crate::registry::Credentials;

/// Credentials remembered for one image; further ones have to prove themselves each time.
const MAX_SECRETS: usize = 100;

/// The Secret that credentials come from.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SecretRef {
    pub namespace: String,
    pub name: String,
    pub uid: String,
}

/// Credentials of a pod for one image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PullCredentials {
    pub credentials: Credentials,
    pub secret: SecretRef,
}

impl PullCredentials {
    fn hash(&self) -> String {
        let Credentials { username, secret } = &self.credentials;
        digest_of(format!("{}:{username}:{secret}", username.len()).as_bytes())
    }
}

/// Who has pulled an image under one name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Access {
    /// It needed no credentials, or the node's own.
    pub everyone: bool,
    /// Secrets with the digest of the credentials in them.
    secrets: Vec<(SecretRef, String)>,
}

impl Access {
    /// For Secrets whose content is unknown. A copy under another name needs a pull of its own.
    pub(crate) fn of_secrets(secrets: &[SecretRef]) -> Self {
        Self {
            everyone: false,
            secrets: secrets.iter().take(MAX_SECRETS).map(|it| (it.clone(), String::new())).collect(),
        }
    }

    /// After a successful pull with these credentials, or without any of a pod.
    pub fn record(&mut self, used: Option<&PullCredentials>) {
        let Some(used) = used else {
            *self = Self { everyone: true, secrets: Vec::new() };
            return;
        };
        if self.everyone {
            return;
        }
        self.secrets.retain(|(secret, _)| *secret != used.secret);
        if self.secrets.len() < MAX_SECRETS {
            self.secrets.push((used.secret.clone(), used.hash()));
        }
    }

    /// Whether one of these credentials has pulled the image: the same content, or the same Secret with new content.
    pub fn allows(&self, credentials: &[PullCredentials]) -> bool {
        self.everyone
            || credentials.iter().any(|shown| {
                let hash = shown.hash();
                self.secrets.iter().any(|(secret, known)| *secret == shown.secret || *known == hash)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn credentials(name: &str, password: &str) -> PullCredentials {
        let secret = SecretRef { name: name.to_owned(), ..SecretRef::default() };
        PullCredentials { credentials: Credentials { username: "u".to_owned(), secret: password.to_owned() }, secret }
    }

    #[test]
    fn only_who_could_pull_an_image_gets_it() {
        let mut access = Access::default();
        assert!(!access.allows(&[]));
        access.record(Some(&credentials("a", "1")));
        assert!(access.allows(&[credentials("x", "x"), credentials("a", "1")]));
        assert!(access.allows(&[credentials("copy", "1")]) && access.allows(&[credentials("a", "rotated")]));
        assert!(!access.allows(&[]) && !access.allows(&[credentials("b", "2")]));
        assert!(!serde_json::to_string(&access).unwrap().contains("\"1\""));
        access.record(None);
        assert!(access.allows(&[]));
        access.record(Some(&credentials("b", "2")));
        assert_eq!(access, Access { everyone: true, secrets: Vec::new() });
    }

    #[test]
    fn the_record_stays_small() {
        let mut access = Access::default();
        for index in 0..200 {
            access.record(Some(&credentials(&index.to_string(), &index.to_string())));
        }
        assert_eq!(access.secrets.len(), MAX_SECRETS);
    }
}
