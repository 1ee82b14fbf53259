//! Where the servers of the cluster are.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use coracle_apimachinery::ordering::Gather;
use coracle_common::files;
use coracle_common::join::protocol::{ServerAlias, ServerAliases};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

/// Addresses that left the cluster's list and are still tried, last: an agent that was away while every server moved
/// finds the way back when one of them is where it once was.
const FORMER: usize = 8;

/// What is known, as it is kept on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Known {
    /// `host:port` of the servers that the cluster names.
    servers: Vec<String>,
    /// Those of before, the latest first.
    former: Vec<String>,
    /// The aliases of the current and the former servers.
    aliases: ServerAliases,
    /// The agent's `--server`, which `coracle status` needs to reach the servers as the agent does.
    configured: Option<String>,
}

impl Known {
    /// Takes over a list; the old one's addresses become former ones.
    fn learn(&self, servers: &[String]) -> Known {
        let now: BTreeSet<&String> = servers.iter().gather();
        let old = self.servers.iter().chain(&self.former).filter(|address| !now.contains(address));
        let mut former: Vec<String> = Vec::new();
        for address in old {
            if !former.contains(address) && former.len() < FORMER {
                former.push(address.clone());
            }
        }
        Known { servers: servers.to_vec(), former, ..self.clone() }
    }
}

/// The list. Clones are one list; the last one learnt survives restarts.
#[derive(Debug, Clone)]
pub struct ServerList {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    /// From the command line.
    configured: Option<String>,
    /// From the cluster's settings, after a change of which the agent restarts.
    api_address: OnceLock<Vec<IpAddr>>,
    file: PathBuf,
    known: watch::Sender<Known>,
}

impl ServerList {
    /// The list kept in `agent_dir`; a damaged or missing file is an empty list.
    #[must_use]
    pub fn open(agent_dir: &Path, configured: Option<String>) -> ServerList {
        let file = agent_dir.join("servers.json");
        let known = match std::fs::read(&file).map(|bytes| serde_json::from_slice::<Known>(&bytes)) {
            Ok(Ok(known)) => known,
            Ok(Err(error)) => {
                tracing::warn!(%error, path = %file.display(), "the stored server list is corrupt");
                Known::default()
            }
            Err(_) => Known::default(),
        };
        ServerList {
            inner: Arc::new(Inner { configured, api_address: OnceLock::new(), file, known: watch::Sender::new(known) }),
        }
    }

    /// Adds the cluster's API addresses to the fallbacks: they lead to a server even when all known ones were replaced.
    pub fn set_api_address(&self, addresses: &[IpAddr]) {
        self.inner.api_address.get_or_init(|| addresses.to_vec());
    }

    /// The servers that the cluster names; the configured one as long as nothing was learnt.
    #[must_use]
    pub fn current(&self) -> Vec<String> {
        let known = self.inner.known.borrow();
        if known.servers.is_empty() { self.inner.configured.iter().cloned().collect() } else { known.servers.clone() }
    }

    /// Addresses to try when none of [`ServerList::current`] answers: hints, the configured one, the API addresses, then former ones.
    #[must_use]
    pub fn fallbacks(&self) -> Vec<String> {
        let known = self.inner.known.borrow();
        let port = known.servers.iter().find_map(|server| server.parse::<SocketAddr>().ok()).map(|at| at.port());
        let api = self.inner.api_address.get().into_iter().flatten();
        let api: Vec<String> = api.filter_map(|ip| Some(SocketAddr::new(*ip, port?).to_string())).collect();
        let hints = self.hints();
        let others = hints.iter().chain(&self.inner.configured).chain(&api).chain(&known.former);
        let mut fallbacks: Vec<String> = Vec::new();
        for address in others.filter(|address| !known.servers.contains(address)) {
            if !fallbacks.contains(address) {
                fallbacks.push(address.clone());
            }
        }
        fallbacks
    }

    fn hints(&self) -> Vec<String> {
        self.inner.file.parent().map(coracle_common::server_hints::read).unwrap_or_default()
    }

    /// Every address at which any server may be, for requests that do not use a [`super::Dialer`].
    #[must_use]
    pub fn all(&self) -> Vec<String> {
        let mut all = [self.current(), self.fallbacks()].concat();
        let known = self.inner.known.borrow();
        for address in known.aliases.values().flat_map(|alias| &alias.external).map(ToString::to_string) {
            if !all.contains(&address) {
                all.push(address);
            }
        }
        all
    }

    pub(super) fn alias(&self, server: &str) -> Option<ServerAlias> {
        self.inner.known.borrow().aliases.get(server).cloned()
    }

    /// The addresses that the administrator has given and that no server lists. Each may lead to any server.
    pub(super) fn unlisted(&self) -> Vec<String> {
        let mut given = self.hints();
        let known = self.inner.known.borrow();
        given.extend(self.inner.configured.as_ref().or(known.configured.as_ref()).cloned());
        let external: Vec<String> =
            known.aliases.values().flat_map(|alias| &alias.external).map(ToString::to_string).collect();
        given.retain(|address| !known.aliases.contains_key(address) && !external.contains(address));
        given
    }

    /// Takes over what the cluster says and writes it down. An empty list says nothing: there is a server, it answered.
    pub fn learn(&self, servers: Vec<String>) {
        self.learn_with_aliases(servers, ServerAliases::new());
    }

    /// As [`ServerList::learn`]. A server that is missing from `aliases` keeps its last one.
    pub fn learn_with_aliases(&self, mut servers: Vec<String>, aliases: ServerAliases) {
        servers.sort();
        servers.dedup();
        let mut known = self.inner.known.borrow().learn(&servers);
        known.aliases.extend(aliases);
        known.aliases.retain(|server, _| known.servers.contains(server) || known.former.contains(server));
        known.configured.clone_from(&self.inner.configured);
        if servers.is_empty() || *self.inner.known.borrow() == known {
            return;
        }
        let written = serde_json::to_vec_pretty(&known)
            .map_err(std::io::Error::other)
            .and_then(|bytes| files::write_durably(&self.inner.file, &bytes, 0o600))
            .map(|()| coracle_apimachinery::mirror::update(&self.inner.file));
        if let Err(error) = written {
            tracing::warn!(%error, path = %self.inner.file.display(), "failed to store the server list");
        }
        tracing::info!(?servers, "server list updated");
        self.inner.known.send_replace(known);
    }

    /// Waits for changes.
    #[must_use]
    pub fn changes(&self) -> Changes {
        Changes(self.inner.known.subscribe())
    }
}

/// Signals changes of the list.
pub struct Changes(watch::Receiver<Known>);

impl Changes {
    /// The list has changed since the last call; never ends while the list lives.
    pub async fn next(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(list: &[&str]) -> Vec<String> {
        list.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn what_was_learnt_survives_and_former_servers_are_tried_last() {
        let dir = tempfile::tempdir().unwrap();
        let list = ServerList::open(dir.path(), Some("lb:6443".to_owned()));
        assert_eq!(list.current(), ["lb:6443"]);
        list.learn(texts(&["b:1", "a:1"]));
        list.learn(texts(&["c:1", "b:1"]));
        list.learn(Vec::new());
        let again = ServerList::open(dir.path(), Some("lb:6443".to_owned()));
        assert_eq!(again.current(), ["b:1", "c:1"]);
        assert_eq!(again.fallbacks(), ["lb:6443", "a:1"]);
        again.learn(texts(&["a:1"]));
        assert_eq!(again.fallbacks(), ["lb:6443", "b:1", "c:1"]);
    }

    #[test]
    fn the_api_address_is_a_fallback_on_the_port_of_the_servers() {
        let dir = tempfile::tempdir().unwrap();
        let list = ServerList::open(dir.path(), Some("192.0.2.9:443".to_owned()));
        list.set_api_address(&["192.0.2.9", "2001:db8::9"].map(|ip| ip.parse().unwrap()));
        list.learn(texts(&["192.0.2.1:443"]));
        assert_eq!(list.current(), ["192.0.2.1:443"]);
        assert_eq!(list.fallbacks(), ["192.0.2.9:443", "[2001:db8::9]:443"]);
    }

    #[test]
    fn aliases_outlast_a_restart_and_a_leader_that_writes_none() {
        let dir = tempfile::tempdir().unwrap();
        let list = ServerList::open(dir.path(), Some("home:1".to_owned()));
        let alias = ServerAlias { name: "a".to_owned(), external: vec!["198.51.100.1:1".parse().unwrap()] };
        list.learn_with_aliases(texts(&["a:1"]), [("a:1".to_owned(), alias.clone())].into());
        list.learn(texts(&["a:1", "b:1"]));
        assert_eq!(list.all(), ["a:1", "b:1", "home:1", "198.51.100.1:1"]);
        let again = ServerList::open(dir.path(), None);
        assert_eq!(again.alias("a:1"), Some(alias));
        assert_eq!(again.unlisted(), ["home:1"]);
    }

    #[test]
    fn former_servers_are_bounded() {
        let mut known = Known::default();
        for number in 0..30 {
            known = known.learn(&[format!("s{number}:1")]);
        }
        assert_eq!((known.former.len(), known.former[0].as_str()), (FORMER, "s28:1"));
    }

    #[test]
    fn a_damaged_file_is_an_empty_list() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("servers.json"), b"{").unwrap();
        assert_eq!(ServerList::open(dir.path(), None).current(), Vec::<String>::new());
    }
}
