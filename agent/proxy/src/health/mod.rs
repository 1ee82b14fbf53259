//! Whether the backends of routes work, as evidence for the diagnosis.
//!
//! The proxy sends no request of its own, because any request may act. It judges a backend by the requests of its clients. Most
//! applications have a URL that makes them fail, so only failures that a working application would not have confirm a fault.

mod series;

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use coracle_common::evidence::responses::{Cause, Confirmation, Failures, Responses};
use coracle_routes::table::{Host, Match, PathMatch};
use http::header::{AUTHORIZATION, COOKIE, LOCATION, SET_COOKIE};
use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use tokio::time::Instant;

use self::series::Tally;
use crate::record::Record;
use crate::request::Exchange;
use crate::router::{Backend, Route};
use crate::upstream::Failure;

/// How long failures are kept after the last one.
const RETENTION: Duration = Duration::from_secs(3600);
/// How long a confirmation holds while only other requests fail.
const CONFIRMATION_VALID: Duration = Duration::from_secs(300);
/// So many first requests are remembered if they work, and later one success in each second.
const EARLY_REQUESTS: u64 = 256;
const REMEMBERED: usize = 32;
/// Different pages that must fail to count against a backend that has never worked.
const FAILED_PAGES_MIN: u32 = 3;
/// Failures of requests that should work, which together confirm a fault.
const UNEXPECTED_MIN: u32 = 3;

/// Where the site of a route begins.
pub(crate) struct FrontPage {
    /// Without a final slash.
    prefix: Box<str>,
    /// Below a wildcard, a client can choose a name that the application does not know.
    has_wildcard: bool,
}

/// The responses of one backend of one route. A success takes no lock, unless it is the first after a failure.
pub(crate) struct Health {
    created: Instant,
    requests: AtomicU64,
    errors: AtomicU64,
    /// One more than the seconds from `created` to the start of the last request that succeeded, or zero.
    last_success: AtomicU32,
    /// A redirect or the demand for a login counts here, but is no success, since broken sites send those too.
    has_worked: AtomicBool,
    has_front_worked: AtomicBool,
    has_upgraded: AtomicBool,
    /// The hashes of requests that have worked, each in the slot that it selects.
    working: [AtomicU32; REMEMBERED],
    /// Whether `streak` is set. It changes only under the lock.
    is_failing: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    streak: Option<Box<Streak>>,
    tallies: Option<Box<Tallies>>,
}

#[derive(Default)]
struct Tallies {
    server_errors: Option<Tally>,
    front_page_errors: Option<Tally>,
    large_bodies: Option<Tally>,
}

/// The failures since the last success.
struct Streak {
    first: Instant,
    last: Instant,
    status: u16,
    /// One bit for each page, by its hash.
    pages: u64,
    /// Whether another page than the front page has failed, or an upgrade if the backend has accepted one before.
    is_beyond_front: bool,
    /// Failures of requests that should work.
    unexpected: u32,
    confirmed: Option<Confirmed>,
}

/// The last failure that has confirmed the fault.
#[derive(Clone, Copy)]
struct Confirmed {
    at: Instant,
    how: Confirmation,
    /// None if the backend could not be reached for any page.
    page: Option<u32>,
}

impl FrontPage {
    pub(crate) fn new(host: &Host, matches: &Match) -> Self {
        let prefix = match &matches.path {
            PathMatch::Segments(text) | PathMatch::Characters(text) => text.trim_end_matches('/'),
            PathMatch::Any | PathMatch::Exact(_) | PathMatch::AnyCase(_) | PathMatch::Regex(_) => "",
        };
        Self { prefix: crate::path::encode(prefix).into(), has_wildcard: !matches!(host, Host::Exact(_) | Host::Any) }
    }

    /// Whether a client's request is a GET of this page.
    fn is_requested(&self, exchange: &Exchange) -> bool {
        exchange.outgoing.method == Method::GET && self.has_path(exchange)
    }

    fn has_path(&self, exchange: &Exchange) -> bool {
        let path = exchange.target.path();
        path.strip_suffix('/').unwrap_or(path) == &*self.prefix
    }
}

impl Default for Health {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            requests: AtomicU64::new(0),
            errors: AtomicU64::new(0),
            last_success: AtomicU32::new(0),
            has_worked: AtomicBool::new(false),
            has_front_worked: AtomicBool::new(false),
            has_upgraded: AtomicBool::new(false),
            working: Default::default(),
            is_failing: AtomicBool::new(false),
            state: Mutex::default(),
        }
    }
}

/// Accounts for the status that a backend, or the attempt to reach it, has given a request.
pub(crate) fn count(
    route: &Route,
    backend: &Backend,
    exchange: &Exchange,
    record: &Record,
    status: u16,
    received: Result<&HeaderMap, &Failure>,
) {
    let health = &backend.health;
    let is_early = health.requests.fetch_add(1, Relaxed) < EARLY_REQUESTS;
    let is_working = status < 400 || matches!(status, 401 | 403);
    if received.is_ok() && health.is_failing.load(Relaxed) {
        health.refute(is_working.then(|| page(exchange)));
    }
    if status == 101 {
        health.has_upgraded.store(true, Relaxed);
    } else if is_working && !health.has_front_worked.load(Relaxed) && route.front.is_requested(exchange) {
        health.has_front_worked.store(true, Relaxed);
    }
    match status {
        ..300 | 304 => {
            let should_remember = health.succeed(record.started) || is_early;
            if should_remember {
                health.remember(exchange);
            }
        }
        413 => health.tally(status, |tallies| &mut tallies.large_bodies),
        300..500 => {
            if is_early && is_working {
                health.remember(exchange);
            }
            let is_loop = || status < 400 && received.is_ok_and(|headers| leads_back(exchange, headers));
            // A WebSocket server refuses every plain request.
            let is_site = !health.has_upgraded.load(Relaxed) || health.has_front_worked.load(Relaxed);
            if is_site && route.front.is_requested(exchange) && (matches!(status, 400 | 403 | 404) || is_loop()) {
                health.tally(status, |tallies| &mut tallies.front_page_errors);
            }
        }
        500.. => {
            health.errors.fetch_add(1, Relaxed);
            // The rules for routes report an invalid backend.
            if is_server_fault(status) && backend.upstream.endpoints.is_some() {
                health.tally(status, |tallies| &mut tallies.server_errors);
                let cause = received.map_or_else(cause, |_| Cause::Response);
                health.fail(&route.front, exchange, Confirmation { status, cause });
            }
        }
    }
}

/// Accounts for a response of the route's filters. Only their limit for bodies says something about the application.
pub(crate) fn count_filtered(route: &Route, exchange: &Exchange, record: &Record, status: u16) {
    if status == 413
        && let Some(backend) = route.backends.choose()
    {
        count(route, backend, exchange, record, status, Err(&Failure::Upload(StatusCode::PAYLOAD_TOO_LARGE)));
    }
}

/// Whether a redirect names the URL that was requested, and sets no cookie that could change the next response.
fn leads_back(exchange: &Exchange, response: &HeaderMap) -> bool {
    let is_same = |location: &str| location == exchange.target.as_str() || location == exchange.url(&exchange.target);
    !response.contains_key(SET_COOKIE) && response.get(LOCATION).and_then(|it| it.to_str().ok()).is_some_and(is_same)
}

/// Accounts for a request to the route's authentication server. Its responses depend on the client, so only a failure to
/// reach it counts.
pub(crate) fn count_authentication(record: &Record, failure: Option<&Failure>) {
    let Some(stats) = &record.stats else { return };
    let health = stats.authentication.get_or_init(Box::default);
    let Some(failure) = failure else {
        health.succeed(record.started);
        return;
    };
    let cause = cause(failure);
    if is_unreachable(cause) {
        let mut state = health.state.lock();
        let streak = health.extend(&mut state, 500);
        streak.confirmed = Some(Confirmed { at: streak.last, how: Confirmation { status: 500, cause }, page: None });
    }
}

impl Health {
    fn fail(&self, front: &FrontPage, exchange: &Exchange, how: Confirmation) {
        let (page, request) = (page(exchange), request(exchange));
        let has_request_worked = self.slot(request).load(Relaxed) == request;
        let is_front = front.is_requested(exchange) && exchange.target.query().is_none();
        let mut state = self.state.lock();
        let streak = self.extend(&mut state, how.status);
        streak.pages |= 1 << (page % u64::BITS);
        streak.is_beyond_front |= has_request_worked;
        // The clients of a WebSocket server stay connected, so it may work although all plain requests fail.
        let has_upgraded = self.has_upgraded.load(Relaxed);
        streak.is_beyond_front |= if has_upgraded { exchange.outgoing.is_upgrade } else { !front.has_path(exchange) };
        let should_work = if self.has_worked.load(Relaxed) {
            has_request_worked || is_front && !front.has_wildcard
        } else {
            is_front || streak.pages.count_ones() >= FAILED_PAGES_MIN
        };
        if is_unreachable(how.cause) {
            streak.confirmed = Some(Confirmed { at: streak.last, how, page: None });
        } else if should_work && how.cause != Cause::Unknown {
            streak.unexpected = streak.unexpected.saturating_add(1);
            if streak.unexpected >= UNEXPECTED_MIN {
                streak.confirmed = Some(Confirmed { at: streak.last, how, page: Some(page) });
            }
        }
    }

    /// Ends a confirmation that a response contradicts. A site behind a login may have no success for long after its repair.
    fn refute(&self, working_page: Option<u32>) {
        if let Some(streak) = &mut self.state.lock().streak
            && streak.confirmed.take_if(|it| it.page.is_none() || it.page == working_page).is_some()
        {
            streak.unexpected = 0;
        }
    }

    /// Returns whether this is the first success of its second.
    fn succeed(&self, started: Instant) -> bool {
        if self.is_failing.load(Relaxed) {
            self.end(&mut self.state.lock());
        }
        let second = seconds(started - self.created).saturating_add(1);
        let is_first = self.last_success.load(Relaxed) < second;
        if is_first {
            self.last_success.fetch_max(second, Relaxed);
        }
        is_first
    }

    fn remember(&self, exchange: &Exchange) {
        self.has_worked.store(true, Relaxed);
        let request = request(exchange);
        self.slot(request).store(request, Relaxed);
    }

    fn tally(&self, status: u16, select: fn(&mut Tallies) -> &mut Option<Tally>) {
        let mut state = self.state.lock();
        let slot = select(state.tallies.get_or_insert_default());
        Tally::add(slot, Instant::now(), status, self.requests.load(Relaxed));
    }

    fn slot(&self, hash: u32) -> &AtomicU32 {
        &self.working[hash as usize % REMEMBERED]
    }

    /// Adds a failure.
    fn extend<'a>(&self, state: &'a mut State, status: u16) -> &'a mut Streak {
        let now = Instant::now();
        self.expire(state, now);
        self.is_failing.store(true, Relaxed);
        let streak = state.streak.get_or_insert_with(|| {
            Box::new(Streak {
                first: now,
                last: now,
                status,
                pages: 0,
                is_beyond_front: false,
                unexpected: 0,
                confirmed: None,
            })
        });
        streak.last = now;
        streak.status = status;
        streak
    }

    fn end(&self, state: &mut State) {
        self.is_failing.store(false, Relaxed);
        state.streak = None;
    }

    fn expire(&self, state: &mut State, now: Instant) {
        if state.streak.as_ref().is_some_and(|streak| now - streak.last > RETENTION) {
            self.end(state);
        }
    }

    /// The figures without any names. None if there was no request.
    pub(crate) fn responses(&self) -> Option<Responses> {
        let now = Instant::now();
        let mut state = self.state.lock();
        self.expire(&mut state, now);
        let failures = state.streak.as_ref().map(|streak| Failures {
            first: seconds(now - streak.first),
            last: seconds(now - streak.last),
            status: streak.status,
            is_front_only: !streak.is_beyond_front,
            confirmation: streak.confirmed.filter(|it| streak.last - it.at < CONFIRMATION_VALID).map(|it| it.how),
        });
        let success = self.last_success.load(Relaxed).checked_sub(1);
        let last_success = success.map(|second| seconds(now - self.created).saturating_sub(second));
        let (requests, errors) = (self.requests.load(Relaxed), self.errors.load(Relaxed));
        let is_used = requests > 0 || last_success.is_some() || failures.is_some();
        let series =
            |select: fn(&Tallies) -> &Option<Tally>| select(state.tallies.as_deref()?).as_ref()?.read(now, requests);
        is_used.then(|| Responses {
            requests,
            errors,
            last_success,
            has_front_worked: self.has_front_worked.load(Relaxed),
            failures,
            server_errors: series(|tallies| &tallies.server_errors),
            front_page_errors: series(|tallies| &tallies.front_page_errors),
            large_bodies: series(|tallies| &tallies.large_bodies),
            ..Responses::default()
        })
    }
}

/// 501 and 505 refuse the client's method or version.
fn is_server_fault(status: u16) -> bool {
    status >= 500 && !matches!(status, 501 | 505)
}

fn cause(failure: &Failure) -> Cause {
    match failure {
        Failure::NoEndpoint | Failure::Unresolved(_) => Cause::NoAddress,
        Failure::Connect(..) | Failure::Unreachable(_) => Cause::Connection,
        Failure::Tls(..) => Cause::Handshake,
        Failure::Exchange(_) | Failure::IdentityCoding => Cause::Protocol,
        Failure::Timeout => Cause::Timeout,
        _ => Cause::Unknown,
    }
}

/// No client can cause these failures, because they precede its request.
fn is_unreachable(cause: Cause) -> bool {
    matches!(cause, Cause::NoAddress | Cause::Connection | Cause::Handshake)
}

fn page(exchange: &Exchange) -> u32 {
    hash((exchange.authority.as_bytes(), exchange.target.path()))
}

/// Tells the requests for a page apart. Many applications fail on an odd query, or without credentials, instead of refusing.
fn request(exchange: &Exchange) -> u32 {
    let outgoing = &exchange.outgoing;
    let credentials = [AUTHORIZATION, COOKIE].map(|name| outgoing.headers.contains_key(name));
    hash((page(exchange), exchange.target.query(), &outgoing.method, outgoing.is_upgrade, credentials))
}

/// It is never zero, which marks an empty slot.
fn hash(value: impl Hash) -> u32 {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(value);
    u32::try_from(hash >> 32).unwrap_or_default().max(1)
}

fn seconds(duration: Duration) -> u32 {
    u32::try_from(duration.as_secs()).unwrap_or(u32::MAX)
}
