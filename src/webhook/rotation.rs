//! The endpoints of a Service in turn. Without it, calls that follow each other would all reuse the connection to one of them.

use super::dial::{Dialer, Target};
use super::endpoints::{self, Endpoints};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// How long a list of endpoints is used. Making it reads all EndpointSlices of the namespace.
const MAX_AGE: Duration = Duration::from_secs(1);

/// Chooses the endpoint of each call.
#[derive(Default)]
pub(crate) struct Rotation(Mutex<State>);

#[derive(Default)]
struct State {
    ready: Vec<SocketAddr>,
    read_at: Option<Instant>,
    turn: usize,
}

impl Rotation {
    /// The ready endpoint whose turn it is; none if the target has no such endpoints.
    pub(crate) fn next(&self, dialer: &Dialer, target: &Target) -> Option<SocketAddr> {
        let Target::Service { namespace, name, port } = target else { return None };
        let mut state = self.0.lock();
        if state.read_at.is_none_or(|at| at.elapsed() > MAX_AGE) {
            state.ready = match endpoints::of_service(dialer.objects(), namespace, name, *port) {
                Ok(Endpoints::Addresses(ready)) => ready.iter().map(|ready| ready.address).collect(),
                // The next dial reports the error.
                Ok(Endpoints::Name(_)) | Err(_) => Vec::new(),
            };
            state.read_at = Some(Instant::now());
        }
        state.turn = (state.turn + 1).checked_rem(state.ready.len())?;
        state.ready.get(state.turn).copied()
    }
}
