//! Basic authentication (RFC 7617).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_routes::filter::BasicAuth;
use http::header::{AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderValue, StatusCode};
use parking_lot::Mutex;
use ring::hmac;
use tokio::sync::OnceCell;

use super::htpasswd;
use crate::headers::remove_with_aliases;
use crate::queue::Queue;
use crate::response::{self, Response};

/// User and password in base64, in bytes.
const MAX_CREDENTIALS: usize = 1024;
/// More than the hash of any scheme takes, in bytes.
const MAX_HASH: usize = 256;
const MAX_REMEMBERED: usize = 4096;

/// Verifies passwords apart from the workers, and remembers the right ones, so guessing does not delay users who are signed in.
pub(crate) struct Passwords {
    key: hmac::Key,
    accepted: Arc<Accepted>,
    /// Equal requests share one place in a queue, since a page sends many at once.
    pending: Mutex<BTreeMap<Attempt, Weak<Verdict>>>,
    /// A hash cannot be interrupted, so the usual ones do not wait for those that take up to a second.
    usual: Queue,
    slow: Queue,
}

/// Namespace, user, and the MAC of hash and password. Without the user, timing would reveal which names are unknown.
type Attempt = (String, Vec<u8>, Vec<u8>);
type Verdict = OnceCell<Option<bool>>;

/// MACs of hash and password, by namespace.
#[derive(Default)]
struct Accepted(Mutex<BTreeMap<String, BTreeSet<Vec<u8>>>>);

impl Default for Passwords {
    fn default() -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>());
        Self {
            key,
            accepted: Arc::default(),
            pending: Mutex::default(),
            usual: Queue::default(),
            slow: Queue::default(),
        }
    }
}

impl Passwords {
    /// `None` when too many requests of the namespace wait.
    async fn verify(&self, namespace: &str, user: &[u8], password: &[u8], hash: &str) -> Option<bool> {
        if hash.len() > MAX_HASH {
            return Some(false);
        }
        let entry = hmac::sign(&self.key, &[&hash.len().to_be_bytes()[..], hash.as_bytes(), password].concat());
        if self.accepted.contains(namespace, entry.as_ref()) {
            return Some(true);
        }
        let queue = if htpasswd::is_slow(hash) { &self.slow } else { &self.usual };
        let (accepted, owner) = (self.accepted.clone(), namespace.to_owned());
        let (password, hash) = (password.to_vec(), hash.to_owned());
        let job = move || {
            let is_right = accepted.contains(&owner, entry.as_ref()) || htpasswd::verify(&password, &hash);
            if is_right {
                accepted.insert(owner, entry.as_ref());
            }
            is_right
        };
        let verdict = self.verdict((namespace.to_owned(), user.to_vec(), entry.as_ref().to_vec()));
        *verdict.get_or_init(|| queue.run(namespace, job)).await
    }

    fn verdict(&self, attempt: Attempt) -> Arc<Verdict> {
        let mut pending = self.pending.lock();
        pending.get(&attempt).and_then(Weak::upgrade).filter(|verdict| !verdict.initialized()).unwrap_or_else(|| {
            let verdict = Arc::default();
            pending.retain(|_, other| other.strong_count() > 0);
            pending.insert(attempt, Arc::downgrade(&verdict));
            verdict
        })
    }
}

impl Accepted {
    fn contains(&self, namespace: &str, entry: &[u8]) -> bool {
        self.0.lock().get(namespace).is_some_and(|entries| entries.contains(entry))
    }

    /// The namespace with the most entries makes room.
    fn insert(&self, namespace: String, entry: &[u8]) {
        let mut all = self.0.lock();
        if all.values().map(BTreeSet::len).sum::<usize>() >= MAX_REMEMBERED
            && let Some(largest) = all.values_mut().max_by_key(|entries| entries.len())
        {
            largest.pop_first();
            all.retain(|_, entries| !entries.is_empty());
        }
        all.entry(namespace).or_default().insert(entry.to_vec());
    }
}

pub(super) async fn check(
    auth: &BasicAuth,
    passwords: &Passwords,
    namespace: &str,
    headers: &mut HeaderMap,
) -> Option<Response> {
    let Some((name, password)) = credentials(headers) else { return Some(challenge(auth)) };
    let user = auth.users.iter().find(|(user, _)| user.as_bytes() == name);
    // An unknown user takes as long as a known one.
    let Some((_, hash)) = user.or(auth.users.first()) else { return Some(challenge(auth)) };
    match passwords.verify(namespace, &name, &password, hash).await {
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

pub(super) fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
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
    let value = HeaderValue::from_bytes(format!("Basic realm=\"{realm}\"").as_bytes());
    let mut response = response::status(StatusCode::UNAUTHORIZED);
    response.headers_mut().insert(WWW_AUTHENTICATE, value.unwrap_or(HeaderValue::from_static("Basic realm=\"\"")));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn equal_requests_share_one_place_in_the_queue() {
        let shared = Arc::new((Passwords::default(), bcrypt::hash("secret", 8).unwrap()));
        let mut requests = tokio::task::JoinSet::new();
        for shared in vec![shared; 4 * crate::queue::MAX_JOBS] {
            requests.spawn(async move { shared.0.verify("shop", b"ann", b"secret", &shared.1).await });
        }
        assert!(requests.join_all().await.iter().all(|verdict| *verdict == Some(true)));
    }

    #[tokio::test]
    async fn a_full_queue_refuses_new_passwords_but_not_remembered_ones() {
        let (passwords, hash) = (Passwords::default(), bcrypt::hash("secret", 4).unwrap());
        assert_eq!(passwords.verify("shop", b"ann", b"secret", &hash).await, Some(true));
        assert_eq!(passwords.verify("shop", b"ann", b"guess", &hash).await, Some(false));
        assert_eq!(
            passwords.verify("shop", b"ann", b"secret", &bcrypt::hash("changed", 4).unwrap()).await,
            Some(false)
        );
        let _all: Vec<_> = (0..crate::queue::MAX_JOBS).map(|_| passwords.usual.join("shop").unwrap()).collect();
        assert_eq!(passwords.verify("team", b"ann", b"guess", &hash).await, Some(false));
        assert_eq!(passwords.verify("shop", b"ann", b"guess", "$2y$12$slow").await, Some(false));
        (0..2 * MAX_REMEMBERED).for_each(|number| passwords.accepted.insert("team".into(), &(!number).to_be_bytes()));
        assert_eq!(passwords.verify("shop", b"ann", b"guess", &hash).await, None);
        assert_eq!(passwords.verify("shop", b"ann", b"secret", &hash).await, Some(true));
    }
}
