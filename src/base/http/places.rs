//! Who may stay connected when not everybody can.
//!
//! There is no fixed share for an address: behind one may be a thousand honest clients. But when a newcomer finds everything
//! taken, the network that has most connections gives up its oldest, and callers who have not shown who they are go before those who
//! have.

use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// What is known of the other side. Each rank has room that lower ones cannot take, but for strangers and callers, who share it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// TLS has not been agreed on.
    Handshake,
    /// No good certificate, and no request with a good token yet.
    Stranger,
    /// A user of the API.
    Caller,
    /// A server or a node of this cluster, or an administrator on this machine.
    Member,
}

/// How many connections there may be.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    pub handshakes: usize,
    /// Strangers and callers together.
    pub callers: usize,
    pub members: usize,
}

/// A result of [`network`].
type Network = IpAddr;

/// What limits count a client by: its IPv4 address, or its IPv6 /64, because one subscriber commonly has all of that.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
        address => address,
    }
}

/// The connections of one rank.
#[derive(Default)]
struct ConnectionGroup {
    /// By age.
    networks: HashMap<Network, BTreeMap<u64, CancellationToken>>,
    /// Networks by how many connections they have.
    sizes: BTreeSet<(usize, Network)>,
    len: usize,
}

impl ConnectionGroup {
    fn insert(&mut self, network: Network, id: u64, evicted: CancellationToken) {
        let connections = self.networks.entry(network).or_default();
        self.sizes.remove(&(connections.len(), network));
        connections.insert(id, evicted);
        self.sizes.insert((connections.len(), network));
        self.len += 1;
    }

    fn remove(&mut self, network: Network, id: u64) -> Option<CancellationToken> {
        let connections = self.networks.get_mut(&network)?;
        let before = connections.len();
        let removed = connections.remove(&id)?;
        self.sizes.remove(&(before, network));
        if before > 1 {
            self.sizes.insert((before - 1, network));
        } else {
            self.networks.remove(&network);
        }
        self.len -= 1;
        Some(removed)
    }

    /// Ends the oldest connection of the network that has most, but never `newcomer`. False when there is no other.
    fn evict(&mut self, newcomer: u64) -> bool {
        let oldest = |network: &Network| self.networks.get(network)?.keys().copied().find(|id| *id != newcomer);
        let found = self.sizes.iter().rev().find_map(|(_, network)| Some((*network, oldest(network)?)));
        let Some((network, id)) = found else { return false };
        self.remove(network, id).inspect(CancellationToken::cancel).is_some()
    }
}

#[derive(Default)]
struct State {
    next: u64,
    handshakes: ConnectionGroup,
    strangers: ConnectionGroup,
    callers: ConnectionGroup,
    members: ConnectionGroup,
}

impl State {
    fn crowd(&mut self, rank: Rank) -> &mut ConnectionGroup {
        match rank {
            Rank::Handshake => &mut self.handshakes,
            Rank::Stranger => &mut self.strangers,
            Rank::Caller => &mut self.callers,
            Rank::Member => &mut self.members,
        }
    }

    fn make_room(&mut self, room: &ConnectionLimits, rank: Rank, newcomer: u64) {
        let full = match rank {
            Rank::Handshake => self.handshakes.len > room.handshakes,
            Rank::Stranger | Rank::Caller => self.strangers.len + self.callers.len > room.callers,
            Rank::Member => self.members.len > room.members,
        };
        let is_caller = matches!(rank, Rank::Stranger | Rank::Caller);
        if full && !(is_caller && self.strangers.evict(newcomer)) {
            let crowd = if is_caller { Rank::Caller } else { rank };
            self.crowd(crowd).evict(newcomer);
        }
    }
}

/// The places of one listener.
pub struct ConnectionSlots {
    room: ConnectionLimits,
    state: Mutex<State>,
}

/// The place of one connection; dropping it gives it back.
pub struct ConnectionSlot {
    places: Arc<ConnectionSlots>,
    network: Network,
    id: u64,
    rank: Mutex<Rank>,
    evicted: CancellationToken,
}

impl ConnectionSlots {
    pub fn new(room: ConnectionLimits) -> Arc<ConnectionSlots> {
        Arc::new(ConnectionSlots { room, state: Mutex::default() })
    }

    /// A place for a new connection, whoever has to go for it.
    pub fn enter(self: &Arc<Self>, address: IpAddr) -> ConnectionSlot {
        let (network, evicted) = (network(address), CancellationToken::new());
        let mut state = self.state.lock();
        state.next += 1;
        let id = state.next;
        state.handshakes.insert(network, id, evicted.clone());
        state.make_room(&self.room, Rank::Handshake, id);
        ConnectionSlot { places: self.clone(), network, id, rank: Mutex::new(Rank::Handshake), evicted }
    }
}

impl ConnectionSlot {
    /// Says that more is known of the other side now.
    pub fn promote(&self, rank: Rank) {
        let mut current = self.rank.lock();
        if rank <= *current {
            return;
        }
        let mut state = self.places.state.lock();
        // Gone when it was evicted at this moment.
        if let Some(evicted) = state.crowd(*current).remove(self.network, self.id) {
            state.crowd(rank).insert(self.network, self.id, evicted);
            state.make_room(&self.places.room, rank, self.id);
        }
        *current = rank;
    }

    /// Cancelled when somebody else needs the place more.
    pub fn evicted(&self) -> &CancellationToken {
        &self.evicted
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let rank = *self.rank.lock();
        self.places.state.lock().crowd(rank).remove(self.network, self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: ConnectionLimits = ConnectionLimits { handshakes: 4, callers: 8, members: 2 };

    fn address(n: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, n])
    }

    fn enter(places: &Arc<ConnectionSlots>, n: u8, rank: Rank) -> ConnectionSlot {
        let place = places.enter(address(n));
        place.promote(rank);
        place
    }

    fn left(places: &[ConnectionSlot]) -> usize {
        places.iter().filter(|place| !place.evicted().is_cancelled()).count()
    }

    #[test]
    fn one_address_may_have_everything_until_others_come() {
        let places = ConnectionSlots::new(ROOM);
        let mut crowd: Vec<ConnectionSlot> = (0..8).map(|_| enter(&places, 1, Rank::Caller)).collect();
        assert_eq!(left(&crowd), 8);
        let others: Vec<ConnectionSlot> = (2..5).map(|n| enter(&places, n, Rank::Caller)).collect();
        assert_eq!((left(&crowd), left(&others)), (5, 3));
        assert!(crowd[0].evicted().is_cancelled(), "the oldest goes first");
        crowd.truncate(4);
        let more: Vec<ConnectionSlot> = (5..8).map(|n| enter(&places, n, Rank::Caller)).collect();
        assert_eq!((left(&crowd), left(&others), left(&more)), (1, 3, 3), "what was given back is free");
    }

    #[test]
    fn who_has_not_said_who_he_is_goes_first() {
        let places = ConnectionSlots::new(ROOM);
        let callers: Vec<ConnectionSlot> = (0..6).map(|_| enter(&places, 1, Rank::Caller)).collect();
        let strangers: Vec<ConnectionSlot> = (2..4).map(|n| enter(&places, n, Rank::Stranger)).collect();
        let newcomers: Vec<ConnectionSlot> = (4..6).map(|n| enter(&places, n, Rank::Caller)).collect();
        assert_eq!((left(&callers), left(&strangers), left(&newcomers)), (6, 0, 2));
        // The only stranger does not go for itself.
        let stranger = enter(&places, 6, Rank::Stranger);
        assert!(!stranger.evicted().is_cancelled());
        assert_eq!((left(&callers), left(&newcomers)), (5, 2));
    }

    #[test]
    fn handshakes_and_members_have_room_of_their_own() {
        let places = ConnectionSlots::new(ROOM);
        let member = enter(&places, 1, Rank::Member);
        let callers: Vec<ConnectionSlot> = (0..20).map(|_| enter(&places, 2, Rank::Caller)).collect();
        let silent: Vec<ConnectionSlot> = (0..20).map(|_| places.enter(address(3))).collect();
        let honest = places.enter(address(4));
        assert_eq!((left(&callers), left(&silent)), (8, 3));
        assert!(!member.evicted().is_cancelled() && !honest.evicted().is_cancelled());
        drop((callers, silent, honest, member));
        let state = places.state.lock();
        assert_eq!((state.handshakes.len, state.callers.len, state.members.len), (0, 0, 0));
        assert!(state.callers.sizes.is_empty() && state.callers.networks.is_empty());
    }

    #[test]
    fn a_subscriber_has_many_ipv6_addresses() {
        let at = |text: &str| network(text.parse().unwrap());
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_ne!(at("0.0.0.1"), at("0.0.0.2"));
    }

    #[test]
    fn a_network_is_an_ipv4_address_or_an_ipv6_prefix() {
        let of = |address: &str| network(address.parse().unwrap()).to_string();
        assert_eq!(of("2001:db8:0:1:ffff::7"), "2001:db8:0:1::");
        assert_eq!(of("192.0.2.1"), "192.0.2.1");
        assert_eq!(of("::ffff:192.0.2.2"), "192.0.2.2");
    }
}
