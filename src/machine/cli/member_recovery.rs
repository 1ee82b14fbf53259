//! `coracle member takeover` and `locate`. Both leave a file for the process, so they need neither it nor a majority.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use coracle_common::findings::{Code, Finding};
use coracle_common::hardware::Fingerprint;
use coracle_common::server_hints;
use coracle_node::lock::DataDirLock;
use coracle_raft::Takeover;
use coracle_server::admin::endpoints;
use coracle_server::settings::db;

use super::client::{Client, Instance, print_line};
use crate::configuration::flags::node;
use crate::configuration::is_agent;

const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Orders this server to retire the previous holder of its identity, and waits for the result if it runs.
pub fn takeover(instance: &Instance, force: bool) -> anyhow::Result<()> {
    let (data_dir, db) = (&instance.data_dir, db(&instance.data_dir));
    if !db.join("wal").try_exists().with_context(|| format!("read {}", db.display()))? {
        bail!("--data-dir {:?} holds no server: run this command on the server that takes over", data_dir.display());
    }
    let problem = || Client::open(instance)?.invoke(endpoints::HOLDER);
    let is_running = || DataDirLock::holder(data_dir).is_some();
    if is_running() && matches!(problem(), Ok(None)) {
        print_line("This server already holds its identity; nothing was changed.");
        return Ok(());
    }
    let order = Takeover { hardware: Fingerprint::read(&db), force };
    order.order(&db).with_context(|| format!("write to {}", db.display()))?;
    let deadline = Instant::now() + TAKEOVER_TIMEOUT;
    let outcome = loop {
        if !is_running() && Takeover::is_pending(&db) {
            print_line("This server takes over at its next start.");
            return Ok(());
        }
        if !is_running() || Instant::now() >= deadline {
            break problem()?;
        }
        // A refused server restarts. Meanwhile it does not respond, and then it verifies its identity again.
        if !Takeover::is_pending(&db)
            && let Ok(outcome) = problem()
            && outcome.as_ref().is_none_or(|finding| finding.code == Code::ServerRefused)
        {
            break outcome;
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    match outcome {
        None => print_line("This server has taken over; the previous holder is refused if it returns."),
        Some(_) if Takeover::is_pending(&db) => bail!(
            "the takeover is pending until enough servers respond: start them, or pass their new addresses to `coracle member \
             locate`. A refused server needs a majority without itself; with --force it counts itself, and writes that only \
             the missing servers have are lost. If most servers are permanently lost, use `coracle server --cluster-reset`"
        ),
        Some(Finding { what, remedy, .. }) => bail!("the takeover was rejected: {what}; {remedy}"),
    }
    Ok(())
}

/// Saves where the servers are.
pub fn locate(data_dir: &Path, addresses: &[String]) -> anyhow::Result<()> {
    let dir = data_dir.join(if is_agent(data_dir) { "agent" } else { "server" });
    if !dir.try_exists().with_context(|| format!("read {}", dir.display()))? {
        bail!(
            "--data-dir {:?} holds no server or agent: to join a cluster, use --server and --token",
            data_dir.display()
        );
    }
    server_hints::write(&dir, addresses).with_context(|| format!("write to {}", dir.display()))?;
    let when = if DataDirLock::holder(data_dir).is_some() { "within a minute" } else { "at its next start" };
    print_line(format_args!("This machine tries {} {when}; check with `coracle status`.", addresses.join(", ")));
    Ok(())
}

/// `host:port` of an address, a name or a URL.
pub fn address(text: &str) -> Result<String, String> {
    let url = match text.parse::<std::net::Ipv6Addr>() {
        Ok(ip) => format!("https://[{ip}]"),
        Err(_) => format!("https://{}", text.strip_prefix("https://").unwrap_or(text)),
    };
    let address = node::server_address(&url).ok().filter(|_| !text.contains([',', ' ']));
    address.ok_or_else(|| "expected HOST or HOST:PORT, such as 192.0.2.1".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_may_omit_scheme_and_port() {
        for (text, expected) in [("10.0.0.1", "10.0.0.1:6443"), ("fd00::1", "[fd00::1]:6443"), ("https://s1:7", "s1:7")]
        {
            assert_eq!(address(text).as_deref(), Ok(expected));
        }
        for text in ["", "http://s1", "10.0.0.1,10.0.0.2", "10.0.0.0/24"] {
            assert!(address(text).is_err(), "{text}");
        }
    }
}
