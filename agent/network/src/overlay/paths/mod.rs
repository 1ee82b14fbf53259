//! Which path the packets of pods take to each other node: the direct one, or the relay of a server.
//!
//! A pod range moves to the relay only when its direct path stays silent while its node responds through the relay. Silence alone
//! moves nothing, in either direction. A direct path is probed only on events, such as a new Node or an echo request of
//! `reachability` that got no response.
//!
//! The direct path of a pair that needs [encryption](super::encryption) is WireGuard. Without that, the pair has only the relay.
//!
//! | module | what it holds |
//! | --- | --- |
//! | here | [`Paths`], the handle that the other parts share |
//! | `targets` | the pod ranges that need a path (pure) |
//! | `choice` | the path to one range, and what to send next (pure) |
//! | `message` | what two nodes send each other through the relay |
//! | `selector` | the task that drives the choices |
//! | `echoes` | its echo requests, to which any kernel responds |
//! | `backend` | what it needs from VXLAN or WireGuard |
//! | `vxlan` | the direct probes and the relayed packets of VXLAN |

mod backend;
mod choice;
mod echoes;
mod message;
mod selector;
pub(super) mod targets;
pub(crate) mod vxlan;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coracle_common::overlay::paths::PeerPath;
use coracle_relay::transport::{Relay, Route};
use ipnet::IpNet;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub(crate) use backend::{Backend, View};
use message::Message;
pub(crate) use selector::Selector;
pub use targets::Target;

/// Further events are dropped, as the packets that caused them might have been.
const EVENTS_MAX: usize = 4096;
/// How long a measurement waits for responses.
const MEASUREMENT_TIME: Duration = Duration::from_millis(500);

#[derive(Debug)]
enum Event {
    /// The paths to this node are to be probed.
    Retry(String),
    /// The round trips are to be measured.
    Measure,
    /// A probe of the direct path got its response.
    Response { range: IpNet, stamp: u32 },
    /// A probe of the other node arrived directly. `is_relayed` describes that node's route to this one.
    Probed { range: IpNet, is_relayed: bool },
    /// A message of this node arrived through the relay.
    Message(String, Message),
}

/// The inputs and the results of the choice of paths. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Paths(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// The latest view, until the selector has taken it.
    view: Mutex<Option<View>>,
    events: Mutex<Vec<Event>>,
    changed: Notify,
    table: watch::Sender<BTreeMap<String, PeerPath>>,
    /// Cancelled when the table reflects the first view.
    known: CancellationToken,
}

impl Paths {
    /// Has the paths to a node probed now, because one of them may have failed or opened.
    pub(crate) fn retry(&self, node: &str) {
        self.push(Event::Retry(node.to_owned()));
    }

    /// Reports the response to a [`Backend::probe`].
    pub(crate) fn responded(&self, range: IpNet, stamp: u32) {
        self.push(Event::Response { range, stamp });
    }

    /// Follows the path to each other node.
    pub(crate) fn subscribe(&self) -> watch::Receiver<BTreeMap<String, PeerPath>> {
        self.0.table.subscribe()
    }

    /// Waits until a node that has no path in the table needs none.
    pub(crate) async fn known(&self) {
        self.0.known.cancelled().await;
    }

    /// The paths with fresh round trips, and with the servers that relay.
    pub(crate) async fn measure(&self, relay: &Relay) -> BTreeMap<String, PeerPath> {
        let has_peers = !self.0.table.borrow().is_empty();
        if has_peers {
            self.push(Event::Measure);
            tokio::time::sleep(MEASUREMENT_TIME).await;
        }
        let mut table = self.0.table.borrow().clone();
        for (node, peer) in table.iter_mut().filter(|(_, peer)| peer.path.uses_relay()) {
            if let Route::Through(server) = relay.route(node) {
                peer.server = Some(server);
            }
        }
        table
    }

    pub(super) fn set_view(&self, view: View) {
        *self.0.view.lock() = Some(view);
        self.0.changed.notify_one();
    }

    fn push(&self, event: Event) {
        let mut events = self.0.events.lock();
        // Requests of other nodes must not displace the responses that keep a path direct.
        let is_unsolicited = matches!(event, Event::Probed { .. } | Event::Message(..));
        let limit = if is_unsolicited { EVENTS_MAX / 2 } else { EVENTS_MAX };
        if events.len() < limit {
            events.push(event);
        }
        self.0.changed.notify_one();
    }
}
