//! The cluster's keys are replaced while it serves: the leader moves the rotation on, every server follows the record, and takes its
//! node along. What the phases are and why each is safe says [`coracle_auth::pki::rotation`].
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | here | [`run`], the leader's loop; [`begin`], what the administrator asks for |
//! | [`follow`] | this server takes over a changed record |
//! | [`followers`] | who has followed, and how that is shown |
//! | `missed` | a server that was off during a whole rotation gets the keys |
//!
//! # Tasks
//!
//! | task | owns | starts | ends |
//! | --- | --- | --- | --- |
//! | follow | what this server makes with the keys | with the listener | with `shutdown` |
//! | run | the phase, while this server leads | with the listener | with `shutdown` |

pub mod follow;
pub mod followers;
pub(crate) mod missed;

use std::time::Duration;

use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::clock;
use coracle_apimachinery::error_chain::explain;
use coracle_apimachinery::status::Status;
use coracle_auth::pki::rotation::{Action, Observed, Rotation, step};
use coracle_auth::pki::{ClusterKeys, PkiError, record};
use coracle_common::status::rotation::{Follower, Kind, Phase, Progress};
use http::StatusCode;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::admin::Admin;

/// How often the leader checks who has followed: often while much happens, seldom while the old authorities live out their time.
const POLL: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(60));
/// The same while the rotation is to end early.
const POLL_EARLY: Duration = Duration::from_secs(5);
/// How long the old authorities stay trusted unless configured otherwise: processes in pods read the CA when they start, and people have
/// copies of kubeconfigs.
const TRUST_OLD_FOR: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// The same when the rotation is to end early: who is away for longer has to join again.
const TRUST_OLD_FOR_EARLY: Duration = Duration::from_secs(60 * 60);

/// What the administrator asks for.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Request {
    /// Seconds that the old authorities stay trusted.
    pub trust_old_for: Option<u64>,
    /// They end as soon as everybody has followed.
    pub now: bool,
}

/// Begins a rotation, or lets the one that is under way end early.
///
/// # Errors
/// 409 when one is under way, or when one is to end early while a server is away; 503 without a leader.
pub async fn begin(admin: &Admin, request: &Request) -> Result<(), Status> {
    let conflict = |why: String| Status::new(StatusCode::CONFLICT, "Conflict", why);
    let keyring = &admin.cluster.keyring;
    let default = if request.now { TRUST_OLD_FOR_EARLY } else { TRUST_OLD_FOR };
    let trust_old_for = request.trust_old_for.map_or(default, Duration::from_secs);
    if request.now
        && let Some(why) = obstacle(&followers::servers(&admin.cluster, &keyring.keys.current(), 0).await)
    {
        return Err(conflict(why));
    }
    let now = clock::timestamp();
    let change = |keys: &mut ClusterKeys| match &mut keys.rotation {
        None => keys.begin_rotation(now, trust_old_for, request.now),
        Some(rotation) if request.now => {
            rotation.early = true;
            let seconds = i64::try_from(trust_old_for.as_secs()).unwrap_or(i64::MAX);
            rotation.trust_old_for = rotation.trust_old_for.min(seconds);
            let end = now.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(Timestamp::MAX);
            rotation.ends = rotation.ends.map(|known| known.min(end));
            keys.old_secrets = None;
            Ok(())
        }
        Some(_) => Err(PkiError::Rotating),
    };
    record::change(&admin.cluster.node, &keyring.cluster_key, change).await.map_err(|error| match error {
        PkiError::Rotating => conflict(
            "the keys are already being replaced: `coracle certificate rotate-ca --status` shows the progress, and \
             --now completes the rotation as soon as all servers and nodes have the new keys"
                .to_owned(),
        ),
        error => Status::unavailable(explain(&error)),
    })?;
    tracing::warn!(
        early = request.now,
        "the CAs, the service-account key and the sealing key of the cluster are being replaced"
    );
    Ok(())
}

/// Why a rotation cannot end early with these servers.
fn obstacle(servers: &[Follower]) -> Option<String> {
    let away = servers.iter().filter(|one| one.progress == Progress::Away);
    let away = away.map(|one| one.name.as_str()).collect::<Vec<_>>().join(", ");
    (!away.is_empty()).then(|| {
        format!(
            "unreachable: {away}. Remove a stolen or lost server first with `coracle member remove NAME`, otherwise \
             it receives the new keys; start any server that you still control"
        )
    })
}

/// Moves a rotation on whenever this server leads, until `shutdown`.
pub async fn run(admin: Admin, shutdown: CancellationToken) {
    let keyring = &admin.cluster.keyring;
    let (mut changes, mut leadership) = (keyring.keys.changes(), admin.cluster.node.leadership());
    let mut backoff = Backoff::new(POLL.0, POLL.1);
    let mut phase = None;
    let work = async {
        loop {
            let keys = changes.borrow_and_update().clone();
            let leads = *leadership.borrow_and_update();
            let rotation = keys.rotation.as_ref().filter(|_| leads);
            if rotation.map(|rotation| rotation.phase) != phase {
                phase = rotation.map(|rotation| rotation.phase);
                backoff.reset();
            }
            let mut wait = None;
            if let Some(rotation) = rotation {
                if let Err(error) = turn(&admin, &keys, rotation).await {
                    tracing::warn!(error = explain(&error), "failed to advance the key rotation; retrying");
                }
                wait = Some(pause(rotation, backoff.delay(), clock::timestamp()));
            }
            let wait = async {
                match wait {
                    Some(wait) => tokio::time::sleep(wait).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = wait => {}
                changed = leadership.changed() => if changed.is_err() { return },
                _ = changes.changed() => {}
            }
        }
    };
    shutdown.run_until_cancelled(work).await;
}

/// The end of the old authorities is not slept through.
fn pause(rotation: &Rotation, pause: Duration, now: Timestamp) -> Duration {
    let end = rotation.ends.filter(|end| *end > now);
    let end = end.map(|end| Duration::try_from(end.duration_since(now)).unwrap_or_default().max(POLL.0));
    let pause = if rotation.early { pause.min(POLL_EARLY) } else { pause };
    end.map_or(pause, |end| pause.min(end))
}

/// Checks who has followed, and takes the next step if it is time.
async fn turn(admin: &Admin, keys: &ClusterKeys, rotation: &Rotation) -> Result<(), PkiError> {
    let (node, cluster_key) = (&admin.cluster.node, &admin.cluster.keyring.cluster_key);
    let all = followers::all(admin, keys).await?;
    let of = |kind| all.iter().filter(|one| one.kind == kind).map(|one| one.progress).collect::<Vec<_>>();
    let (servers, nodes) = (of(Kind::Server), of(Kind::Node));
    let holds_key = rotation.sealing_key.as_deref().is_some_and(|id| cluster_key.has(id));
    let now = clock::timestamp();
    if clock::is_trusted() && rotation.clone().correct_end(now) {
        let correct = |keys: &mut ClusterKeys| {
            if let Some(rotation) = &mut keys.rotation {
                rotation.correct_end(now);
            }
            Ok(())
        };
        return record::change(node, cluster_key, correct).await.map(drop);
    }
    // The end locks out every machine that is away, so a doubtful clock must not bring it about, unless the keys were stolen.
    // The time of other servers has passed no probation.
    let clock::Reading { system, floor, .. } = clock::read();
    let confirmed = if clock::may_be_ahead() { rotation.started } else { system.max(floor) };
    let now = if rotation.early { now } else { now.min(confirmed) };
    let observed = Observed { servers: &servers, nodes: &nodes, holds_key, now };
    let action = step(rotation, &observed);
    // Somebody else may have led meanwhile: a step is taken only from the phase that it was chosen in.
    let from =
        |phase: Phase| move |keys: &ClusterKeys| keys.rotation.as_ref().is_some_and(|known| known.phase == phase);
    match action {
        Action::Wait => return Ok(()),
        Action::MakeSealingKey => {
            let id = cluster_key.add()?;
            let name = |keys: &mut ClusterKeys| {
                if let Some(rotation) = keys.rotation.as_mut().filter(|known| known.phase == Phase::Seal) {
                    rotation.sealing_key = Some(id.clone());
                }
                Ok(())
            };
            record::change(node, cluster_key, name).await?;
        }
        Action::Trust => {
            let is_there = from(Phase::Seal);
            let add = |keys: &mut ClusterKeys| {
                // Another leader has named another key.
                let same = keys.rotation.as_ref().map(|known| &known.sealing_key) == Some(&rotation.sealing_key);
                if is_there(keys) && same { keys.add_authorities(clock::now()) } else { Ok(()) }
            };
            record::change(node, cluster_key, add).await?;
        }
        Action::Issue => {
            let is_there = from(Phase::Trust);
            let swap = |keys: &mut ClusterKeys| {
                if is_there(keys) { keys.use_new_authorities(clock::timestamp()) } else { Ok(()) }
            };
            record::change(node, cluster_key, swap).await?;
        }
        Action::Retire => {
            let is_there = from(Phase::Issue);
            let retire = |keys: &mut ClusterKeys| {
                if is_there(keys) {
                    keys.retire_old_authorities();
                    // Whoever had the old sealing key has the data keys, too.
                    if keys.data.active().is_some() {
                        keys.data.rotate()?;
                    }
                }
                Ok(())
            };
            record::change(node, cluster_key, retire).await?;
            let left: Vec<&Follower> = all.iter().filter(|one| one.progress != Progress::Followed).collect();
            let left: Vec<&str> = left.iter().map(|one| one.name.as_str()).collect();
            tracing::warn!(not_updated = left.join(", "), "the cluster's old keys are no longer valid");
        }
    }
    tracing::info!(?action, "the key rotation advanced");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_early_end_needs_every_server() {
        let server = |name: &str, progress| Follower { kind: Kind::Server, name: name.into(), progress };
        let servers = [server("s1", Progress::Followed), server("s2", Progress::Behind), server("s3", Progress::Away)];
        assert!(obstacle(&servers).unwrap().starts_with("unreachable: s3."));
        assert_eq!(obstacle(&servers[..2]), None, "s2 is still taking the keys over");
    }

    #[test]
    fn the_end_of_the_old_ones_is_not_slept_through() {
        let now = Timestamp::now();
        let rotation = |ends: Option<i64>, early| Rotation {
            phase: Phase::Issue,
            started: now,
            sealing_key: None,
            trust_old_for: 0,
            ends: ends.map(|seconds| now + SignedDuration::from_secs(seconds)),
            early,
        };
        let minute = Duration::from_secs(60);
        assert_eq!(pause(&rotation(None, false), minute, now), minute);
        assert_eq!(pause(&rotation(Some(7), false), minute, now), Duration::from_secs(7));
        assert_eq!(pause(&rotation(Some(-7), false), minute, now), minute, "it waits for somebody");
        assert_eq!(pause(&rotation(Some(3600), true), minute, now), POLL_EARLY);
    }
}
