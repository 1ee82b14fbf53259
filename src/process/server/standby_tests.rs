//! A follower with standby caches, over the real API service.

use coracle_controller_runtime::standby::STANDBY_PODS;
use coracle_store::{Op, Txn};
use futures::FutureExt;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_writes_nothing_and_takes_over_without_listing_again() {
    let cluster = Cluster::start().await;
    let terms = || cluster.terms.load(Ordering::SeqCst);
    cluster.leadership.send_replace(false);
    // The standby of this test is prepared after the previous term has ended.
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while terms() < 2 || !cluster.informers.lock().as_ref().is_some_and(|informers| informers.are_synced()) {
        assert!(Instant::now() < deadline, "no standby was prepared");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.post(DEPLOYMENTS, web(2, "a")).await;
    cluster.post(PODS, json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "a"}]}})).await;
    let revision = async || cluster.get(PODS).await["metadata"]["resourceVersion"].clone();
    let before = revision().await;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(cluster.items(SETS).await.len(), 0);
    assert_eq!(revision().await, before, "a follower wrote");

    cluster.leadership.send_replace(true);
    let is_bound = |pod: &Value| pod["spec"]["nodeName"] == "one";
    cluster.eventually(PODS, |pods| count(pods) == 3 && pods["items"].as_array().unwrap().iter().all(is_bound)).await;
    assert_eq!(terms(), 2, "the standby was discarded");
}

#[tokio::test(start_paused = true)]
async fn standby_caches_are_needed_from_the_threshold_on() {
    let backend = memory::backend();
    let create = async |numbers: std::ops::Range<usize>| {
        let put = |n| Op::Put { key: format!("/registry/core/pods/a/{n}").into(), value: "{}".into(), lease: 0 };
        backend.txn(Txn { then: numbers.map(put).collect(), ..Txn::default() }).await.unwrap();
    };
    let mut needed = crate::standby::needed(backend.store().clone()).boxed();
    create(1..STANDBY_PODS).await;
    assert!(tokio::time::timeout(WAIT_TIMEOUT, &mut needed).await.is_err());
    create(0..1).await;
    assert!(tokio::time::timeout(WAIT_TIMEOUT, &mut needed).await.is_ok());
}
