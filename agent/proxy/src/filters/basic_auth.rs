//! Basic authentication (RFC 7617).

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_routes::filter::BasicAuth;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::Semaphore;

use super::htpasswd;
use crate::headers::remove_with_aliases;
use crate::response::{self, Response};

/// User and password in base64, in bytes.
const MAX_CREDENTIALS: usize = 1024;
/// Requests that wait for a hash; further ones get 503.
const MAX_WAITING: usize = 64;
const MAX_REMEMBERED: usize = 1024;

/// Verifies passwords on one thread apart from the workers, and remembers the right ones. Guessing therefore takes at most one core
/// and does not delay users who are signed in.
pub(crate) struct Passwords {
    key: hmac::Key,
    /// MACs of hash and password.
    accepted: Mutex<BTreeSet<Vec<u8>>>,
    waiting: Semaphore,
    hashing: Arc<Semaphore>,
}

impl Default for Passwords {
    fn default() -> Self {
        Self {
            key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()),
            accepted: Mutex::default(),
            waiting: Semaphore::new(MAX_WAITING),
            hashing: Arc::new(Semaphore::new(1)),
        }
    }
}

impl Passwords {
    /// `None` when too many requests wait.
    async fn verify(&self, password: &[u8], hash: &str) -> Option<bool> {
        let entry = hmac::sign(&self.key, &[&hash.len().to_be_bytes()[..], hash.as_bytes(), password].concat());
        let is_known = || self.accepted.lock().contains(entry.as_ref());
        if is_known() {
            return Some(true);
        }
        let _waiting = self.waiting.try_acquire().ok()?;
        let permit = self.hashing.clone().acquire_owned().await.ok()?;
        if is_known() {
            return Some(true);
        }
        let (password, hash) = (password.to_vec(), hash.to_owned());
        // The permit stays with the work, which goes on if the client leaves.
        let hashing = tokio::task::spawn_blocking(move || (htpasswd::verify(&password, &hash), permit));
        let (is_right, _permit) = hashing.await.ok()?;
        if is_right {
            let mut accepted = self.accepted.lock();
            if accepted.len() >= MAX_REMEMBERED {
                accepted.pop_first();
            }
            accepted.insert(entry.as_ref().to_vec());
        }
        Some(is_right)
    }
}

pub(super) async fn check(auth: &BasicAuth, passwords: &Passwords, headers: &mut HeaderMap) -> Option<Response> {
    let Some((name, password)) = credentials(headers) else { return Some(challenge(auth)) };
    let user = auth.users.iter().find(|(user, _)| user.as_bytes() == name);
    // An unknown user takes as long as a known one.
    let Some((_, hash)) = user.or(auth.users.first()) else { return Some(challenge(auth)) };
    match passwords.verify(&password, hash).await {
        None => return Some(response::status(StatusCode::SERVICE_UNAVAILABLE)),
        Some(true) if user.is_some() => {}
        Some(_) => return Some(challenge(auth)),
    }
    if auth.remove_header {
        headers.remove(AUTHORIZATION);
    }
    if let Some(header) = &auth.user_header {
        remove_with_aliases(headers, header);
        headers.extend(HeaderValue::from_bytes(&name).ok().map(|name| (header.clone(), name)));
    }
    None
}

fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    // The backend might trust the user of a second one.
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    let (scheme, encoded) = value.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") || encoded.len() > MAX_CREDENTIALS {
        return None;
    }
    let decoded = STANDARD.decode(encoded.trim()).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    Some((decoded[..colon].to_vec(), decoded[colon + 1..].to_vec()))
}

fn challenge(auth: &BasicAuth) -> Response {
    let realm = auth.realm.replace('\\', "\\\\").replace('"', "\\\"");
    let value = HeaderValue::try_from(format!("Basic realm=\"{realm}\""));
    let mut response = response::status(StatusCode::UNAUTHORIZED);
    response.headers_mut().insert(WWW_AUTHENTICATE, value.unwrap_or(HeaderValue::from_static("Basic realm=\"\"")));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_full_queue_refuses_new_passwords_but_not_remembered_ones() {
        let (passwords, hash) = (Passwords::default(), bcrypt::hash("secret", 4).unwrap());
        assert_eq!(passwords.verify(b"secret", &hash).await, Some(true));
        assert_eq!(passwords.verify(b"guess", &hash).await, Some(false));
        assert_eq!(passwords.verify(b"secret", &bcrypt::hash("changed", 4).unwrap()).await, Some(false));
        let _all = passwords.waiting.try_acquire_many(MAX_WAITING as u32).unwrap();
        assert_eq!(passwords.verify(b"guess", &hash).await, None);
        assert_eq!(passwords.verify(b"secret", &hash).await, Some(true));
    }
}
