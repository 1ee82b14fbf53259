//! The cluster's authorities, its service-account key and its sealing key are replaced while everything runs. The record of the keys
//! says how far that is; the leader moves it on, one step at a time, each a transaction on that record. What a step adds is trusted
//! before it is used, and what it takes away is used by nobody any more, so that a cluster which stops between two steps works.
//!
//! | phase | the record is sealed with | certificates and tokens are by | trusted | goes on when |
//! | --- | --- | --- | --- | --- |
//! | [`Phase::Seal`] | the old key | the old ones | the old ones | every server that is there holds the new sealing key |
//! | [`Phase::Trust`] | the new key | the old ones | both | every server that is there trusts both |
//! | [`Phase::Issue`] | the new key | the new ones | both | the time is over, or (`early`) everybody has followed |
//! | none | the new key | the new ones | the new ones | |

use super::PkiError;
use super::cluster_keys::{Authorities, ClusterKeys, backup_secret};
use crate::jwt::SigningKey;
use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::clock;
use coracle_common::join::CaHash;
use coracle_common::join::rejoin::MAX_SUCCESSION;
use coracle_common::status::rotation::{Phase, Progress};
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use std::time::{Duration, SystemTime};

/// Hashes of former server CAs that are remembered, to distinguish an old token from another cluster's.
const FORMER: usize = 16;

/// So long after their time the old authorities wait for a server or node that is there and has not followed yet.
const GRACE: SignedDuration = SignedDuration::from_mins(10);

/// A rotation that is under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Rotation {
    /// How far it is.
    pub phase: Phase,
    /// When it began.
    pub started: Timestamp,
    /// Id of the sealing key that the others wait for; none until the leader has made it.
    pub sealing_key: Option<String>,
    /// How long the old ones stay trusted after the new ones have begun to sign (seconds).
    pub trust_old_for: i64,
    /// When trust in the old ones ends; known from [`Phase::Issue`] on.
    pub ends: Option<Timestamp>,
    /// It ends earlier, once everybody has followed.
    pub early: bool,
}

impl Rotation {
    /// Moves an end that was set by a clock that was ahead; returns whether it did.
    pub fn correct_end(&mut self, now: Timestamp) -> bool {
        let latest = now.checked_add(SignedDuration::from_secs(self.trust_old_for)).unwrap_or(Timestamp::MAX);
        let is_late = self.ends.is_some_and(|end| clock::unless_future(end, latest).is_none());
        if is_late {
            (self.started, self.ends) = (self.started.min(now), Some(latest));
        }
        is_late
    }
}

/// What the leader sees.
#[derive(Clone, Debug)]
pub struct Observed<'a> {
    /// All servers, the leader included.
    pub servers: &'a [Progress],
    /// All nodes.
    pub nodes: &'a [Progress],
    /// Whether the leader itself holds the new sealing key.
    pub holds_key: bool,
    /// The clock.
    pub now: Timestamp,
}

/// What the leader has to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Nothing yet.
    Wait,
    /// Make a sealing key and name it in the record.
    MakeSealingKey,
    /// Make the new authorities.
    Trust,
    /// Let the new authorities sign.
    Issue,
    /// End the trust in the old ones.
    Retire,
}

/// The next step of a rotation.
///
/// A server that is away does not hold up the first steps: it follows when it comes back, as long as the old authorities are
/// trusted. Without a majority of servers that have followed nothing moves, so that no set of servers which can elect a leader lacks
/// the new keys. Nodes that are away are waited for only by a rotation that is to end early, and until its time is over.
pub fn step(rotation: &Rotation, observed: &Observed<'_>) -> Action {
    let followed = observed.servers.iter().filter(|server| **server == Progress::Followed).count();
    let majority = followed * 2 > observed.servers.len();
    let present = majority && !observed.servers.contains(&Progress::Behind);
    let mut everybody = observed.servers.iter().chain(observed.nodes);
    let nobody_is_left = present && !observed.nodes.contains(&Progress::Behind);
    let over = |time: SignedDuration| rotation.ends.is_some_and(|end| observed.now.duration_since(end) >= time);
    match rotation.phase {
        Phase::Seal if !observed.holds_key => Action::MakeSealingKey,
        Phase::Seal if present => Action::Trust,
        Phase::Trust if present => Action::Issue,
        Phase::Issue if nobody_is_left && over(SignedDuration::ZERO) => Action::Retire,
        Phase::Issue if majority && over(GRACE) => Action::Retire,
        Phase::Issue if rotation.early && everybody.all(|one| *one == Progress::Followed) => Action::Retire,
        _ => Action::Wait,
    }
}

impl ClusterKeys {
    /// Begins a rotation. One that is to end early was begun because somebody has the old keys: the secrets of the join tokens, which
    /// would let him in again, end at once.
    pub fn begin_rotation(&mut self, now: Timestamp, trust_old_for: Duration, early: bool) -> Result<(), PkiError> {
        if early {
            self.renew_secrets()?;
        }
        let trust_old_for = i64::try_from(trust_old_for.as_secs()).unwrap_or(i64::MAX);
        self.rotation =
            Some(Rotation { phase: Phase::Seal, started: now, sealing_key: None, trust_old_for, ends: None, early });
        Ok(())
    }

    /// [`Action::Trust`]: makes the new authorities and the new service-account key.
    pub fn add_authorities(&mut self, now: SystemTime) -> Result<(), PkiError> {
        let mut new = Authorities::generate(now)?;
        if new.server_ca.common_name() == self.server_ca.common_name() {
            // The names carry the second.
            new = Authorities::generate(now + Duration::from_secs(1))?;
        }
        self.other = Some(new);
        self.service_account.push(SigningKey::generate().map_err(|_| PkiError::BadKey)?);
        self.set_phase(Phase::Trust);
        Ok(())
    }

    /// [`Action::Issue`]: the new ones sign from now on.
    pub fn use_new_authorities(&mut self, now: Timestamp) -> Result<(), PkiError> {
        let Some(other) = &mut self.other else { return Err(PkiError::BadAuthority) };
        self.former_cas.push(CaHash::of_pem(self.server_ca.certificate_pem()));
        let surplus = self.former_cas.len().saturating_sub(FORMER);
        self.former_cas.drain(..surplus);
        self.former_backup_secrets.push(backup_secret(&self.server_ca));
        self.former_backup_secrets.drain(..self.former_backup_secrets.len().saturating_sub(FORMER));
        self.succession.push(STANDARD.encode(self.server_ca.vouch_for(&other.server_ca)?));
        self.succession.drain(..self.succession.len().saturating_sub(MAX_SUCCESSION));
        std::mem::swap(&mut self.server_ca, &mut other.server_ca);
        std::mem::swap(&mut self.client_ca, &mut other.client_ca);
        std::mem::swap(&mut self.request_header_ca, &mut other.request_header_ca);
        self.service_account.rotate_right(1);
        self.generation += 1;
        let Some(rotation) = &mut self.rotation else { return Err(PkiError::BadAuthority) };
        let end = SignedDuration::from_secs(rotation.trust_old_for);
        rotation.ends = Some(now.checked_add(end).unwrap_or(Timestamp::MAX));
        if !rotation.early {
            // Machines that are being set up with the old tokens still come in.
            self.old_secrets = Some((self.server_secret.clone(), self.agent_secret.clone()));
            self.renew_secrets()?;
        }
        self.set_phase(Phase::Issue);
        self.vouch()
    }

    /// [`Action::Retire`]: what was replaced is worth nothing from now on.
    pub fn retire_old_authorities(&mut self) {
        // Whoever stole the old keys could issue tokens until now, so an early rotation keeps none.
        let is_early = self.rotation.as_ref().is_some_and(|rotation| rotation.early);
        self.user_tokens.retire(if is_early { u64::MAX } else { self.generation });
        if is_early {
            // A machine that has not followed may be the stolen one.
            self.succession.clear();
        }
        self.other = None;
        self.vouched = None;
        self.old_secrets = None;
        self.service_account.truncate(1);
        self.rotation = None;
    }

    fn set_phase(&mut self, phase: Phase) {
        if let Some(rotation) = &mut self.rotation {
            rotation.phase = phase;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Progress::{Away, Behind, Followed};
    use super::*;

    const NOW: Timestamp = Timestamp::constant(1_800_000_000, 0);

    fn rotation(phase: Phase, early: bool) -> Rotation {
        let ends = (phase == Phase::Issue).then_some(NOW);
        Rotation { phase, started: NOW, sealing_key: None, trust_old_for: 0, ends, early }
    }

    fn next(phase: Phase, early: bool, servers: &[Progress], nodes: &[Progress], seconds: i64) -> Action {
        let now = NOW + SignedDuration::from_secs(seconds);
        step(&rotation(phase, early), &Observed { servers, nodes, holds_key: true, now })
    }

    #[test]
    fn a_leader_without_the_new_sealing_key_makes_another() {
        let observed = Observed { servers: &[Behind, Followed], nodes: &[], holds_key: false, now: NOW };
        assert_eq!(step(&rotation(Phase::Seal, false), &observed), Action::MakeSealingKey);
    }

    #[test]
    fn new_keys_are_used_only_when_every_server_that_is_there_and_a_majority_know_them() {
        for (phase, action) in [(Phase::Seal, Action::Trust), (Phase::Trust, Action::Issue)] {
            let next = |servers: &[Progress]| next(phase, false, servers, &[Away, Behind], 0);
            assert_eq!(next(&[Followed]), action);
            assert_eq!(next(&[Followed, Followed, Away]), action, "who is away follows later");
            assert_eq!(next(&[Followed, Followed, Behind]), Action::Wait);
            assert_eq!(next(&[Followed, Away]), Action::Wait);
            assert_eq!(next(&[Followed, Away, Away]), Action::Wait);
        }
    }

    #[test]
    fn the_old_ones_end_with_their_time_or_when_everybody_has_followed() {
        let three = [Followed, Followed, Followed];
        assert_eq!(
            next(Phase::Issue, false, &three, &[Followed], -1),
            Action::Wait,
            "there may be copies of kubeconfigs"
        );
        assert_eq!(next(Phase::Issue, false, &three, &[Followed, Away], 0), Action::Retire);
        assert_eq!(next(Phase::Issue, false, &three, &[Behind], 0), Action::Wait, "it is about to follow");
        assert_eq!(next(Phase::Issue, false, &three, &[Behind], GRACE.as_secs()), Action::Retire);
        let few = [Followed, Away, Away];
        assert_eq!(next(Phase::Issue, false, &few, &[], GRACE.as_secs()), Action::Wait, "no majority is left out");
        assert_eq!(next(Phase::Issue, true, &three, &[Followed], -1), Action::Retire);
        for (servers, nodes) in
            [(&three[..], &[Away][..]), (&three, &[Followed, Behind]), (&[Followed, Followed, Away], &[])]
        {
            assert_eq!(next(Phase::Issue, true, servers, nodes, -1), Action::Wait, "{servers:?} {nodes:?}");
        }
    }

    #[test]
    fn the_secret_of_earlier_backups_outlasts_an_early_rotation() {
        let mut keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        let before = keys.backup_secret();
        keys.begin_rotation(NOW, Duration::ZERO, true).unwrap();
        keys.add_authorities(SystemTime::now()).unwrap();
        keys.use_new_authorities(NOW).unwrap();
        keys.retire_old_authorities();
        assert_ne!(keys.backup_secret(), before);
        assert_eq!(keys.copy().unwrap().backup_secrets(), [keys.backup_secret(), before]);
    }

    /// Every pair of neighbouring states must understand each other: servers are at either while a step spreads.
    #[test]
    fn at_each_step_servers_of_before_and_after_trust_each_other() {
        use crate::pki::{LeafRequest, Usage};
        use crate::x509::ClientCertificates;
        let now = SystemTime::now();
        let mut keys = ClusterKeys::generate(now).unwrap();
        let mut states = vec![keys.copy().unwrap()];
        keys.begin_rotation(NOW, Duration::from_secs(60), false).unwrap();
        states.push(keys.copy().unwrap());
        keys.add_authorities(now).unwrap();
        states.push(keys.copy().unwrap());
        keys.use_new_authorities(NOW).unwrap();
        states.push(keys.copy().unwrap());
        keys.retire_old_authorities();
        states.push(keys.copy().unwrap());
        let knows = |verifier: &ClusterKeys, issuer: &ClusterKeys| {
            let request = LeafRequest { common_name: "x", organization: None, names: &[], usage: Usage::Client };
            let leaf = issuer.client_ca.issue(&request, now).unwrap();
            let chain = [vec![leaf.certificate.clone()], issuer.client_intermediates()].concat();
            ClientCertificates::new(verifier).unwrap().verify(&chain, now).is_ok()
        };
        for pair in states.windows(2) {
            assert!(knows(&pair[0], &pair[1]) && knows(&pair[1], &pair[0]));
            let token = pair[0].service_account[0].sign(&serde_json::json!({})).unwrap();
            assert!(crate::jwt::verify::<serde_json::Value>(&token, &pair[1].service_account).is_ok());
            let token = pair[1].service_account[0].sign(&serde_json::json!({})).unwrap();
            assert!(crate::jwt::verify::<serde_json::Value>(&token, &pair[0].service_account).is_ok());
        }
        let [first, .., issuing, last] = &states[..] else { panic!() };
        assert!(knows(first, issuing), "who was away all the time is reached by its old CA's word for the new one");
        assert!(knows(issuing, first) && !knows(last, first) && !knows(first, last));
        assert_eq!((last.generation, last.former_cas.len(), last.service_account.len()), (1, 1, 1));
        assert_ne!(last.server_secret, first.server_secret);
    }

    #[test]
    fn a_rotation_because_of_a_theft_ends_the_join_tokens_first() {
        let mut keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        let before = keys.server_secret.clone();
        keys.begin_rotation(NOW, Duration::from_secs(60), true).unwrap();
        assert_ne!(keys.server_secret, before);
        let new = keys.server_secret.clone();
        keys.add_authorities(SystemTime::now()).unwrap();
        keys.use_new_authorities(NOW).unwrap();
        assert_eq!((keys.server_secret, keys.old_secrets), (new, None));
    }

    #[test]
    fn an_end_that_was_set_by_a_clock_that_was_ahead_is_moved_once() {
        let (now, day) = (Timestamp::now(), SignedDuration::from_hours(24));
        let (started, ends) = (now + day * 400, Some(now + day * 401));
        let mut rotation =
            Rotation { phase: Phase::Issue, started, sealing_key: None, trust_old_for: 86_400, ends, early: false };
        assert!(rotation.correct_end(now) && !rotation.correct_end(now + day / 2));
        assert_eq!(rotation.ends, Some(now + day));
    }
}
