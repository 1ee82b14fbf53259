//! The next step for a chart, from its latest Job and the latest revision of its release.

use std::time::Duration;

use crate::attempt::{Attempt, Purpose, State};
use crate::chart::FailurePolicy;
use crate::release::Revision;

/// Seconds before the first retry, which double up to the second number.
const RETRY_DELAY: (i64, i64) = (10, 360);
/// Seconds by which the clocks of servers may differ.
const CLOCK_TOLERANCE: i64 = 60;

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
    let status = revision.map_or("", |revision| &revision.status);
    let author = last.filter(|last| is_from(revision, last));
    let has_failed = status == "failed" && author.is_some_and(|job| matches!(job.state, State::Failed(_)));
    let mut purpose = Purpose {
        sequence: last.map_or(0, |last| last.purpose.sequence.saturating_add(1)),
        retry: 0,
        interruptions: 0,
        follows_failure: has_failed,
        release_digest: goal.release_digest.clone(),
        attempt_digest: goal.attempt_digest.clone(),
    };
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
        if goal.policy == FailurePolicy::Abort && has_failed && !goal.uninstalls {
            return Step::Stop("failurePolicy is abort");
        }
        let Purpose { retry, interruptions, .. } = last.purpose;
        (purpose.retry, purpose.interruptions) = match last.state {
            State::Succeeded => (0, 0),
            State::Interrupted(_) => (retry, interruptions.saturating_add(1)),
            _ => (retry.saturating_add(1), 0),
        };
        if purpose.retry > goal.retries {
            return Step::Stop("backOffLimit is reached");
        }
        let delay = (RETRY_DELAY.0 << retry.max(interruptions).min(10)).min(RETRY_DELAY.1);
        if let Some(left) = delay_left(last.ended, delay.unsigned_abs(), now) {
            return Step::RetryAfter(left);
        }
    }
    let is_interrupted = author.is_some_and(|job| matches!(job.state, State::Interrupted(_)));
    let is_first = revision.is_some_and(|revision| revision.number == 1);
    let reinstalls = has_failed && goal.policy == FailurePolicy::Reinstall;
    // An evicted hook or a timeout during an outage looks like a fault of the chart, so it must fail twice. A changed installation
    // cannot adopt all objects of the failed one.
    let is_confirmed = author.is_some_and(|job| {
        job.purpose.follows_failure || is_first && job.purpose.release_digest != goal.release_digest
    });
    let repair = match revision {
        _ if goal.uninstalls => Repair::Nothing,
        Some(pending) if status.starts_with("pending-") => {
            let is_ours = is_interrupted || author.is_some_and(|job| matches!(job.state, State::Failed(_)));
            match delay_left(pending.created, goal.timeout.as_secs(), now) {
                Some(left) if !is_ours => return Step::Locked(left),
                _ => Repair::Unlock,
            }
        }
        _ if status == "uninstalling" || reinstalls && is_confirmed => Repair::Uninstall,
        // Helm would continue with an upgrade, which skips the hooks of the installation.
        _ if status == "failed" && is_first && (is_interrupted || reinstalls) => Repair::Unlock,
        _ => Repair::Nothing,
    };
    Step::Start(purpose, repair)
}

fn is_from(revision: Option<&Revision>, attempt: &Attempt) -> bool {
    revision.is_some_and(|revision| (attempt.created..=attempt.ended).contains(&revision.created))
}

/// A start in the future comes from a clock that has been corrected since, and delays nothing.
fn delay_left(start: i64, seconds: u64, now: i64) -> Option<Duration> {
    time_left(start.saturating_add_unsigned(seconds), now).filter(|_| start <= now + CLOCK_TOLERANCE)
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
        Purpose { sequence, retry, release_digest: "r".into(), attempt_digest: "a".into(), ..Purpose::default() }
    }

    /// Runs from second 100 to 110.
    fn job(state: State, retry: u64) -> Attempt {
        Attempt { name: "j".into(), uid: "u".into(), purpose: purpose(4, retry), state, created: 100, ended: 110 }
    }

    fn failed(retry: u64) -> Attempt {
        job(State::Failed(String::new()), retry)
    }

    fn revision(status: &str, created: i64) -> Revision {
        Revision { number: 1, status: status.into(), created, ..Revision::default() }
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
    fn only_reinstall_repeats_a_failed_installation_as_an_installation() {
        let step = |policy, status| plan(&goal(policy), Some(&failed(0)), Some(&revision(status, 105)), LATER);
        let retry = |repair| Step::Start(purpose(5, 1), repair);
        let after_failure = |repair| Step::Start(Purpose { follows_failure: true, ..purpose(5, 1) }, repair);
        assert_eq!(step(FailurePolicy::Retry, "failed"), after_failure(Repair::Nothing));
        assert_eq!(step(FailurePolicy::Reinstall, "failed"), after_failure(Repair::Unlock));
        assert_eq!(step(FailurePolicy::Abort, "failed"), Step::Stop("failurePolicy is abort"));
        // A download failed, and the release is untouched.
        assert_eq!(step(FailurePolicy::Reinstall, "deployed"), retry(Repair::Nothing));
        assert_eq!(step(FailurePolicy::Abort, "deployed"), retry(Repair::Nothing));
        assert_eq!(step(FailurePolicy::Retry, "uninstalling"), retry(Repair::Uninstall));
    }

    #[test]
    fn an_interruption_is_retried_under_every_policy_and_limit() {
        let mut last = job(State::Interrupted(String::new()), 9);
        (last.purpose.interruptions, last.purpose.follows_failure) = (1, true);
        for policy in [FailurePolicy::Retry, FailurePolicy::Abort, FailurePolicy::Reinstall] {
            for (number, status, repair) in [
                (1, "failed", Repair::Unlock),
                (1, "pending-install", Repair::Unlock),
                (2, "failed", Repair::Nothing),
                (2, "pending-upgrade", Repair::Unlock),
                (3, "pending-rollback", Repair::Unlock),
            ] {
                let revision = Revision { number, ..revision(status, 105) };
                // The second time is that of a clock that was set back.
                for now in [LATER, 0] {
                    let expected = Step::Start(Purpose { interruptions: 2, ..purpose(5, 9) }, repair);
                    assert_eq!(plan(&goal(policy), Some(&last), Some(&revision), now), expected, "{status}");
                }
            }
        }
    }

    #[test]
    fn an_upgraded_release_is_reinstalled_only_after_two_failures_of_our_jobs() {
        let uninstalls = |last: Option<&Attempt>, created| {
            let revision = Revision { number: 2, ..revision("failed", created) };
            let step = plan(&goal(FailurePolicy::Reinstall), last, Some(&revision), LATER);
            matches!(step, Step::Start(_, Repair::Uninstall))
        };
        let mut second = failed(1);
        second.purpose.follows_failure = true;
        assert!(uninstalls(Some(&second), 105));
        assert!(!uninstalls(Some(&failed(1)), 105), "the first failure");
        assert!(!uninstalls(Some(&second), 50), "the Job failed before it made a revision");
        assert!(!uninstalls(None, 105), "the Job was deleted");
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
