//! The next step for a chart, from its latest Job and the latest revision of its release.

use std::time::Duration;

use crate::attempt::{Attempt, Purpose, State};
use crate::chart::FailurePolicy;
use crate::release::Revision;

/// Seconds before the first retry, which double up to the second number.
const RETRY_DELAY: (i64, i64) = (10, 360);

/// What the chart requests.
#[derive(Clone, Debug)]
pub struct Goal {
    pub uninstalls: bool,
    pub release_digest: String,
    pub attempt_digest: String,
    pub policy: FailurePolicy,
    pub retries: u64,
    pub timeout: Duration,
}

/// What must precede an installation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    Nothing,
    /// Delete the record of an interrupted revision, which helm takes for a lock. The next revision adopts its objects.
    Unlock,
    Uninstall,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Done,
    /// For the latest Job to end.
    Wait,
    Start(Purpose, Repair),
    RetryAfter(Duration),
    /// A helm that is not ours may still be running.
    Locked(Duration),
    /// Until the chart changes; with the setting that says so.
    Stop(&'static str),
}

pub fn plan(goal: &Goal, last: Option<&Attempt>, revision: Option<&Revision>, now: i64) -> Step {
    let mut purpose = Purpose {
        sequence: last.map_or(0, |last| last.purpose.sequence.saturating_add(1)),
        retry: 0,
        release_digest: goal.release_digest.clone(),
        attempt_digest: goal.attempt_digest.clone(),
    };
    let status = revision.map_or("", |revision| &revision.status);
    // Interrupting helm would leave the release half changed.
    if last.is_some_and(|last| last.state == State::Running) {
        return Step::Wait;
    }
    let has_succeeded =
        |last: &Attempt| last.state == State::Succeeded && last.purpose.release_digest == goal.release_digest;
    let is_absent = ["", "uninstalled"].contains(&status);
    let is_done = if goal.uninstalls {
        is_absent || last.is_some_and(has_succeeded)
    } else {
        !is_absent && last.is_some_and(has_succeeded)
    };
    if is_done {
        return Step::Done;
    }
    if let Some(last) = last.filter(|last| last.purpose.attempt_digest == goal.attempt_digest) {
        if last.is_active() {
            return Step::Wait;
        }
        if goal.policy == FailurePolicy::Abort && status == "failed" && !goal.uninstalls && is_from(revision, last) {
            return Step::Stop("failurePolicy is abort");
        }
        if last.state != State::Succeeded {
            purpose.retry = last.purpose.retry.saturating_add(1);
        }
        if purpose.retry > goal.retries {
            return Step::Stop("backOffLimit is reached");
        }
        let delay = (RETRY_DELAY.0 << last.purpose.retry.min(10)).min(RETRY_DELAY.1);
        if let Some(left) = time_left(last.ended + delay, now) {
            return Step::RetryAfter(left);
        }
    }
    let repair = match revision {
        _ if goal.uninstalls => Repair::Nothing,
        Some(pending) if status.starts_with("pending-") => {
            let is_ours = last.is_some_and(|last| matches!(last.state, State::Failed(_)) && is_from(revision, last));
            let expiry = pending.created.saturating_add_unsigned(goal.timeout.as_secs());
            match time_left(expiry, now) {
                Some(left) if !is_ours => return Step::Locked(left),
                _ => Repair::Unlock,
            }
        }
        _ if status == "uninstalling" || status == "failed" && goal.policy == FailurePolicy::Reinstall => {
            Repair::Uninstall
        }
        _ => Repair::Nothing,
    };
    Step::Start(purpose, repair)
}

fn is_from(revision: Option<&Revision>, attempt: &Attempt) -> bool {
    revision.is_some_and(|revision| (attempt.created..=attempt.ended).contains(&revision.created))
}

pub fn time_left(until: i64, now: i64) -> Option<Duration> {
    (until > now).then(|| Duration::from_secs(until.abs_diff(now)))
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATER: i64 = 10_000;

    fn goal(policy: FailurePolicy) -> Goal {
        let (release_digest, attempt_digest) = ("r".to_owned(), "a".to_owned());
        Goal {
            uninstalls: false,
            release_digest,
            attempt_digest,
            policy,
            retries: 9,
            timeout: Duration::from_secs(300),
        }
    }

    fn purpose(sequence: u64, retry: u64) -> Purpose {
        Purpose { sequence, retry, release_digest: "r".into(), attempt_digest: "a".into() }
    }

    /// Runs from second 100 to 110.
    fn job(state: State, retry: u64) -> Attempt {
        Attempt { name: "j".into(), uid: "u".into(), purpose: purpose(4, retry), state, created: 100, ended: 110 }
    }

    fn failed(retry: u64) -> Attempt {
        job(State::Failed(String::new()), retry)
    }

    fn revision(status: &str, created: i64) -> Revision {
        Revision { status: status.into(), created, ..Revision::default() }
    }

    #[test]
    fn a_change_waits_for_a_running_helm_and_replaces_any_other_job() {
        let (goal, deployed) = (goal(FailurePolicy::Retry), revision("deployed", 105));
        assert_eq!(plan(&goal, None, None, 0), Step::Start(purpose(0, 0), Repair::Nothing));
        let start = Step::Start(purpose(5, 0), Repair::Nothing);
        for (mut last, unchanged, new_credentials, new_values) in [
            (job(State::Running, 0), Step::Wait, Step::Wait, Step::Wait),
            (job(State::Pending(None), 0), Step::Wait, start.clone(), start.clone()),
            (job(State::Succeeded, 0), Step::Done, Step::Done, start.clone()),
            (failed(9), Step::Stop("backOffLimit is reached"), start.clone(), start.clone()),
        ] {
            assert_eq!(plan(&goal, Some(&last), Some(&deployed), 111), unchanged);
            last.purpose.attempt_digest = "old".into();
            assert_eq!(plan(&goal, Some(&last), Some(&deployed), 111), new_credentials);
            last.purpose.release_digest = "old".into();
            assert_eq!(plan(&goal, Some(&last), Some(&deployed), 111), new_values);
        }
    }

    #[test]
    fn retries_slow_down() {
        for (retry, seconds) in [(0, 10), (2, 40), (8, 360)] {
            let step = plan(&goal(FailurePolicy::Retry), Some(&failed(retry)), None, 110);
            assert_eq!(step, Step::RetryAfter(Duration::from_secs(seconds)));
        }
    }

    #[test]
    fn only_reinstall_removes_a_failed_release() {
        let step = |policy, status| plan(&goal(policy), Some(&failed(0)), Some(&revision(status, 105)), LATER);
        let retry = |repair| Step::Start(purpose(5, 1), repair);
        assert_eq!(step(FailurePolicy::Retry, "failed"), retry(Repair::Nothing));
        assert_eq!(step(FailurePolicy::Reinstall, "failed"), retry(Repair::Uninstall));
        assert_eq!(step(FailurePolicy::Abort, "failed"), Step::Stop("failurePolicy is abort"));
        // A download failed, and the release is untouched.
        assert_eq!(step(FailurePolicy::Reinstall, "deployed"), retry(Repair::Nothing));
        assert_eq!(step(FailurePolicy::Abort, "deployed"), retry(Repair::Nothing));
        assert_eq!(step(FailurePolicy::Retry, "uninstalling"), retry(Repair::Uninstall));
    }

    #[test]
    fn a_pending_revision_is_unlocked_if_it_is_ours_or_has_expired() {
        let step = |created, now| {
            plan(&goal(FailurePolicy::Retry), Some(&failed(0)), Some(&revision("pending-upgrade", created)), now)
        };
        let unlock = Step::Start(purpose(5, 1), Repair::Unlock);
        assert_eq!((step(105, 120), step(115, 415)), (unlock.clone(), unlock));
        assert_eq!(step(115, 120), Step::Locked(Duration::from_secs(295)));
    }

    #[test]
    fn a_release_that_was_removed_is_installed_again() {
        let step = plan(&goal(FailurePolicy::Retry), Some(&job(State::Succeeded, 9)), None, LATER);
        assert_eq!(step, Step::Start(purpose(5, 0), Repair::Nothing));
    }

    #[test]
    fn uninstalling_needs_a_job_only_while_there_is_a_release() {
        let goal = Goal { uninstalls: true, ..goal(FailurePolicy::Reinstall) };
        assert_eq!(plan(&goal, Some(&job(State::Pending(Some("no image".into())), 0)), None, 0), Step::Done);
        assert_eq!(plan(&goal, Some(&job(State::Running, 0)), None, 0), Step::Wait);
        let pending = revision("pending-install", 0);
        assert_eq!(plan(&goal, None, Some(&pending), 0), Step::Start(purpose(0, 0), Repair::Nothing));
    }
}
