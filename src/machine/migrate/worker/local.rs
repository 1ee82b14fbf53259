//! The machine on which the worker runs.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Client;
use coracle_common::dns::resolve::Resolver;
use coracle_common::join::JoinToken;
use coracle_common::routes;
use futures::future::LocalBoxFuture;
use http::{Request, header};

use super::actions::Actions;
use super::host::{Action, Endpoint, Host, Listener};
use super::{Installer, Worker, coracle_client, k3s_kubeconfig};
use crate::paths;
use crate::source::{Source, SourceError};
use crate::switch::journal::Journal;
use crate::switch::machines;
use crate::switch::rendezvous::{self, Decision, Rendezvous, Report};
use crate::switch::service::Unit;

pub(super) struct LocalHost {
    pub log: File,
    pub installer: Box<dyn Installer>,
}

impl Host for LocalHost {
    fn perform<'a>(&'a self, worker: &'a Worker, action: Action) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        Box::pin(Actions { worker, journal: &worker.journal, installer: &*self.installer }.perform(action))
    }

    fn save(&self, journal: &Journal) -> anyhow::Result<()> {
        Ok(journal.save()?)
    }

    fn log(&self, text: &str) {
        // A power cut would leave zeros in place of the warnings of steps that are not repeated.
        let _ = (&self.log).write_all(format!("{text}\n").as_bytes()).and_then(|()| self.log.sync_data());
    }

    fn data_dir(&self) -> &Path {
        paths::data_dir()
    }

    fn is_k3s_started(&self, journal: &Journal) -> bool {
        Unit::k3s(&journal.k3s).is_started()
    }

    fn client(&self, journal: &Journal, endpoint: Endpoint) -> Client {
        match endpoint {
            Endpoint::First if !journal.is_first() => {
                machines::client(k3s_kubeconfig(&journal.k3s), Some(journal.address))
            }
            Endpoint::First | Endpoint::K3s => machines::client(k3s_kubeconfig(&journal.k3s), None),
            Endpoint::Coracle => coracle_client(journal),
        }
    }

    fn source<'a>(&'a self, journal: &'a Journal) -> LocalBoxFuture<'a, Result<Source, SourceError>> {
        Box::pin(Source::open(std::slice::from_ref(&journal.k3s.kubeconfig)))
    }

    fn is_token_accepted<'a>(&'a self, journal: &'a Journal) -> LocalBoxFuture<'a, Option<bool>> {
        Box::pin(try_token(journal, self.client(journal, Endpoint::First)))
    }

    fn listen<'a>(&'a self, journal: &'a Journal) -> LocalBoxFuture<'a, io::Result<Box<dyn Listener>>> {
        Box::pin(async move {
            let listening = Rendezvous::listen(journal.address, journal.secret.clone()).await;
            listening.map(|rendezvous| Box::new(rendezvous) as Box<dyn Listener>)
        })
    }

    fn report<'a>(&'a self, journal: &'a Journal, report: Report) -> LocalBoxFuture<'a, Option<Decision>> {
        Box::pin(async move { rendezvous::report(journal.address, &journal.secret, &report).await })
    }
}

impl Listener for Rendezvous {
    fn respond(&mut self, decision: Decision) -> LocalBoxFuture<'_, io::Result<(Report, Decision)>> {
        Box::pin(self.next(decision))
    }
}

async fn try_token(journal: &Journal, first: Client) -> Option<bool> {
    let Some(Ok(token)) = journal.token.as_deref().map(JoinToken::parse) else { return Some(false) };
    // The address needs no name server.
    let login = match token.connect(&Resolver::new("/dev/null".into()), &journal.address.to_string()).await {
        Ok((_, login)) => login,
        Err(error) => return error.is_final().then_some(false),
    };
    let request = Request::get(routes::JOIN_SETTINGS.path).header(header::AUTHORIZATION, login.authorization());
    let Ok(request) = request.body(Body::empty()) else { return Some(false) };
    match first.open(request).await {
        Ok(_) => Some(true),
        Err(error) => matches!(error.code(), Some(401 | 403)).then_some(false),
    }
}
