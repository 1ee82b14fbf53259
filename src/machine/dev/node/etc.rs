//! The files in a node's `/etc`. They are prepared from the host's, and written after the node has changed its root directory.

use std::fmt::Write;
use std::fs;
use std::path::Path;

use coracle_common::dns::resolv_conf::{DEFAULT_FILE, ResolvConf};
use coracle_common::files;
use coracle_common::status::snapshots::THROW_AWAY_MARKER;

use crate::DevError;
use crate::error::Step;
use crate::folder::{Cluster, Record};
use crate::network::addresses;
use crate::spec::{Node, Role};

pub(super) const TOKEN: &str = "/etc/coracle/join-token";
const MACHINE_ID: &str = "/etc/machine-id";

/// Paths in the node, with their modes and contents.
pub(super) struct Files(Vec<(&'static str, u32, Vec<u8>)>);

impl Files {
    pub fn prepare(cluster: &Cluster, record: &Record, node: &Node) -> Files {
        let mut hosts = String::new();
        for node in record.spec.nodes(cluster.name()) {
            let _ = writeln!(hosts, "{} {}", addresses::host(record.subnet, node.host), node.name);
        }
        let of_host = fs::read("/etc/hosts").unwrap_or_else(|_| b"127.0.0.1 localhost\n".to_vec());
        let mut resolv_conf = format!("nameserver {}\n", addresses::gateway(record.subnet));
        let search = ResolvConf::read(Path::new(DEFAULT_FILE)).search;
        if !record.spec.offline && !search.is_empty() {
            let _ = writeln!(resolv_conf, "search {}", search.join(" "));
        }
        let mut files = vec![
            ("/etc/hostname", 0o644, format!("{}\n", node.name).into_bytes()),
            ("/etc/hosts", 0o644, [hosts.into_bytes(), of_host].concat()),
            (DEFAULT_FILE, 0o644, resolv_conf.into_bytes()),
            (THROW_AWAY_MARKER, 0o644, Vec::new()),
        ];
        // A node that has joined keeps its copy if the first server has lost its data.
        let token = if node.role == Role::Server { "server/token" } else { "server/agent-token" };
        if !node.is_first()
            && let Ok(token) = fs::read(cluster.first_data_dir().join(token))
        {
            files.push((TOKEN, 0o600, token));
        }
        Files(files)
    }

    pub fn write(mut self) -> Result<(), DevError> {
        if !fs::metadata(MACHINE_ID).is_ok_and(|found| found.len() > 0) {
            self.0.push((MACHINE_ID, 0o444, format!("{:032x}\n", rand::random::<u128>()).into_bytes()));
        }
        let write = |(path, mode, content): &(&str, u32, Vec<u8>)| {
            files::write(Path::new(path), content, *mode).step(format_args!("write {path}"))
        };
        self.0.iter().try_for_each(write)
    }
}
