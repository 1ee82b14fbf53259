//! The join token that the installer or a migration has saved for an agent.
//!
//! The server token joins agents too, and k3s's instructions use it for that. It opens every key of the cluster, so an agent
//! exchanges it for the agent token, which serves the same purposes here.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_agent::servers::Servers;
use coracle_apimachinery::client::Backoff;
use coracle_apimachinery::error_chain::explain;
use coracle_common::dns::resolve::Resolver;
use coracle_common::files::write_durably;
use coracle_common::join::request::{RequestError, post};
use coracle_common::join::token::{SERVER_USER, bootstrap_id};
use coracle_common::join::{JoinToken, Login};
use coracle_common::routes;
use http::StatusCode;
use ring::digest::{SHA256, digest};

/// Where the installer and a migration save the token, below the data directory.
pub const TOKEN_FILE: &str = "join-token";
/// The installer does not save a token again whose digest is in this file.
pub const REPLACED_FILE: &str = "agent/replaced-token.sha256";
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(3600));

/// Returns when the saved token is not, or no longer, a valid server token.
pub(crate) async fn downgrade(data_dir: PathBuf, servers: Servers, resolver: Resolver) {
    let mut retry = Backoff::new(RETRY_DELAY.0, RETRY_DELAY.1);
    loop {
        for server in servers.list.current() {
            match exchange(&data_dir, &server, &resolver).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::warn!(server, error = explain(error.as_ref()), "failed to check the saved token")
                }
            }
        }
        tokio::time::sleep(retry.delay()).await;
    }
}

async fn exchange(data_dir: &Path, server: &str, resolver: &Resolver) -> anyhow::Result<()> {
    let saved = std::fs::read_to_string(data_dir.join(TOKEN_FILE)).unwrap_or_default();
    let Some(token) = JoinToken::parse(&saved).ok().filter(may_admit_servers) else { return Ok(()) };
    let (connection, login) = match token.connect(resolver, server).await {
        Err(error) if error.is_final() => return Ok(()),
        connected => connected?,
    };
    match post::<String>(connection, routes::JOIN_AGENT_TOKEN.path, &login, &()).await {
        Err(RequestError::Refused { code: StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, .. }) => {}
        response => {
            replace(data_dir, &saved, &response?)?;
            tracing::info!("replaced the saved server token with the agent token");
        }
    }
    Ok(())
}

/// Whether [`TOKEN_FILE`] holds the agent token for which the agent has exchanged this content.
pub fn is_replaced(data_dir: &Path, content: &str) -> bool {
    data_dir.join(TOKEN_FILE).metadata().is_ok_and(|file| file.len() > 0)
        && std::fs::read_to_string(data_dir.join(REPLACED_FILE)).is_ok_and(|digest| digest == digest_of(content))
}

fn digest_of(content: &str) -> String {
    hex::encode(digest(&SHA256, content.as_bytes()))
}

/// Only a server can tell what a short token admits.
fn may_admit_servers(token: &JoinToken) -> bool {
    match token {
        JoinToken::Full(token) => matches!(&token.login, Login::User(user, _) if user == SERVER_USER),
        JoinToken::Short(secret) => bootstrap_id(secret).is_none(),
    }
}

fn replace(data_dir: &Path, saved: &str, agent_token: &str) -> io::Result<()> {
    let path = data_dir.join(TOKEN_FILE);
    let mut old = File::options().write(true).open(&path)?;
    write_durably(&data_dir.join(REPLACED_FILE), digest_of(saved).as_bytes(), 0o600)?;
    write_durably(&path, format!("{agent_token}\n").as_bytes(), 0o600)?;
    if old.metadata()?.nlink() > 0 {
        return Ok(());
    }
    // Nothing links to the old file, but a thief could read the token from the disk's free blocks.
    io::copy(&mut io::repeat(0).take(saved.len() as u64), &mut old)?;
    old.sync_data()
}
