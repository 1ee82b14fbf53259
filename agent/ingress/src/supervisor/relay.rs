//! Brings the feed to one process: from a server, or while the node is alone from the last routes on disk and its own endpoints.

use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::{ApiError, Backoff, WaitForServer};
use coracle_common::findings::{Code, Finding};
use coracle_common::ingress::PASSES_ON_QUERY;
use coracle_common::routes;
use coracle_host::secret_file::SecretFile;
use coracle_routes::Packed;
use futures::FutureExt;
use futures::future::OptionFuture;
use http_body_util::BodyExt;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::Config;
use super::worker::{Commands, socket_pair};
use crate::feed::{Replica, Uncommitted};
use crate::protocol::Message;

/// The feed is requested again after this time, as watches are, so that it leaves a connection that is no longer the node's.
const FEED_DURATION: Duration = Duration::from_secs(600);
const FEED_RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(5));
/// The routes are written at most so often.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Each change rewrites the whole file on every node, so the interval grows by one for each so many bytes.
const SAVE_BYTES: usize = 32 << 10;
/// Room for the head and the tag of the encryption, which then needs no second copy.
const SEAL_BYTES: usize = 128;
pub(super) const FEED_FINDING: Code = Code::IngressFeedFailed;

/// Held while the file is written: a process and its successor each have a relay.
static WRITING: Mutex<()> = Mutex::new(());

/// The last routes, with the Secrets that this node may hold.
fn file(config: &Config) -> SecretFile {
    SecretFile { path: config.agent_dir.join("ingress-routes"), seal: config.seal.clone() }
}

/// Removes the routes from the disk.
pub(super) fn forget(config: &Config) {
    if let Err(error) = std::fs::remove_file(file(config).path)
        && error.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "failed to remove the cached ingress routes");
    }
}

/// A process of the previous release, which does not pass clients on, keeps its whole feed until its successor takes over. That
/// feed stays off the disk.
pub(super) async fn run(config: Config, commands: Commands, passes_on: bool) {
    let path = routes::INGRESS_FEED.path;
    let path = if passes_on { format!("{path}?{PASSES_ON_QUERY}") } else { path.to_owned() };
    let (replica, changed) = (Mutex::new(Replica::new()), Notify::new());
    tokio::join!(
        fetch(&config, &path, &replica, &changed),
        OptionFuture::from(passes_on.then(|| save(&config, &replica, &changed))),
        follow_node(&config, &replica),
        follow_detours(&config, &replica),
        deliver(&config, &replica, &commands),
        report_stranded(&config, &commands),
    );
}

async fn fetch(Config { client, findings, .. }: &Config, path: &str, replica: &Mutex<Replica>, changed: &Notify) {
    let mut backoff = Backoff::new(FEED_RETRY_DELAY.0, FEED_RETRY_DELAY.1);
    // Held until the next response, so that the server keeps its watches.
    let mut held = None;
    loop {
        let copy = async {
            let request = http::Request::get(path).extension(WaitForServer).body(Body::empty())?;
            let body = held.insert(client.open(request).await?.into_body());
            findings.set(FEED_FINDING, None);
            let mut stream = Uncommitted::default();
            while let Some(frame) = body.frame().await {
                let bytes = frame?.into_data().unwrap_or_default();
                if replica.lock().receive(&mut stream, &bytes) {
                    findings.set(FEED_FINDING, None);
                    changed.notify_one();
                }
                backoff.reset();
            }
            Ok::<(), BoxError>(())
        };
        let Ok(outcome) = timeout(FEED_DURATION, copy.boxed()).await else { continue };
        held = None;
        if let Err(error) = outcome {
            if error.downcast_ref().and_then(ApiError::code) == Some(403) {
                let what = format!("the ingress proxy gets no changes of routes from its server: {error}");
                let remedy = "keep the Node authorizer in the servers' authorization configuration";
                findings.set(FEED_FINDING, Some(Finding::new(what, remedy)));
            }
            tracing::debug!(%error, "the feed of the ingress proxy was interrupted");
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}

async fn save(config: &Config, replica: &Mutex<Replica>, changed: &Notify) {
    loop {
        changed.notified().await;
        // The node loses the Secrets of the pods that it stops, but its next boot may find no server to send them again.
        if (config.is_shutting_down)() {
            continue;
        }
        let (file, lines) = (file(config), replica.lock().objects());
        let length: usize = lines.iter().map(Packed::len).sum();
        let interval = SAVE_INTERVAL * u32::try_from(length.div_ceil(SAVE_BYTES)).unwrap_or(u32::MAX);
        let written = coracle_tasks::spawn_blocking(move || {
            let _writing = WRITING.lock();
            file.write_with(|| {
                let mut text = Vec::with_capacity(length + SEAL_BYTES);
                lines.iter().for_each(|line| text.extend_from_slice(&line.text()));
                text
            })
        });
        if let Ok(Err(error)) = written.await {
            tracing::warn!(%error, "failed to cache the ingress routes");
            // Outdated routes could open what has been closed since.
            forget(config);
        }
        tokio::time::sleep(interval).await;
    }
}

async fn follow_node(config: &Config, replica: &Mutex<Replica>) {
    let mut local = config.local_endpoints.subscribe();
    local.mark_changed();
    while local.changed().await.is_ok() {
        let slices = local.borrow_and_update().clone();
        let needs_routes = slices.is_some() && config.contact.is_alone() && !replica.lock().is_complete();
        replica.lock().set_local(slices);
        let file = file(config);
        if needs_routes && let Ok(Some(stored)) = coracle_tasks::spawn_blocking(move || file.read()).await {
            let mut replica = replica.lock();
            if !replica.is_complete() {
                replica.receive(&mut Uncommitted::default(), &stored);
            }
        }
        // The next response of a server withdraws it.
        if needs_routes && config.contact.is_alone() && !replica.lock().is_complete() {
            let what = "the cache of the ingress routes is damaged or missing, so a new proxy serves none";
            let remedy = "restore the connection to a majority of the servers; the node then fetches them again";
            config.findings.set(FEED_FINDING, Some(Finding::new(what, remedy)));
        }
    }
}

async fn follow_detours(config: &Config, replica: &Mutex<Replica>) {
    let mut services = config.network.detoured_services();
    services.mark_changed();
    while services.changed().await.is_ok() {
        if let Some(services) = &*services.borrow_and_update() {
            replica.lock().set_detoured(services);
        }
    }
}

async fn report_stranded(config: &Config, commands: &Commands) {
    let mut fates = config.network.stranded_endpoints();
    // An adopted process has those of the previous agent.
    fates.mark_changed();
    while fates.changed().await.is_ok() {
        let endpoints = fates.borrow_and_update().iter().map(|(ip, fate)| (*ip, *fate)).collect();
        let _ = commands.send((Message::Stranded { endpoints }, Vec::new()));
    }
}

/// Each attempt gets a socket of its own, so that a broken line ends with it.
async fn deliver(config: &Config, replica: &Mutex<Replica>, commands: &Commands) {
    // An adopted process keeps its routes meanwhile, because routes without detours would bypass the encryption.
    if config.network.has_service_proxy()
        && let Ok(known) = config.network.detoured_services().wait_for(Option::is_some).await
        && let Some(services) = &*known
    {
        replica.lock().set_detoured(services);
    }
    let mut backoff = Backoff::new(FEED_RETRY_DELAY.0, FEED_RETRY_DELAY.1);
    loop {
        if let Ok((mut own, other)) = socket_pair()
            && commands.send((Message::Feed, vec![other])).is_ok()
        {
            let mut reader = replica.lock().reader();
            while own.write_all(&reader.next().await).await.is_ok() {}
        }
        tokio::time::sleep(backoff.delay()).await;
    }
}
