//! The endpoints of a Service in turn. Without it, calls that follow each other would all reuse the connection to one of them.

use super::dial::{Dialer, Target};
use super::endpoints::{self, Endpoints};
use parking_lot::Mutex;
use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// How long a list of endpoints is used. Making it reads all EndpointSlices of the namespace.
const MAX_AGE: Duration = Duration::from_secs(1);
/// How long an endpoint is skipped after a call without a response. The pods of a dead node stay ready for about a minute.
const EJECTION_TIME: Duration = Duration::from_secs(30);

/// Chooses the endpoint of each call.
#[derive(Default)]
pub(crate) struct Rotation(Mutex<State>);

#[derive(Default)]
struct State {
    ready: Vec<SocketAddr>,
    read_at: Option<Instant>,
    turn: usize,
    ejected: HashMap<SocketAddr, Instant>,
}

/// The endpoint of one call. Dropping it ejects the endpoint if the call has failed or timed out, but not if it was cancelled.
pub(crate) struct Turn<'a> {
    rotation: &'a Rotation,
    pub(crate) endpoint: SocketAddr,
    deadline: Instant,
    /// None while the call runs.
    pub(crate) has_responded: Option<bool>,
}

impl Rotation {
    /// The ready endpoint whose turn it is; none if the target has none that is not ejected.
    pub(crate) fn next(&self, dialer: &Dialer, target: &Target, deadline: Instant) -> Option<Turn<'_>> {
        let Target::Service { namespace, name, port } = target else { return None };
        let mut state = self.0.lock();
        if state.read_at.is_none_or(|at| at.elapsed() > MAX_AGE) {
            state.ready = match endpoints::of_service(dialer.objects(), namespace, name, *port) {
                Ok(Endpoints::Addresses(ready)) => ready.iter().map(|ready| ready.address).collect(),
                // The next dial reports the error.
                Ok(Endpoints::Name(_)) | Err(_) => Vec::new(),
            };
            state.read_at = Some(Instant::now());
            state.ejected.retain(|_, since| since.elapsed() < EJECTION_TIME);
        }
        let count = state.ready.len();
        let mut turns = (1..=count).map(|step| (state.turn + step) % count);
        let turn = turns.find(|turn| !state.ejected.contains_key(&state.ready[*turn]))?;
        state.turn = turn;
        Some(Turn { rotation: self, endpoint: state.ready[turn], deadline, has_responded: None })
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let has_failed = self.has_responded.map_or_else(|| Instant::now() >= self.deadline, |responded| !responded);
        if has_failed {
            self.rotation.0.lock().ejected.insert(self.endpoint, Instant::now());
        }
    }
}
