use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_runtime::{PodSandboxMetadata, PodSandboxState, PodSandboxStatus};
use serde_json::{Value, json};

use super::*;

const UID: &str = "u";

fn facts() -> Facts {
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000);
    Facts { now, instant: Instant::now(), host_ips: vec![IpAddr::from([192, 168, 0, 1])] }
}

fn pod(metadata: Value) -> Pod {
    let mut pod = json!({"metadata": {"name": "p", "namespace": "n", "uid": UID, "generation": 1},
        "spec": {"containers": [{"name": "c", "image": "i"}]}, "status": {"phase": "Pending"}});
    for (key, value) in metadata.as_object().unwrap() {
        pod["metadata"][key] = value.clone();
    }
    serde_json::from_value(pod).unwrap()
}

fn state() -> PodState {
    PodState::new(Wanted::new(pod(json!({}))), None)
}

fn sandbox() -> Observed {
    let sandbox = PodSandboxStatus {
        id: "s".to_owned(),
        metadata: PodSandboxMetadata { uid: UID.to_owned(), ..PodSandboxMetadata::default() },
        state: PodSandboxState::Ready,
        created_at: SystemTime::UNIX_EPOCH,
        ips: vec![IpAddr::from([10, 0, 0, 1])],
        resources: Default::default(),
        labels: BTreeMap::new(),
        annotations: BTreeMap::new(),
    };
    Observed::new(vec![sandbox], Vec::new())
}

/// The kinds of actions that take long; reports and copies are left out.
fn work(actions: Vec<Action>) -> Vec<Action> {
    let quiet = |action: &Action| matches!(action, Action::Report(_) | Action::Save | Action::Record { .. });
    actions.into_iter().filter(|action| !quiet(action)).collect()
}

fn reports(actions: &[Action]) -> bool {
    actions.iter().any(|action| matches!(action, Action::Report(_)))
}

fn ended(ended: Ended) -> Event {
    Event::Ended(Outcome::Steps { ended, renew_at: None })
}

fn deleted(grace: u64) -> Event {
    let deletion = json!({"deletionTimestamp": "2027-01-15T08:00:00Z", "deletionGracePeriodSeconds": grace});
    Event::Updated(Wanted::new(pod(deletion)))
}

#[tokio::test]
async fn nothing_is_decided_on_an_old_list() {
    let (mut state, facts) = (state(), facts());
    assert_eq!(state.step(Event::Woken, &facts), [Action::Observe]);
    let first = work(state.step(Event::Observed(Some(Observed::default())), &facts));
    assert_eq!(first, [Action::Run(vec![Step::CreateSandbox { attempt: 0 }])]);
    assert_eq!(work(state.step(Event::Observed(Some(Observed::default())), &facts)), [], "one action at a time");
    assert_eq!(state.step(ended(Ended::Complete), &facts), [Action::Observe]);
    let second = work(state.step(Event::Observed(Some(sandbox())), &facts));
    assert!(matches!(&second[..], [Action::Run(steps)] if matches!(&steps[..], [Step::Start { .. }])), "{second:?}");
}

#[tokio::test]
async fn a_node_that_fails_is_left_alone_for_a_while() {
    let (mut state, mut facts) = (state(), facts());
    state.step(Event::Observed(Some(Observed::default())), &facts);
    state.step(ended(Ended::Failed), &facts);
    assert_eq!(work(state.step(Event::Observed(Some(Observed::default())), &facts)), []);
    let wake = state.wake_at(&facts).unwrap();
    assert!(wake > facts.instant);
    facts.instant = wake;
    assert_eq!(work(state.step(Event::Observed(Some(Observed::default())), &facts)).len(), 1);
}

#[tokio::test]
async fn deletion_interrupts_what_runs_and_less_grace_interrupts_the_stop() {
    let (mut state, facts) = (state(), facts());
    state.step(Event::Observed(Some(Observed::default())), &facts);
    assert_eq!(state.step(deleted(30), &facts).last(), Some(&Action::Observe));
    assert_eq!(work(state.step(Event::Observed(Some(sandbox())), &facts)), [Action::Cancel]);
    state.step(ended(Ended::Cancelled), &facts);
    assert_eq!(work(state.step(Event::Observed(Some(sandbox())), &facts)), [Action::Stop(30)]);
    state.step(deleted(30), &facts);
    assert_eq!(work(state.step(Event::Observed(Some(sandbox())), &facts)), []);
    state.step(deleted(5), &facts);
    assert_eq!(work(state.step(Event::Observed(Some(sandbox())), &facts)), [Action::Cancel]);
    state.step(Event::Ended(Outcome::Stopped(true)), &facts);
    assert_eq!(work(state.step(Event::Observed(Some(sandbox())), &facts)), [Action::Stop(5)]);
}

#[tokio::test]
async fn a_pod_leaves_the_api_after_its_volumes_and_its_last_status() {
    let (mut state, facts) = (state(), facts());
    let nothing = || Event::Observed(Some(Observed::default()));
    state.step(deleted(30), &facts);
    let actions = state.step(nothing(), &facts);
    assert!(actions.contains(&Action::TearDown) && !reports(&actions));
    state.step(Event::Ended(Outcome::TornDown(true)), &facts);
    assert!(reports(&state.step(nothing(), &facts)));
    assert_eq!(work(state.step(nothing(), &facts)), [], "the status is still being written");
    // The API knows better which class the pod has: that must not keep it for ever.
    let mut shown = pod(json!({"resourceVersion": "7"}));
    shown.status = Some(PodStatus { qos_class: Some("Guaranteed".to_owned()), ..(**state.status()).clone() });
    state.step(Event::Reported(Box::new(Ok(Some(shown)))), &facts);
    assert_eq!(work(state.step(nothing(), &facts)), [Action::Delete]);
    state.step(Event::Deleted(Ok(())), &facts);
    assert_eq!(work(state.step(nothing(), &facts)), []);
    state.step(Event::Updated(Wanted { removed: true, ..Wanted::new(pod(json!({}))) }), &facts);
    assert_eq!(work(state.step(nothing(), &facts)), [Action::Finish]);
}

#[tokio::test]
async fn a_deletion_that_the_watch_never_delivers_is_repeated_unless_a_finalizer_holds_the_pod() {
    let nothing = || Event::Observed(Some(Observed::default()));
    for (finalizers, repeated) in [(json!([]), vec![Action::Delete]), (json!(["a.example/b"]), vec![])] {
        let (mut state, mut facts) = (state(), facts());
        let metadata = json!({"deletionTimestamp": "2027-01-15T08:00:00Z", "finalizers": finalizers});
        let deleted = Event::Updated(Wanted::new(pod(metadata)));
        for event in [deleted, Event::Ended(Outcome::TornDown(true))] {
            state.step(event, &facts);
            state.step(nothing(), &facts);
        }
        state.step(Event::Reported(Box::new(Ok(None))), &facts);
        assert_eq!(work(state.step(nothing(), &facts)), [Action::Delete]);
        state.step(Event::Deleted(Ok(())), &facts);
        state.step(Event::VolumesOutdated, &facts);
        assert_eq!(work(state.step(nothing(), &facts)), []);
        facts.instant += CONFIRMATION_TIMEOUT;
        assert_eq!(state.wake_at(&facts), (!repeated.is_empty()).then_some(facts.instant));
        assert_eq!(work(state.step(nothing(), &facts)), repeated);
    }
}

#[tokio::test]
async fn a_pod_that_the_node_ends_fails_with_the_reason_and_gets_no_more_time_than_that() {
    let (mut state, facts) = (state(), facts());
    let failure =
        PodFailure { reason: "Evicted".to_owned(), message: "low".to_owned(), grace: Some(0), is_disruption: true };
    state.step(Event::Failed(failure), &facts);
    assert_eq!(work(state.step(Event::Observed(Some(sandbox())), &facts)), [Action::Stop(1)]);
    state.step(Event::Ended(Outcome::Stopped(true)), &facts);
    state.step(Event::Observed(Some(Observed::default())), &facts);
    let status = state.status();
    assert_eq!((status.phase.as_deref(), status.reason.as_deref()), (Some("Failed"), Some("Evicted")));
}

#[tokio::test]
async fn a_worker_sleeps_while_there_is_nothing_to_do() {
    let (mut state, mut facts) = (state(), facts());
    state.step(Event::Observed(Some(sandbox())), &facts);
    state.step(Event::Reported(Box::new(Err(ApiError::Transport("no connection".into())))), &facts);
    assert!(state.wake_at(&facts).is_some_and(|at| at > facts.instant), "the status is written again");
    state.step(Event::Updated(Wanted { removed: true, ..Wanted::new(pod(json!({}))) }), &facts);
    facts.instant += Duration::from_secs(3600);
    state.step(Event::Observed(Some(sandbox())), &facts);
    assert_eq!(state.wake_at(&facts), None);
}

#[tokio::test]
async fn a_new_pod_is_first_reported_with_its_address_a_failure_or_a_delay() {
    let (mut facts, nothing) = (facts(), || Event::Observed(Some(Observed::default())));
    let [mut quick, mut failed, mut slow] = [state(), state(), state()];
    for state in [&mut quick, &mut failed, &mut slow] {
        assert!(!reports(&state.step(nothing(), &facts)));
    }
    quick.step(ended(Ended::Complete), &facts);
    assert!(reports(&quick.step(Event::Observed(Some(sandbox())), &facts)));
    failed.step(ended(Ended::Failed), &facts);
    assert!(reports(&failed.step(nothing(), &facts)));
    assert_eq!(slow.wake_at(&facts), Some(facts.instant + MERGE_WINDOW));
    facts.instant += MERGE_WINDOW;
    assert!(reports(&slow.step(nothing(), &facts)));
    assert_eq!(slow.wake_at(&facts), None);
}

#[tokio::test]
async fn a_failing_refresh_backs_off_without_delaying_a_restart() {
    let (mut state, mut facts) = (state(), facts());
    let with = |state| {
        let container = plan::tests::container("c", 0, state, 1);
        Event::Observed(Some(Observed::new(sandbox().sandboxes, vec![container])))
    };
    state.step(Event::VolumesOutdated, &facts);
    let mut wake = facts.instant;
    for _ in 0..8 {
        facts.instant = wake;
        assert_eq!(work(state.step(with(ContainerState::Running), &facts)), [Action::RefreshVolumes]);
        state.step(Event::Ended(Outcome::Steps { ended: Ended::Failed, renew_at: Some(facts.now) }), &facts);
        assert_eq!(work(state.step(with(ContainerState::Running), &facts)), []);
        wake = state.wake_at(&facts).unwrap();
    }
    assert!(wake > facts.instant + Duration::from_secs(10));
    let actions = work(state.step(with(ContainerState::Exited), &facts));
    assert!(matches!(&actions[..], [Action::Run(_)]), "{actions:?}");
}

#[tokio::test]
async fn a_rejected_pod_has_only_its_reason_also_for_the_next_agent() {
    let failure =
        PodFailure { reason: "OutOfcpu".to_owned(), message: "m".to_owned(), grace: None, is_disruption: false };
    let mut pod = pod(json!({}));
    for refused in [Some(failure), None] {
        let mut state = PodState::new(Wanted::new(pod.clone()), refused);
        state.step(Event::Observed(Some(Observed::default())), &facts());
        let status = pod.status.insert((**state.status()).clone());
        assert_eq!((status.phase.as_deref(), status.reason.as_deref()), (Some("Failed"), Some("OutOfcpu")));
        assert_eq!((&status.container_statuses, &status.conditions), (&None, &None));
    }
}

#[tokio::test]
async fn a_pod_that_is_deleted_before_its_start_keeps_the_reason_for_not_being_ready() {
    let (mut state, facts) = (state(), facts());
    state.step(deleted(30), &facts);
    state.step(Event::Observed(Some(Observed::default())), &facts);
    let ready = coracle_apimachinery::conditions::find(&state.status().conditions, "Ready").unwrap();
    assert_eq!(
        (state.status().phase.as_deref(), ready.reason.as_deref()),
        (Some("Failed"), Some("ContainersNotReady"))
    );
}

#[tokio::test]
async fn a_shrunk_pod_is_not_removed_before_its_sandboxes_are_known_again() {
    let (mut state, facts) = (state(), facts());
    let mut stopped = sandbox();
    stopped.sandboxes[0].state = PodSandboxState::NotReady;
    let listed = || Event::Observed(Some(stopped.clone()));
    state.step(deleted(30), &facts);
    for event in [Event::Woken, Event::Ended(Outcome::TornDown(true)), Event::Reported(Box::new(Ok(None)))] {
        state.step(event, &facts);
        state.step(listed(), &facts);
    }
    state.shrink(&facts);
    assert!(state.observed().sandboxes.is_empty());
    state.step(Event::Updated(Wanted { removed: true, ..Wanted::new(pod(json!({}))) }), &facts);
    assert_eq!(state.step(Event::Observed(None), &facts), []);
    assert!(state.wake_at(&facts).is_some());
    assert_eq!(work(state.step(listed(), &facts)), [Action::Finish]);
    assert_eq!(state.observed().sandboxes.len(), 1);
}
