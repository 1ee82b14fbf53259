//! Runs the leader's real task against a [`World`], and disturbs one of its requests.

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::testing::scripted;
use coracle_apimachinery::client::{Api, Exchange, Informers};
use coracle_controller_runtime::Recorder;
use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};
use http::{Request, Response};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::world::World;
use crate::settings::Settings;
use crate::{Host, Repository, Situation};

const LATENCY: Duration = Duration::from_millis(1);

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Fault {
    /// The request has no effect.
    Failure,
    LostResponse,
    /// The request is the last of its leader to have an effect.
    EndOfTerm,
}

/// It names its request by a description and a count, since concurrent requests have no fixed order.
#[derive(Clone, Debug)]
pub struct Interruption {
    pub fault: Fault,
    pub request: String,
    pub earlier: usize,
}

pub struct Trial {
    pub world: World,
    /// It is taken when it happens.
    pub interruption: Option<Interruption>,
    pub requests: Vec<String>,
}

struct Server;

impl Host for Server {
    fn situation(&self) -> BoxFuture<'_, Situation> {
        ready(Situation::default()).boxed()
    }

    fn repository(&self) -> Result<Repository, String> {
        Ok(Repository { location: "s3:bucket".to_owned(), ..Repository::default() })
    }

    fn forget_recovery(&self) {}
}

impl Trial {
    fn record(&mut self, request: String) -> Option<Fault> {
        let requests = &self.requests;
        let due = self.interruption.take_if(|it| it.request == request && it.earlier == count(requests, &request));
        self.requests.push(request);
        due.map(|it| it.fault)
    }
}

/// Begins a new term, with empty caches, whenever one has ended.
pub async fn lead(trial: Arc<Mutex<Trial>>, settings: Settings) {
    loop {
        let term = CancellationToken::new();
        let _guard = term.clone().drop_guard();
        let api = connect(trial.clone(), term.clone());
        let events = Recorder::new().0.events(&api, "test");
        let runner = crate::runner::run(api, events, settings.clone(), Arc::new(Server)).boxed();
        term.run_until_cancelled(runner).await;
    }
}

pub fn count(requests: &[String], request: &str) -> usize {
    requests.iter().filter(|other| other.as_str() == request).count()
}

fn connect(trial: Arc<Mutex<Trial>>, term: CancellationToken) -> Api {
    let watched = trial.clone();
    let watches = scripted(Vec::new()).0.with_layer(move |request, _| -> Exchange {
        let body = watched.lock().world.store.list_or_watch(request.uri());
        ready(Ok::<_, BoxError>(Response::new(body))).boxed()
    });
    let informers = Informers::new(watches, term.clone(), Default::default());
    let client = scripted(Vec::new())
        .0
        .with_layer(move |request, _| -> Exchange { exchange(trial.clone(), term.clone(), request).boxed() });
    Api::new(client, informers)
}

async fn exchange(
    trial: Arc<Mutex<Trial>>,
    term: CancellationToken,
    request: Request<Body>,
) -> Result<Response<Body>, BoxError> {
    tokio::time::sleep(LATENCY).await;
    if term.is_cancelled() {
        return pending().await;
    }
    let body = request.body().whole().unwrap();
    let fault = trial.lock().record(describe(&request, &body));
    let served: Result<Vec<u8>, u16> = match fault {
        Some(Fault::Failure) => Err(503),
        _ => trial.lock().world.serve(request.method().as_str(), request.uri(), &body),
    };
    match (fault, served) {
        (Some(Fault::LostResponse), _) => Err(BoxError::from("the connection was reset")),
        (Some(Fault::EndOfTerm), _) => {
            term.cancel();
            pending().await
        }
        (_, Ok(bytes)) => Ok(Response::new(Body::full(bytes))),
        (_, Err(code)) => Ok(Response::builder().status(code).body(Body::empty()).unwrap()),
    }
}

/// The node's action or else the method, and the path.
fn describe(request: &Request<Body>, body: &[u8]) -> String {
    let body = String::from_utf8_lossy(body);
    let action = body.split_once("\"action\":").and_then(|(_, rest)| rest.split('"').nth(1));
    format!("{} {}", action.unwrap_or(request.method().as_str()), request.uri().path())
}
