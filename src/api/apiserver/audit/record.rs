//! One request from its arrival to the last byte of its answer.

use super::event::{self, Event, ObjectReference, Origin, Outcome};
use super::payload::{self, Payload, Recording};
use super::policy::{Decision, Level, Stage};
use super::{Auditor, Refused};
use crate::routing::query::{self, Query};
use crate::routing::request::RequestInfo;
use crate::transport::listener::RemoteAddress;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::status::Status;
use coracle_auth::Identity;
use futures::FutureExt;
use futures::future::BoxFuture;
use http::{Request, Response};
use jiff::Timestamp;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;

tokio::task_local! {
    /// The request that this task works on, if it is recorded.
    static CURRENT: Arc<Record>;
}

/// Adds an annotation to the events of the request that this task works on. The first text of a key stays. Without a record
/// nothing is done, and `text` is not called.
pub fn annotate(key: impl Into<Cow<'static, str>>, text: impl FnOnce() -> String) {
    // No record, no annotation.
    let _ = CURRENT.try_with(|record| record.state.lock().annotations.entry(key.into()).or_insert_with(text).len());
}

/// Whether the request that this task works on is recorded: what only annotations need can be left out otherwise.
pub fn is_recorded() -> bool {
    CURRENT.try_with(|_| ()).is_ok()
}

/// Whether that request is recorded with its object. Otherwise annotations must not quote the object.
pub fn records_objects() -> bool {
    CURRENT.try_with(|record| record.origin.level >= Level::Request).unwrap_or(false)
}

/// Makes the request that this task works on last until `work` is done, e.g. the session behind an answer that switched protocols.
pub fn lasting<F: Future>(work: F) -> impl Future<Output = F::Output> {
    let record = CURRENT.try_with(Arc::clone).ok();
    async move {
        let result = work.await;
        drop(record);
        result
    }
}

/// The last event of a request is made when nobody holds its record any longer.
pub struct Record {
    auditor: Auditor,
    origin: Arc<Origin>,
    omit_stages: Vec<Stage>,
    /// Watches, logs, exec and the like.
    is_long_running: bool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    outcome: Option<Outcome>,
    sent: Option<Recording>,
    answered: Option<Recording>,
    annotations: BTreeMap<Cow<'static, str>, String>,
    is_complete: bool,
}

impl Record {
    /// A record of the request, if the policy wants one. What has no proper path is refused before it is anybody's business.
    pub fn begin(auditor: &Auditor, request: &Request<Body>, audit_id: &str) -> Option<Arc<Record>> {
        let (headers, uri, extensions) = (request.headers(), request.uri(), request.extensions());
        let path = query::decode(uri.path(), false)?;
        let info = RequestInfo::new(request.method(), &path, &Query::parse(uri.query())).ok()?;
        let caller = extensions.get::<Identity>().or_else(|| extensions.get::<Refused>()?.caller.as_ref());
        let user = caller.map(|caller| caller.impersonator().unwrap_or(caller.user()));
        let Decision { level, omit_stages, omit_managed_fields } = auditor.policy().decide(user, &info.attributes());
        if level == Level::None {
            return None;
        }
        let origin = Origin {
            level,
            omit_managed_fields,
            audit_id: audit_id.to_owned(),
            uri: uri.path_and_query().map_or(uri.path(), |text| text.as_str()).to_owned(),
            verb: info.verb.to_owned(),
            caller: caller.cloned(),
            source_ips: event::source_ips(headers, extensions.get::<RemoteAddress>().map(|peer| peer.0.ip())),
            user_agent: event::user_agent(headers),
            object: info.is_resource.then(|| ObjectReference::new(&info)),
            received: Timestamp::now(),
        };
        let is_long_running = info.is_long_running();
        let (auditor, origin) = (auditor.clone(), Arc::new(origin));
        Some(Arc::new(Record { auditor, origin, omit_stages, is_long_running, state: Mutex::default() }))
    }

    /// Runs the request.
    pub async fn run(
        self: Arc<Record>,
        request: Request<Body>,
        handle: impl FnOnce(Request<Body>) -> BoxFuture<'static, Response<Body>>,
    ) -> Response<Body> {
        if self.origin.caller.is_none() {
            return self.refuse(handle(request).await).await;
        }
        if !self.reach(Stage::RequestReceived).await {
            self.state.lock().is_complete = true;
            return Status::internal("failed to store audit event").into_response();
        }
        let handled = AssertUnwindSafe(handle(self.keep_sent(request))).catch_unwind();
        match CURRENT.scope(self.clone(), handled).await {
            Ok(response) => self.answer(response).await,
            Err(panic) => {
                self.state.lock().outcome = Some(Outcome::Panicked);
                self.reach(Stage::Panic).await;
                self.state.lock().is_complete = true;
                resume_unwind(panic)
            }
        }
    }

    /// Whoever could not be authenticated makes one event, as upstream has it.
    async fn refuse(&self, response: Response<Body>) -> Response<Body> {
        self.keep_answer(&response);
        self.reach(Stage::ResponseStarted).await;
        self.state.lock().is_complete = true;
        response
    }

    /// Has the object of the request kept: all of it for its level, its metadata to complete the reference of a new one.
    fn keep_sent(&self, request: Request<Body>) -> Request<Body> {
        let is_wanted = self.origin.level >= Level::Request || matches!(&*self.origin.verb, "create" | "update");
        if !is_wanted || self.is_long_running || self.origin.object.is_none() {
            return request;
        }
        let (parts, body) = request.into_parts();
        let (body, recording) = payload::record(body, &parts.headers, true, ());
        self.state.lock().sent = recording;
        Request::from_parts(parts, body)
    }

    /// Keeps code and, if it is there at once, what the events need of the answer. Returns whether it is.
    fn keep_answer(&self, response: &Response<Body>) -> bool {
        let code = response.status();
        let mut state = self.state.lock();
        state.outcome = Some(Outcome::Code(code.as_u16()));
        let Some(bytes) = response.body().whole() else { return false };
        let may_be_status = !code.is_success() || matches!(&*self.origin.verb, "delete" | "deletecollection");
        let is_wanted = self.origin.level == Level::RequestResponse && self.origin.object.is_some();
        if (is_wanted || may_be_status) && !bytes.is_empty() {
            let payload = Payload::whole(response.headers(), bytes);
            state.answered = payload.map(|payload| Arc::new(Mutex::new(payload)));
        }
        true
    }

    async fn answer(self: Arc<Record>, response: Response<Body>) -> Response<Body> {
        let is_whole = self.keep_answer(&response);
        if self.is_long_running {
            self.reach(Stage::ResponseStarted).await;
        }
        if !is_whole {
            let keep = self.origin.level == Level::RequestResponse && !self.is_long_running;
            let (parts, body) = response.into_parts();
            let (body, recording) = payload::record(body, &parts.headers, keep, self.clone());
            self.state.lock().answered = recording;
            return Response::from_parts(parts, body);
        }
        if response.status() != http::StatusCode::SWITCHING_PROTOCOLS {
            self.reach(Stage::ResponseComplete).await;
            self.state.lock().is_complete = true;
        }
        response
    }

    /// Hands the event of a stage over. False when the request may not go on.
    async fn reach(&self, stage: Stage) -> bool {
        match self.event(stage) {
            Some(event) => self.auditor.put(event).await,
            None => true,
        }
    }

    fn event(&self, stage: Stage) -> Option<Arc<Event>> {
        if self.omit_stages.contains(&stage) {
            return None;
        }
        let state = self.state.lock();
        let kept = |recording: &Option<Recording>| recording.as_ref().map(|recording| recording.lock().clone());
        Some(Arc::new(Event {
            origin: self.origin.clone(),
            stage,
            at: if stage == Stage::RequestReceived { self.origin.received } else { Timestamp::now() },
            outcome: state.outcome,
            sent: kept(&state.sent),
            answered: kept(&state.answered),
            annotations: state.annotations.clone(),
        }))
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        let state = self.state.get_mut();
        if state.is_complete {
            return;
        }
        let is_early = state.outcome.is_none();
        state.outcome.get_or_insert(Outcome::ClosedEarly);
        let started = (is_early && self.is_long_running).then(|| self.event(Stage::ResponseStarted)).flatten();
        for event in started.into_iter().chain(self.event(Stage::ResponseComplete)) {
            self.auditor.offer(&event);
        }
    }
}
