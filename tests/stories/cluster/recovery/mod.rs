//! Restores and resets: as the manual describes them, and with an administrator's slips.

mod disputes;
mod manual;
mod slips;

use http::Method;
use serde_json::json;

use super::hosts::Cluster;
use crate::assert_eventually;

const NO_AGENT: &str = "--disable-agent";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

fn write(cluster: &Cluster, server: usize, name: &str) {
    let secret = json!({"metadata": {"name": name}, "stringData": {"key": name}});
    assert_eventually!(90, format!("{name} is written"), {
        match cluster.call(server, Method::POST, SECRETS, Some(&secret)) {
            Ok((201 | 409, _)) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Waits until exactly these servers are one cluster, with exactly these Secrets.
fn agree(cluster: &Cluster, servers: &[usize], expected: &[&str]) {
    for &server in servers {
        assert_eventually!(120, format!("{} has {expected:?}", cluster.hosts[server].name), {
            let members = cluster.members(server)?;
            let (code, list) = cluster.get(server, SECRETS).map_err(|error| format!("{error:?}"))?;
            let items = list["items"].as_array().into_iter().flatten();
            let names: Vec<_> = items.filter_map(|item| item["metadata"]["name"].as_str()).collect();
            let is_whole = members.len() == servers.len() && members.iter().all(|member| member["learner"] == false);
            if code == 200 && is_whole && names == expected { Ok(()) } else { Err(format!("{names:?} {members:?}")) }
        });
    }
}

pub(super) fn save(cluster: &Cluster, server: usize) -> String {
    cluster.hosts[server].coracle(&["snapshot", "save"]).unwrap().split(' ').next().unwrap().to_owned()
}

/// The name of the last snapshot with this prefix.
fn listed(cluster: &Cluster, server: usize, prefix: &str) -> String {
    let table = cluster.hosts[server].coracle(&["snapshot", "ls"]).unwrap();
    let row = table.lines().rfind(|row| row.starts_with(prefix)).unwrap_or_else(|| panic!("no {prefix}: {table}"));
    row.split(' ').next().unwrap().to_owned()
}

pub(super) fn key_file(cluster: &Cluster) -> String {
    cluster.hosts[0].data_dir().join("server/cluster.key").display().to_string()
}
