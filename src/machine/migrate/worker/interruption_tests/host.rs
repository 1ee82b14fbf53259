//! Connects one process of a worker to the [`World`]. A connection that is refused is no request, so no fault applies to it.

use std::io;
use std::path::Path;
use std::sync::Arc;

use anyhow::anyhow;
use coracle_apimachinery::body::BoxError;
use coracle_apimachinery::client::{Client, Exchange};
use coracle_interruptions::Process;
use futures::future::{LocalBoxFuture, ready};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};

use super::world::{FIRST, World};
use crate::source::{Source, SourceError};
use crate::switch::journal::Journal;
use crate::switch::rendezvous::{Decision, Report};
use crate::worker::Worker;
use crate::worker::host::{Action, Endpoint, Host, Listener};

/// A connection to the rendezvous.
pub type Connection = (Report, oneshot::Sender<Decision>);

#[derive(Clone)]
pub(super) struct ModelHost {
    pub name: &'static str,
    pub process: Process,
    pub world: Arc<Mutex<World>>,
    pub data_dir: Arc<TempDir>,
}

struct ModelListener {
    host: ModelHost,
    connections: mpsc::UnboundedReceiver<Connection>,
}

impl ModelHost {
    fn request<T>(&self, description: &str, effect: impl FnOnce(&mut World) -> T) -> anyhow::Result<T> {
        let outcome = self.process.perform(format!("{} {description}", self.name), || effect(&mut self.world.lock()));
        outcome.map_err(|fault| anyhow!("{fault:?}"))
    }

    fn open_rendezvous(&self) -> io::Result<Box<dyn Listener>> {
        if self.world.lock().serving(self.name).is_some() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let (sender, connections) = mpsc::unbounded_channel::<Connection>();
        self.request("listen", |world| world.rendezvous = Some(sender)).map_err(io::Error::other)?;
        Ok(Box::new(ModelListener { host: self.clone(), connections }))
    }

    async fn send_report(&self, report: Report) -> Option<Decision> {
        let rendezvous = self.world.lock().rendezvous.clone().filter(|sender| !sender.is_closed())?;
        let (sender, decision) = oneshot::channel::<Decision>();
        self.request("report", |_| rendezvous.send((report, sender)).is_ok()).ok()?;
        decision.await.ok()
    }
}

impl Host for ModelHost {
    fn perform<'a>(&'a self, _: &'a Worker, action: Action) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        let outcome = self.request(&format!("{action:?}"), |world| world.perform(self.name, action));
        Box::pin(ready(outcome.unwrap_or_else(Err)))
    }

    fn save(&self, journal: &Journal) -> anyhow::Result<()> {
        self.request(&format!("save {:?}", journal.step), |world| {
            world.machine(self.name).journal = Some(journal.clone())
        })
    }

    fn log(&self, _: &str) {}

    fn data_dir(&self) -> &Path {
        self.data_dir.path()
    }

    fn is_k3s_started(&self, _: &Journal) -> bool {
        self.world.lock().machine(self.name).k3s.is_running
    }

    fn client(&self, journal: &Journal, endpoint: Endpoint) -> Client {
        let name = self.name;
        let server = if endpoint == Endpoint::First || !journal.is_server() { FIRST } else { name };
        let served = self.world.clone();
        let client = self.process.client(
            move |call| format!("{name} {}", call.description()),
            move |call| served.lock().serve(server, call),
        );
        let world = self.world.clone();
        client.with_layer(move |request, send| -> Exchange {
            if world.lock().serving(server).is_none() {
                return Box::pin(ready(Err(BoxError::from("the connection was refused"))));
            }
            send(request)
        })
    }

    fn source<'a>(&'a self, journal: &'a Journal) -> LocalBoxFuture<'a, Result<Source, SourceError>> {
        Box::pin(Source::of(self.client(journal, Endpoint::K3s)))
    }

    fn is_token_accepted<'a>(&'a self, _: &'a Journal) -> LocalBoxFuture<'a, Option<bool>> {
        Box::pin(ready(self.request("GET settings", |_| true).ok()))
    }

    fn listen<'a>(&'a self, _: &'a Journal) -> LocalBoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(ready(self.open_rendezvous()))
    }

    fn report<'a>(&'a self, _: &'a Journal, report: Report) -> LocalBoxFuture<'a, Option<Decision>> {
        Box::pin(self.send_report(report))
    }
}

impl Listener for ModelListener {
    fn respond(&mut self, decision: Decision) -> LocalBoxFuture<'_, io::Result<(Report, Decision)>> {
        Box::pin(async move {
            loop {
                let (report, sender) = self.connections.recv().await.unwrap();
                if self.host.request("respond", |_| sender.send(decision).is_ok()).is_ok() {
                    return Ok::<_, io::Error>((report, decision));
                }
            }
        })
    }
}
