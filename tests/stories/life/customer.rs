//! A customer who places numbered orders through the Ingress, one after another, and remembers which were acknowledged.

use std::net::Ipv4Addr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::cluster::hosts::Cluster;
use crate::harness::output;
use crate::ingress::{HOST, via};

const ORDER_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Default)]
struct Record {
    /// The machines to which the name of the shop leads.
    addresses: Vec<Ipv4Addr>,
    /// The latest order that was sent. All earlier ones have ended.
    current: usize,
    acknowledged: Vec<usize>,
    /// Orders that may be lost, because no backup has them.
    forfeited: Option<RangeInclusive<usize>>,
    is_stopped: bool,
}

pub struct Customer {
    record: Arc<Mutex<Record>>,
    thread: Option<JoinHandle<()>>,
}

impl Customer {
    /// The orders begin with [`Customer::direct_to`].
    pub fn start(cluster: &Cluster, host: usize, certificate: PathBuf) -> Customer {
        let record = Arc::new(Mutex::new(Record::default()));
        let shared = record.clone();
        let thread = cluster.client(host, move || async move {
            while !shared.lock().unwrap().is_stopped {
                place_order(&shared, &certificate);
                std::thread::sleep(ORDER_INTERVAL);
            }
        });
        Customer { record, thread: Some(thread) }
    }

    pub fn direct_to(&self, addresses: Vec<Ipv4Addr>) {
        self.record.lock().unwrap().addresses = addresses;
    }

    pub fn current(&self) -> usize {
        self.record.lock().unwrap().current
    }

    /// Gives up the orders from `first` to the current one.
    pub fn forfeit_since(&self, first: usize) {
        let mut record = self.record.lock().unwrap();
        record.forfeited = Some(first..=record.current);
    }

    /// The orders that the database must have, in ascending order.
    pub fn promised(&self) -> Vec<usize> {
        let record = self.record.lock().unwrap();
        let is_forfeited = |order: &usize| record.forfeited.as_ref().is_some_and(|range| range.contains(order));
        record.acknowledged.iter().copied().filter(|order| !is_forfeited(order)).collect()
    }
}

impl Drop for Customer {
    fn drop(&mut self) {
        self.record.lock().unwrap().is_stopped = true;
        drop(self.thread.take().map(JoinHandle::join));
    }
}

/// Makes `curl` request the orders from one machine. It trusts only the shop's own certificate.
pub fn request(curl: Command, address: Ipv4Addr, certificate: &Path, query: &str) -> Command {
    let mut curl = via(curl, &address.to_string());
    curl.args(["--connect-timeout", "5", "--fail-early", "--cacert"]).arg(certificate);
    curl.arg(format!("https://{HOST}/cgi-bin/orders?{query}"));
    curl
}

fn place_order(record: &Mutex<Record>, certificate: &Path) {
    let (order, address) = {
        let mut record = record.lock().unwrap();
        if record.addresses.is_empty() {
            return;
        }
        record.current += 1;
        (record.current, record.addresses[record.current % record.addresses.len()])
    };
    let mut curl = request(Command::new("curl"), address, certificate, &order.to_string());
    if output(curl.args(["--data", ""])) == Ok(order.to_string()) {
        record.lock().unwrap().acknowledged.push(order);
    }
}
