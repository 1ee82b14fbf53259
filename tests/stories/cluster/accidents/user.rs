//! A client on a machine of its own that creates objects through every server, copies included, and calls the application.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use http::Method;
use serde_json::json;

use crate::cluster::client::{Client, credential};
use crate::cluster::hosts::Cluster;

pub const OBJECTS: &str = "/api/v1/namespaces/default/configmaps";
pub const NODE_PORT: u16 = 30080;
pub const TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
struct Record {
    addresses: Vec<Ipv4Addr>,
    /// The names that must exist.
    kept: Vec<String>,
    /// Requests that begin while this is set may be undone by a restore.
    is_rewinding: bool,
    writes: u64,
    calls: u64,
    responses: u64,
}

/// Its threads end when it is dropped.
#[derive(Default)]
pub struct User(Arc<Mutex<Record>>);

impl User {
    /// One thread for each machine, so that an unreachable one delays no other.
    pub fn start(&self, cluster: &Cluster, at: usize) {
        self.follow(cluster);
        for (machine, host) in cluster.hosts.iter().enumerate().take(at) {
            let (record, kubeconfig) = (Arc::downgrade(&self.0), host.kubeconfig());
            cluster.client(at, move || work(record, machine, kubeconfig));
        }
    }

    /// Takes over the machines' current addresses.
    pub fn follow(&self, cluster: &Cluster) {
        self.0.lock().unwrap().addresses = cluster.hosts.iter().map(|host| host.address).collect();
    }

    pub fn set_rewinding(&self, is_rewinding: bool) {
        self.0.lock().unwrap().is_rewinding = is_rewinding;
    }

    pub fn kept(&self) -> Vec<String> {
        self.0.lock().unwrap().kept.clone()
    }

    /// Acknowledged writes, responses of the application, and calls of it.
    pub fn totals(&self) -> (u64, u64, u64) {
        let record = self.0.lock().unwrap();
        (record.writes, record.responses, record.calls)
    }
}

async fn work(record: Weak<Mutex<Record>>, machine: usize, kubeconfig: PathBuf) {
    let mut client = None;
    for number in 0u64..u64::MAX {
        tokio::time::sleep(Duration::from_millis(300)).await;
        let Some(record) = record.upgrade() else { return };
        let (address, was_rewinding, is_spare) = {
            let record = record.lock().unwrap();
            (record.addresses[machine], record.is_rewinding, machine + 2 == record.addresses.len())
        };
        if !is_spare && number % 4 == 0 {
            let has_responded = call(address, NODE_PORT).is_ok();
            let mut record = record.lock().unwrap();
            record.calls += 1;
            record.responses += u64::from(has_responded);
        }
        if !kubeconfig.exists() {
            continue;
        }
        let name = format!("by-{machine}-{number}");
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
        // After a failure, the address or the credential may have changed.
        let connection = client.get_or_insert_with(|| Client::new(credential(&kubeconfig), (address, 6443).into()));
        if let Ok((201, _)) = connection.call(Method::POST, OBJECTS, Some(&object)).await {
            let mut record = record.lock().unwrap();
            record.writes += 1;
            if !was_rewinding && !record.is_rewinding {
                record.kept.push(name);
            }
        } else {
            client = None;
        }
    }
}

/// Requests the application's page from the calling thread's network.
pub fn call(address: Ipv4Addr, port: u16) -> Result<(), String> {
    page(address, port).map(drop)
}

/// As [`call`], and returns the response.
pub fn page(address: Ipv4Addr, port: u16) -> Result<String, String> {
    let exchange = || {
        let mut stream = TcpStream::connect_timeout(&(address, port).into(), TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(b"GET / HTTP/1.1\r\nHost: web.test\r\nConnection: close\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response).map(|_| response)
    };
    match exchange() {
        Ok(response) if response.contains(" 200 ") && response.contains("web-") => Ok(response),
        other => Err(format!("{address}:{port}: {other:?}")),
    }
}
