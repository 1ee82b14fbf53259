//! An address that moves between machines and leads to one TCP port of its holder.
//!
//! No link has the address. So it is never chosen as a source or node address, network managers cannot remove it, and a process
//! that is killed or suspended stops responding for it. It is held under a short lease that the caller renews, and taken only after
//! a probe has found no other machine with it: neither a previous holder nor an unrelated host.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_tasks::Task;
use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::placement::{self, Placement};
use super::redirect::{self, Redirect};
use super::responder::{Claim, Responder, mac_text, sleep_until};
use super::segment;
use crate::netlink::route::{Mac, Notice, notice};
use crate::netlink::{Header, NetlinkError, Socket, changes};
use crate::network::on_thread;
use crate::nft::Family;
use crate::{NetworkError, names};

/// How long the address is held after [`FloatingAddress::renew`]. It never adapts to a slow link: the holder and the leader must
/// agree on it, and the servers share one network segment.
pub const LEASE: Duration = Duration::from_millis(1200);
/// A probe is sent twice, each time followed by this wait. Every move takes that much longer; a slower machine is found later by
/// its claims.
const PROBE_TIMEOUT: Duration = Duration::from_millis(25);
/// For this time another user of the address may be its previous holder: every renewal probes again, and nothing is logged.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// Between attempts after that, and between rewrites of a table that other programs can flush.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long the probe of an inspection is reused, so that inspections cannot delay renewals.
const INSPECTION_TTL: Duration = Duration::from_secs(1);
/// Requests that may wait.
const BACKLOG: usize = 16;

/// The state of the address on one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Report {
    /// This machine responds for the address.
    pub held: bool,
    /// The hardware address of another machine that responded to a probe. Only the machine with the lease probes.
    pub used_by: Option<String>,
    /// Why this machine cannot announce the address.
    pub obstacle: Option<String>,
}

impl Report {
    fn unable(obstacle: String) -> Self {
        Self { obstacle: Some(obstacle), ..Self::default() }
    }
}

/// Handle of the task that owns the address; the task ends with the last clone.
#[derive(Debug, Clone)]
pub struct FloatingAddress {
    requests: mpsc::Sender<(Request, oneshot::Sender<Report>)>,
}

#[derive(Debug)]
enum Request {
    Renew,
    Release,
    Inspect,
}

impl FloatingAddress {
    /// Starts the task in the network namespace of the calling thread's runtime, without a lease. `listen` is the listener's address.
    pub fn start(instance_id: String, ip: IpAddr, listen: SocketAddr) -> Self {
        let (requests, received) = mpsc::channel(BACKLOG);
        let task = Task::Announcer.owned().about("API address");
        // A new worker has no lease, and takes the address at the next renewal.
        coracle_tasks::spawn(task.run_with(
            (instance_id, ip, listen, received),
            |(instance_id, ip, listen, received)| {
                let (instance_id, ip) = (instance_id.clone(), *ip);
                let links = Links { ip, listen: *listen, changed: None, last: None };
                let (responder, state) = (Responder::default(), State::Idle);
                let worker = Worker { instance_id, ip, links, responder, state, redirect: None, deadline: None };
                Box::pin(worker.run(received))
            },
        ));
        Self { requests }
    }

    /// Takes the address, or keeps it, for [`LEASE`].
    pub async fn renew(&self) -> Report {
        self.request(Request::Renew).await
    }

    /// Gives the address up.
    pub async fn release(&self) {
        self.request(Request::Release).await;
    }

    /// The current state. A holder probes for other users of the address first.
    pub async fn inspect(&self) -> Report {
        self.request(Request::Inspect).await
    }

    async fn request(&self, request: Request) -> Report {
        let (sender, response) = oneshot::channel();
        // A failure drops `sender`.
        let _ = self.requests.send((request, sender)).await;
        response.await.unwrap_or_else(|_| Report::unable("the announcing task has ended".to_owned()))
    }
}

#[derive(Debug)]
enum State {
    /// No lease.
    Idle,
    /// A lease, but the attempts to take the address have failed.
    Failing { since: Instant, retry: Instant, report: Report },
    /// A lease and the address.
    Held { placement: Placement, written: Instant, probed: Instant, rival: Option<Mac> },
}

#[derive(Debug)]
struct Worker {
    instance_id: String,
    ip: IpAddr,
    links: Links,
    responder: Responder,
    state: State,
    /// Outlasts an expired lease by [`LEASE`], so that connections survive a stall of this process.
    redirect: Option<Redirect>,
    /// The end of the lease; when idle, that of `redirect`.
    deadline: Option<Instant>,
}

impl Worker {
    async fn run(mut self, requests: &mut mpsc::Receiver<(Request, oneshot::Sender<Report>)>) {
        let (instance_id, family) = (self.instance_id.clone(), Family::of(self.ip));
        if let Err(error) = on_thread(move || redirect::remove_stale(&instance_id, family)).await {
            tracing::debug!(error = explain(&error), "failed to check for a stale table of the API address");
        }
        loop {
            tokio::select! {
                request = requests.recv() => {
                    let Some((request, response)) = request else { return self.release().await };
                    // The caller may have timed out.
                    let _ = response.send(self.handle(request).await);
                }
                () = sleep_until(self.deadline) => self.expire().await,
                claim = self.responder.next_claim(self.deadline) => self.contest(&claim),
            }
        }
    }

    async fn handle(&mut self, request: Request) -> Report {
        if !self.has_lease() && !matches!(self.state, State::Idle) {
            self.expire().await;
        }
        match request {
            Request::Renew => self.renew().await,
            Request::Inspect => self.inspect().await,
            Request::Release => {
                self.release().await;
                Report::default()
            }
        }
    }

    fn has_lease(&self) -> bool {
        self.deadline.is_some_and(|end| Instant::now() < end)
    }

    async fn renew(&mut self) -> Report {
        let now = Instant::now();
        self.deadline = Some(now + LEASE);
        let placement = self.links.placement().await;
        let since = match &mut self.state {
            State::Held { placement: held, written, .. } if placement.as_ref() == Ok(&*held) => {
                let (target, is_due) = (held.target, now.duration_since(*written) >= RETRY_DELAY);
                if is_due && self.redirect.as_ref().is_none_or(|redirect| !redirect.is_protected()) {
                    *written = now;
                    if let Err(error) = self.redirect_to(target).await {
                        return self.fail(now, Report::unable(explain(&error))).await;
                    }
                }
                return Report { held: true, ..Report::default() };
            }
            State::Failing { retry, report, .. } if now < *retry => return report.clone(),
            State::Failing { since, .. } => *since,
            State::Idle | State::Held { .. } => now,
        };
        let taken = match placement {
            Ok(placement) => self.take(placement).await,
            Err(obstacle) => Err(Report::unable(obstacle)),
        };
        match taken {
            Ok(()) => Report { held: true, ..Report::default() },
            Err(report) => self.fail(since, report).await,
        }
    }

    async fn take(&mut self, placement: Placement) -> Result<(), Report> {
        let unusable = |error| Report::unable(format!("cannot use a packet socket: {error}"));
        self.responder.retain(|_, _, _| false);
        if let Some(mac) = self.probe(&placement).await.map_err(unusable)? {
            return Err(Report { used_by: Some(mac_text(mac)), ..Report::default() });
        }
        self.redirect_to(placement.target).await.map_err(|error| Report::unable(explain(&error)))?;
        self.responder.hold(self.ip, &placement.segment).map_err(unusable)?;
        tracing::info!(ip = %self.ip, link = placement.segment.name, "announcing the API address");
        let now = Instant::now();
        self.state = State::Held { placement, written: now, probed: now, rival: None };
        Ok(())
    }

    async fn fail(&mut self, since: Instant, report: Report) -> Report {
        let now = Instant::now();
        let is_lasting = now.duration_since(since) >= HANDOVER_TIMEOUT;
        let was_logged = matches!(
            &self.state,
            State::Failing { retry, report: last, .. } if *last == report && *retry >= since + HANDOVER_TIMEOUT
        );
        if is_lasting && !was_logged {
            let (used_by, reason) = (report.used_by.as_deref(), report.obstacle.as_deref());
            tracing::warn!(ip = %self.ip, used_by, reason, "cannot announce the API address");
        }
        let retry = if is_lasting { now + RETRY_DELAY } else { now };
        self.state = State::Failing { since, retry, report: report.clone() };
        self.responder.retain(|_, _, _| false);
        self.remove_redirect().await;
        report
    }

    /// The hardware address of another machine that has the address.
    async fn probe(&mut self, placement: &Placement) -> std::io::Result<Option<Mac>> {
        let (ip, segment) = (self.ip, &placement.segment);
        for _ in 0..2 {
            self.responder.probe(ip, segment, placement.own)?;
            let end = Instant::now() + PROBE_TIMEOUT;
            while let Ok(claim) = tokio::time::timeout_at(end, self.responder.next_claim(self.deadline)).await {
                if (claim.ip, claim.link) == (ip, segment.link) && claim.by != segment.mac {
                    return Ok(Some(claim.by));
                }
            }
        }
        Ok(None)
    }

    async fn inspect(&mut self) -> Report {
        let (placement, written, mut probed, mut rival) = match &self.state {
            State::Failing { report, .. } => return report.clone(),
            State::Held { placement, written, probed, rival } => (placement.clone(), *written, *probed, *rival),
            State::Idle => {
                let permitted = self.responder.open(self.ip).map(drop);
                self.responder.close_unused();
                let permitted = permitted.map_err(|error| format!("cannot use a packet socket: {error}"));
                return Report { obstacle: self.links.read().await.and(permitted).err(), ..Report::default() };
            }
        };
        if probed.elapsed() >= INSPECTION_TTL {
            // A link that cannot send has lost its carrier, which the next renewal reports.
            rival = self.probe(&placement).await.unwrap_or_default();
            probed = Instant::now();
            self.state = State::Held { placement, written, probed, rival };
        }
        Report { held: true, used_by: rival.map(mac_text), obstacle: None }
    }

    fn contest(&mut self, claim: &Claim) {
        if self.has_lease() && self.responder.is_contested_by(claim) && self.responder.defend(self.ip) {
            tracing::warn!(ip = %self.ip, by = mac_text(claim.by), "another machine claims the API address");
        }
    }

    async fn expire(&mut self) {
        if matches!(self.state, State::Idle) {
            return self.release().await;
        }
        self.fall_silent();
        self.deadline = Some(Instant::now() + LEASE);
    }

    async fn release(&mut self) {
        self.fall_silent();
        self.deadline = None;
        self.remove_redirect().await;
        self.responder.close_unused();
    }

    fn fall_silent(&mut self) {
        if matches!(std::mem::replace(&mut self.state, State::Idle), State::Held { .. }) {
            tracing::info!(ip = %self.ip, "no longer announcing the API address");
        }
        self.responder.retain(|_, _, _| false);
    }

    async fn redirect_to(&mut self, target: SocketAddr) -> Result<(), NetworkError> {
        let (installed, instance_id, ip) = (self.redirect.take(), self.instance_id.clone(), self.ip);
        let install = move || match installed {
            Some(mut redirect) => redirect.write(target).map(|()| redirect).map_err(NetworkError::from),
            None => Redirect::install(&instance_id, ip, target),
        };
        self.redirect = Some(on_thread(install).await?);
        Ok(())
    }

    async fn remove_redirect(&mut self) {
        if let Some(redirect) = self.redirect.take()
            && let Err(error) = on_thread(move || redirect.remove()).await
        {
            tracing::warn!(error = explain(&error), "failed to delete the table of the API address");
        }
    }
}

/// The placement of the address, read again only after the kernel has reported a change.
#[derive(Debug)]
struct Links {
    ip: IpAddr,
    listen: SocketAddr,
    /// Set by the thread that receives the notifications; it starts with the first lease.
    changed: Option<Arc<AtomicBool>>,
    last: Option<Result<Placement, String>>,
}

impl Links {
    async fn placement(&mut self) -> Result<Placement, String> {
        if self.changed.is_none() {
            self.changed = Some(watch_links().map_err(|error| explain(&error))?);
        }
        let has_changed = self.changed.as_ref().is_none_or(|changed| changed.swap(false, Ordering::AcqRel));
        match &self.last {
            Some(last) if !has_changed => last.clone(),
            _ => self.read().await,
        }
    }

    async fn read(&mut self) -> Result<Placement, String> {
        let (ip, listen) = (self.ip, self.listen);
        let find = move || Ok(placement::find(ip, listen, &coracle_host::addresses::of_links(), &segment::list()?));
        self.last = None;
        let found = on_thread(find).await.map_err(|error| explain(&error))?;
        self.last.insert(found.map_err(|obstacle| obstacle.to_string())).clone()
    }
}

fn watch_links() -> Result<Arc<AtomicBool>, NetlinkError> {
    let changed = Arc::new(AtomicBool::new(true));
    let weak = Arc::downgrade(&changed);
    let relevant = |header: &Header, payload: &[u8]| match notice(header.kind, payload) {
        Some(Notice::Link(link)) => !names::is_ours(&link.alias),
        other => other.is_some(),
    };
    let notify = move |seen| weak.upgrade().map(|changed| changed.fetch_or(seen, Ordering::AcqRel)).is_some();
    changes::watch("api-address", Socket::route()?, &changes::LINK_GROUPS, relevant, notify)?;
    Ok(changed)
}
