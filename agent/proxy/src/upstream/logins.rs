//! Logins with NTLM or Negotiate, which authenticate a connection instead of a request (RFC 4559, 6).
//!
//! A connection that has carried such credentials or such a challenge enters no pool but that of the client's own connection. From
//! then on, all requests of that visitor for that backend use this pool and the same endpoint.

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};
use std::sync::{Arc, OnceLock, Weak};

use http::header::{AUTHORIZATION, FORWARDED, PROXY_AUTHORIZATION, WWW_AUTHENTICATE};
use http::{HeaderMap, HeaderName};
use parking_lot::Mutex;

use super::pool::MAX_BOUND;
use super::registry::Endpoints;
use super::{Pool, Upstream};
use crate::{clients, headers};

const SCHEMES: [&[u8]; 5] = [b"NTLM", b"Negotiate", b"Kerberos", b"Nego2", b"CredSSP"];
/// A proxy in front may send several visitors over one connection, and names each in one of these headers. They need no trust,
/// because they only divide what belongs to that connection.
static VISITOR_HEADERS: [HeaderName; 4] = [headers::X_FORWARDED_FOR, headers::X_REAL_IP, FORWARDED, clients::HEADER];

/// The logins of one client connection, which end with it.
#[derive(Default)]
pub(crate) struct Logins {
    hasher: RandomState,
    state: OnceLock<Box<State>>,
}

#[derive(Default)]
struct State {
    pool: Arc<Pool>,
    /// The most recently used last. A visitor whose entry is dropped has to log in again.
    all: Mutex<VecDeque<Login>>,
}

struct Login {
    visitor: u64,
    backend: Weak<Endpoints>,
    /// The token of the endpoint.
    endpoint: u64,
}

/// The sender of a request.
#[derive(Clone)]
pub(crate) struct Visitor {
    logins: Arc<Logins>,
    pub(super) id: u64,
}

impl Login {
    fn is_of(&self, visitor: &Visitor, backend: &Arc<Endpoints>) -> bool {
        self.visitor == visitor.id && std::ptr::eq(self.backend.as_ptr(), Arc::as_ptr(backend))
    }
}

impl Visitor {
    /// Needs the headers as the client sent them.
    pub(crate) fn new(logins: Arc<Logins>, request: &HeaderMap) -> Self {
        let mut hasher = logins.hasher.build_hasher();
        for (index, name) in VISITOR_HEADERS.iter().enumerate() {
            request.get_all(name).iter().for_each(|value| (index, value.as_bytes()).hash(&mut hasher));
        }
        Self { logins, id: hasher.finish() }
    }

    /// The token of the endpoint at which the visitor has begun a login.
    pub(crate) fn endpoint(&self, upstream: &Upstream) -> Option<u64> {
        let all = self.logins.state.get()?.all.lock();
        let backend = upstream.endpoints.as_ref()?;
        all.iter().find(|login| login.is_of(self, backend)).map(|login| login.endpoint)
    }

    pub(super) fn pool(&self) -> &Arc<Pool> {
        &self.state().pool
    }

    pub(super) fn bind(&self, backend: &Arc<Endpoints>, endpoint: u64) {
        let mut all = self.state().all.lock();
        all.retain(|login| !login.is_of(self, backend));
        if all.len() == MAX_BOUND {
            all.pop_front();
        }
        all.push_back(Login { visitor: self.id, backend: Arc::downgrade(backend), endpoint });
    }

    fn state(&self) -> &State {
        self.logins.state.get_or_init(Box::default)
    }
}

pub(super) fn has_credentials(request: &HeaderMap) -> bool {
    names_scheme(request, &AUTHORIZATION) || names_scheme(request, &PROXY_AUTHORIZATION)
}

/// Whether a response begins or continues a login that needs the same connection again.
pub(crate) fn has_challenge(response: &HeaderMap) -> bool {
    names_scheme(response, &WWW_AUTHENTICATE)
}

/// Any separator may follow the scheme, since a backend may be less strict than the standard.
fn names_scheme(fields: &HeaderMap, name: &HeaderName) -> bool {
    headers::list(fields, name).any(|member| {
        SCHEMES.iter().any(|scheme| member.get(..scheme.len()).is_some_and(|start| start.eq_ignore_ascii_case(scheme)))
    })
}
