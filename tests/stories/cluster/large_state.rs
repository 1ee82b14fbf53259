//! A server starts, and another one catches up, in much less memory than the size of their objects.

use http::Method;
use serde_json::json;

use super::hosts::{Cluster, Role};
use crate::assert_eventually;
use crate::memory_cap::MemoryCap;
use crate::peak_memory::PeakMemory;

const FIRST: usize = 0;
const OBJECTS: usize = 300;
const OBJECT_BYTES: usize = 1_000_000;
const MEMORY_MAX_MIB: usize = 160;
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

/// Starts a server, and returns its peak in MiB once it serves the last object.
fn peak_of_start(cluster: &mut Cluster, server: usize) -> usize {
    cluster.start(server);
    cluster.wait_ready(server);
    let memory = PeakMemory::watch(&cluster.hosts[server].data_dir());
    assert_eventually!(120, "the last object is served", {
        match cluster.get(server, &format!("{CONFIG_MAPS}/large{OBJECTS}")) {
            Ok((200, _)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    memory.mebibytes()
}

/// Kills the first server, whose next start then rebuilds its state from the snapshot and the log.
fn lose_state(cluster: &mut Cluster) {
    cluster.hosts[FIRST].kill9();
    std::fs::remove_file(cluster.hosts[FIRST].data_dir().join("server/db/view.json")).unwrap();
}

#[test]
#[ignore = "takes minutes"]
fn a_server_starts_and_catches_up_in_less_memory_than_its_objects() {
    // While a server writes a snapshot, deleted objects may take an eighth of its memory. Without a cap, the peak of the server
    // that joins would depend on this machine's size and on how long the snapshot takes.
    let cap = match MemoryCap::new(256) {
        Ok(cap) => cap,
        Err(error) => return coracle_golden::skip(&format!("no memory cgroup can be created: {error}")),
    };
    let mut cluster = Cluster::of(1, 0, &["--disable-agent"]);
    // The store cannot compress it much.
    let text: String = (0..OBJECT_BYTES).map(|_| rand::random_range('a'..='z')).collect();
    for n in 1..=OBJECTS {
        let object = json!({"metadata": {"name": format!("large{n}")}, "data": {"text": text}});
        assert_eq!(cluster.call(FIRST, Method::POST, CONFIG_MAPS, Some(&object)).unwrap().0, 201);
    }
    let mut peaks = Vec::new();
    cluster.hosts[FIRST].kill9();
    peaks.push(("kill", peak_of_start(&mut cluster, FIRST)));
    cluster.hosts[FIRST].stop();
    peaks.push(("stop", peak_of_start(&mut cluster, FIRST)));
    lose_state(&mut cluster);
    peaks.push(("rebuild", peak_of_start(&mut cluster, FIRST)));

    // The entries of deletions are short, but applying them reads the objects.
    for n in 1..OBJECTS {
        assert_eq!(cluster.call(FIRST, Method::DELETE, &format!("{CONFIG_MAPS}/large{n}"), None).unwrap().0, 200);
    }
    let second = cluster.add(Role::Server, &["--disable-agent"]);
    cluster.hosts[second].launcher = cap.launcher();
    peaks.push(("join after deletions", peak_of_start(&mut cluster, second)));
    lose_state(&mut cluster);
    peaks.push(("rebuild after deletions", peak_of_start(&mut cluster, FIRST)));
    println!("peaks in MiB: {peaks:?}");
    assert!(peaks.iter().all(|(_, peak)| *peak < MEMORY_MAX_MIB), "{peaks:?}");
}
