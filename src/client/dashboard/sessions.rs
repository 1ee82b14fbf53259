//! Who may use the dashboard. Sessions live in memory and end with the process; a browser holds only a random identifier.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::json::text_at;
use coracle_apimachinery::status::Status;
use coracle_common::cluster_client::Caller;
use coracle_http::kubeconfig::bearer;
use http::StatusCode;
use parking_lot::Mutex;
use serde::Deserialize;
use sha2::{Digest, Sha256};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::Dashboard;
use crate::shares::{Owner, Owners};

const LINK_LIFETIME: Duration = Duration::from_secs(3600);
const LINKS_MAX: usize = 16;
/// Without a request for so long, a session ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
const SESSIONS_PER_USER: usize = 16;
const SESSIONS_MAX: usize = 1024;
/// After a rejected token. Sign-ins take turns, so this bounds what strangers can send to the API server.
const REJECTION_DELAY: Duration = Duration::from_millis(100);

/// Secrets are compared as hashes, so the time of a comparison reveals nothing about them.
type Hash = [u8; 32];

/// A browser that is signed in.
pub(crate) struct Session {
    id: Hash,
    user: String,
    pub(crate) owner: Arc<Owner>,
    pub(crate) caller: Caller,
    pub(crate) ended: CancellationToken,
}

#[derive(Default)]
pub(crate) struct Sessions {
    codes: Mutex<VecDeque<(Hash, Instant)>>,
    /// With the time of their last request, oldest first.
    open: Mutex<Vec<(Arc<Session>, Instant)>>,
    owners: Owners,
    sign_in_turn: tokio::sync::Mutex<()>,
}

/// What a browser presents to sign in.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Proof {
    Code(String),
    Token(String),
}

/// Starts a session and returns its identifier.
pub(crate) async fn sign_in(dashboard: &Dashboard, proof: Proof) -> Result<String, Status> {
    let sessions = &dashboard.sessions;
    let refuse = |reason, message: &str| Status::new(StatusCode::UNAUTHORIZED, reason, message);
    match (proof, dashboard.certificate.is_some()) {
        (Proof::Code(code), false) if sessions.redeem(&code) => Ok(sessions.start(String::new(), Caller::default())),
        (_, false) => Err(refuse("LinkRequired", "this link was already used or has expired")),
        (Proof::Code(_), true) => Err(refuse("TokenRequired", "sign in with a token")),
        (Proof::Token(token), true) => {
            let rejected = || refuse("TokenRequired", "the cluster does not accept this token");
            let caller = Caller::with_token(bearer(token.trim()).map_err(|_| rejected())?);
            let _turn = sessions.sign_in_turn.lock().await;
            let review = match dashboard.cluster.review_self(&caller).await {
                Err(status) if !matches!(status.code(), 401 | 403) => return Err(status),
                review => review.unwrap_or_default(),
            };
            let user = text_at(&review, "/status/userInfo/username");
            if matches!(user, "" | "system:anonymous") {
                tokio::time::sleep(REJECTION_DELAY).await;
                return Err(rejected());
            }
            Ok(sessions.start(user.to_owned(), caller))
        }
    }
}

impl Sessions {
    /// Ends a session whose token the cluster rejects, and returns the response for its browser.
    pub(crate) fn end_rejected(&self, session: &Session) -> Status {
        self.end(session);
        Status::new(StatusCode::UNAUTHORIZED, "TokenRequired", "the token has expired or was revoked")
    }

    pub(crate) fn new_code(&self) -> String {
        let (code, mut codes) = (random_secret(), self.codes.lock());
        if codes.len() == LINKS_MAX {
            codes.pop_front();
        }
        codes.push_back((hash(&code), Instant::now()));
        code
    }

    fn redeem(&self, code: &str) -> bool {
        let (wanted, mut codes) = (hash(code), self.codes.lock());
        let found = codes.iter().position(|(code, _)| *code == wanted).and_then(|index| codes.remove(index));
        found.is_some_and(|(_, made)| made.elapsed() < LINK_LIFETIME)
    }

    /// Makes room among the user's own sessions, else among those of the owner with the most, so that one cannot displace the others.
    fn start(&self, user: String, caller: Caller) -> String {
        let (id, owner, mut open) = (random_secret(), self.owners.of(&user), self.open.lock());
        let own: Vec<usize> = (0..open.len()).filter(|index| open[*index].0.user == user).collect();
        open.push((
            Arc::new(Session { id: hash(&id), user, owner, caller, ended: CancellationToken::new() }),
            Instant::now(),
        ));
        if own.len() >= SESSIONS_PER_USER {
            open.remove(own[0]).0.ended.cancel();
        } else if open.len() > SESSIONS_MAX {
            let index = oldest_of_largest_owner(&open);
            open.remove(index).0.ended.cancel();
        }
        id
    }

    pub(crate) fn find(&self, id: &str) -> Option<Arc<Session>> {
        let (wanted, mut open) = (hash(id), self.open.lock());
        open.extract_if(.., |(_, used)| used.elapsed() >= IDLE_TIMEOUT).for_each(|(idle, _)| idle.ended.cancel());
        let index = open.iter().position(|(session, _)| session.id == wanted)?;
        let (session, _) = open.remove(index);
        open.push((session.clone(), Instant::now()));
        Some(session)
    }

    /// Also closes its streams and shells.
    pub(crate) fn end(&self, session: &Session) {
        self.open.lock().retain(|(other, _)| other.id != session.id);
        session.ended.cancel();
    }
}

fn oldest_of_largest_owner(open: &[(Arc<Session>, Instant)]) -> usize {
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for (session, _) in open {
        *counts.entry(&session.owner.name).or_default() += 1;
    }
    (0..open.len()).rev().max_by_key(|index| counts[open[*index].0.owner.name.as_str()]).unwrap_or_default()
}

fn random_secret() -> String {
    hex::encode(rand::random::<[u8; 16]>())
}

fn hash(secret: &str) -> Hash {
    Sha256::digest(secret).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_link_works_once_and_for_an_hour() {
        let sessions = Sessions::default();
        let (first, second) = (sessions.new_code(), sessions.new_code());
        assert!(!sessions.redeem("") && sessions.redeem(&first) && !sessions.redeem(&first));
        tokio::time::advance(LINK_LIFETIME).await;
        assert!(!sessions.redeem(&second));
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_session_ends_with_its_streams() {
        let sessions = Sessions::default();
        let [idle, used] = ["a", "b"].map(|user| sessions.start(user.to_owned(), Caller::default()));
        let streams = sessions.find(&idle).unwrap().ended.clone();
        for _ in 0..2 {
            tokio::time::advance(IDLE_TIMEOUT / 2).await;
            assert!(sessions.find(&used).is_some());
        }
        assert!(sessions.find(&idle).is_none() && streams.is_cancelled());
    }

    #[test]
    fn the_service_accounts_of_a_namespace_displace_only_each_other() {
        let sessions = Sessions::default();
        let other = sessions.start("jane".to_owned(), Caller::default());
        let start = |number| sessions.start(format!("system:serviceaccount:team:{number}"), Caller::default());
        let own: Vec<String> = (0..SESSIONS_MAX).map(start).collect();
        assert_eq!([&other, &own[0], &own[1]].map(|id| sessions.find(id).is_some()), [true, false, true]);
    }

    #[test]
    fn many_sign_ins_displace_only_that_users_sessions() {
        let sessions = Sessions::default();
        let other = sessions.start("a".to_owned(), Caller::default());
        let own: Vec<String> =
            (0..2 * SESSIONS_MAX).map(|_| sessions.start("b".to_owned(), Caller::default())).collect();
        assert!(sessions.find(&other).is_some());
        assert_eq!(own.iter().filter(|id| sessions.find(id).is_some()).count(), SESSIONS_PER_USER);
    }
}
