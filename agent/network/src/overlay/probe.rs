//! Asks new peers whether packets get through, by the machines' addresses and through the overlay, and says so once when
//! only one of the two works. Kernels answer; nothing of ours listens anywhere.
//!
//! | question | answered by |
//! | --- | --- |
//! | echo request to the machine | echo reply |
//! | the same to the node's address on the overlay, small and as large as the link carries | echo reply |
//! | datagram to a closed port of that address, whose checksum a network card may be asked to make | port unreachable |

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use coracle_apimachinery::traffic;
use coracle_common::findings::Code;
use coracle_tasks::Task;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, recv, recvfrom, sendto, setsockopt,
    socket, sockopt,
};
use nix::sys::time::{TimeVal, TimeValLike};
use rand::seq::SliceRandom;

use super::super::mailbox::{Inbox, Mailbox, Nothing, mailbox};
use crate::netlink::route::octets;

/// A peer is asked so long after it came: its own overlay may come a little later.
const AFTER: [Duration; 3] = [Duration::from_secs(3), Duration::from_secs(15), Duration::from_secs(60)];
/// How long all answers of one round may take.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Peers that are probed at a time. Each takes a socket and a neighbour entry, so of more new peers a random sample is probed.
const PENDING_MAX: usize = 32;
/// Port of the discard service (RFC 863), which nobody runs.
pub(crate) const CLOSED_PORT: u16 = 9;
/// The sequence number of a request whose predecessor was answered; see `reachability::health`.
pub(crate) const CONFIRMING: u16 = 0xc07a;
/// The payload of such a request.
pub(crate) type Token = [u8; 2];
const ECHO_HEADER: usize = 8;
const CONFIRMING_LENGTH: usize = ECHO_HEADER + size_of::<Token>();
/// Bytes in each direction, and responses that are read at once.
const LASTING_BUFFER: i32 = 2 << 20;
const RESPONSES_MAX: usize = 4096;

/// A node that is to be asked.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Peer {
    /// `metadata.name`.
    pub node: String,
    /// Address of the machine.
    pub machine: IpAddr,
    /// Address of the node on the overlay.
    pub overlay: IpAddr,
    /// MTU of the overlay's link.
    pub mtu: u32,
}

/// Which questions were answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Answers {
    /// By the machine.
    pub machine: bool,
    /// Through the overlay.
    pub small: bool,
    /// Through the overlay, as large as its link carries.
    pub large: bool,
    /// Through the overlay, with a checksum of the transport layer.
    pub datagram: bool,
}

/// What is wrong, and what would help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Problem {
    /// The code of its finding.
    pub code: Code,
    /// What is seen.
    pub what: &'static str,
    /// What to do about it.
    pub remedy: &'static str,
}

const BLOCKED: Problem = Problem {
    code: Code::OverlayUnreachable,
    what: "the machine responds, but no traffic passes through the overlay",
    remedy: "check that UDP port 8472 passes between the nodes (security groups; some hypervisors use that port \
             themselves), or that the relay is on (docs/networking.md) and both nodes reach the same server",
};
const TOO_LARGE: Problem = Problem {
    code: Code::OverlayMtu,
    what: "the overlay carries small packets only",
    remedy: "the path MTU between the machines is below the MTU of their links: lower the link MTU (ip link set LINK \
             mtu N) and restart the agents",
};
const CHECKSUMS: Problem = Problem {
    code: Code::OverlayUdp,
    what: "the overlay carries echo requests, but UDP probes get no response",
    remedy: "if that node accepts UDP from the pod ranges, a network card computes wrong \
             checksums: ethtool -K LINK tx-checksum-ip-generic off for the link co4-… or co6-…",
};

impl Answers {
    /// What is wrong. A machine that does not answer at all is down, or answers nobody: nothing can be said.
    pub fn problem(self) -> Option<Problem> {
        let overlay = self.small || self.large || self.datagram;
        match self {
            _ if !overlay => self.machine.then_some(BLOCKED),
            Self { small: true, large: false, .. } => Some(TOO_LARGE),
            Self { small: true, datagram: false, .. } => Some(CHECKSUMS),
            _ => None,
        }
    }
}

/// Starts the thread; it ends when the mailbox is gone. It receives all peers whenever one of them changes.
pub(super) fn start() -> io::Result<Mailbox<BTreeSet<Peer>>> {
    let (sender, inbox) = mailbox();
    std::thread::Builder::new()
        .name("overlay-probe".into())
        .spawn(move || Task::Overlay.run_blocking("probes", &mut |_| run(&inbox)))?;
    Ok(sender)
}

/// When a peer came and how often it was asked.
type Pending = BTreeMap<Peer, (Instant, usize)>;

fn run(inbox: &Inbox<BTreeSet<Peer>>) {
    let (mut known, mut pending) = (BTreeSet::new(), Pending::new());
    loop {
        let next = pending.values().filter_map(|(since, asked)| Some(*since + *AFTER.get(*asked)?)).min();
        let wait = next.map(|next| next.saturating_duration_since(Instant::now()));
        match inbox.receive(wait) {
            Ok(peers) => {
                pending.retain(|peer, _| peers.contains(peer));
                let now = Instant::now();
                let mut new: Vec<&Peer> = peers.difference(&known).collect();
                new.shuffle(&mut rand::rng());
                new.truncate(PENDING_MAX.saturating_sub(pending.len()));
                pending.extend(new.into_iter().map(|peer| (peer.clone(), (now, 0))));
                known = peers;
            }
            Err(Nothing::Yet) => probe_due(&mut pending),
            Err(Nothing::Ever) => return,
        }
    }
}

fn probe_due(pending: &mut Pending) {
    let now = Instant::now();
    let is_due = |(since, asked): &(Instant, usize)| AFTER.get(*asked).is_some_and(|after| *since + *after <= now);
    let due: Vec<Peer> = pending.iter().filter(|(_, state)| is_due(state)).map(|(peer, _)| peer.clone()).collect();
    for (peer, answers) in due.iter().zip(probe(&due)) {
        let last = pending.get_mut(peer).is_some_and(|(_, asked)| {
            *asked += 1;
            *asked == AFTER.len()
        });
        let problem = answers.problem();
        if let Some(problem) = problem.filter(|_| last) {
            tracing::warn!(node = peer.node, machine = %peer.machine, overlay = %peer.overlay, what = problem.what, remedy = problem.remedy, "pods on another node cannot be reached reliably");
        }
        if problem.is_none() || last {
            pending.remove(peer);
        }
    }
}

/// Asks all of them at once; as many answers, in their order.
pub fn probe(peers: &[Peer]) -> Vec<Answers> {
    let datagrams: Vec<Option<UdpSocket>> = peers.iter().map(|peer| knock(peer.overlay).ok()).collect();
    let mut answers = echo(peers);
    for (socket, answers) in datagrams.iter().zip(&mut answers) {
        // Echo requests have waited long enough for this error to be here too.
        let refused = socket.as_ref().and_then(|socket| socket.recv(&mut [0]).err());
        answers.datagram = refused.is_some_and(|error| !matches!(error.kind(), io::ErrorKind::WouldBlock));
    }
    answers
}

/// Only the echo requests of [`probe`].
fn echo(peers: &[Peer]) -> Vec<Answers> {
    let mut answers = vec![Answers::default(); peers.len()];
    for ipv6 in [false, true] {
        match Echo::open(ipv6) {
            Ok(echo) => echo.round(peers, &mut answers),
            Err(error) => tracing::debug!(ipv6, %error, "cannot send echo requests"),
        }
    }
    answers
}

/// Sends a datagram to a closed port.
fn knock(ip: IpAddr) -> io::Result<UdpSocket> {
    let any = if ip.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.set_nonblocking(true)?;
    socket.connect((ip, CLOSED_PORT))?;
    socket.send(&[0])?;
    Ok(socket)
}

/// A raw socket for echo requests of one family.
pub(crate) struct Echo {
    fd: OwnedFd,
    ipv6: bool,
    id: u16,
}

/// Which question of a peer a sequence number is.
const QUESTIONS: usize = 3;

impl Echo {
    fn open(ipv6: bool) -> io::Result<Self> {
        let (family, protocol) =
            if ipv6 { (AddressFamily::Inet6, SockProtocol::IcmpV6) } else { (AddressFamily::Inet, SockProtocol::Icmp) };
        let fd = socket(family, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        // Larger than the way carries is refused or lost, never cut.
        if ipv6 {
            set_option(&fd, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, libc::IPV6_PMTUDISC_PROBE)?;
        } else {
            set_option(&fd, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_PROBE)?;
        }
        Ok(Self { fd, ipv6, id: rand::random() })
    }

    /// One that never blocks, and gets only its own responses: other ICMP packets must not displace them.
    pub(crate) fn open_lasting(ipv6: bool) -> io::Result<Self> {
        let echo = Self::open(ipv6)?;
        echo.make_lasting(4, echo.id)?;
        Ok(echo)
    }

    /// One that never blocks, and gets the [`CONFIRMING`] requests of other nodes. The kernel responds to them as usual.
    pub(crate) fn open_listener(ipv6: bool) -> io::Result<Self> {
        let echo = Self::open(ipv6)?;
        echo.make_lasting(6, CONFIRMING)?;
        Ok(echo)
    }

    /// From now on it gets only the packets that have `value` at `offset` of their ICMP header.
    fn make_lasting(&self, offset: u32, value: u16) -> io::Result<()> {
        // The index register gets the length of the IP header, which only IPv4 delivers.
        let header = if self.ipv6 { (0x01, 0, 0, 0) } else { (0xb1, 0, 0, 0) };
        let own = [header, (0x48, 0, 0, offset), (0x15, 0, 1, value.into()), (0x06, 0, 0, u32::MAX), (0x06, 0, 0, 0)];
        crate::announce::packet::attach(&self.fd, &own)?;
        // Requests to a dead neighbour stay in the buffer for seconds. Without the capability, the default has to do.
        for option in [libc::SO_SNDBUFFORCE, libc::SO_RCVBUFFORCE] {
            let _ = set_option(&self.fd, libc::SOL_SOCKET, option, LASTING_BUFFER);
        }
        nix::fcntl::fcntl(&self.fd, nix::fcntl::FcntlArg::F_SETFL(nix::fcntl::OFlag::O_NONBLOCK))?;
        Ok(())
    }

    /// The sources of the responses that a lasting socket has received.
    pub(crate) fn responders(&self) -> impl Iterator<Item = IpAddr> {
        self.packets(|echo, packet| reply(echo.ipv6, echo.id, packet)).map(|(source, sequence)| {
            traffic::PEERS.add_packet(source, if sequence == CONFIRMING { CONFIRMING_LENGTH } else { ECHO_HEADER });
            source
        })
    }

    /// The sources and the tokens of the requests that a listener has received.
    pub(crate) fn confirmers(&self) -> impl Iterator<Item = (IpAddr, Token)> {
        self.packets(|echo, packet| confirming_token(echo.ipv6, packet)).inspect(|(source, _)| {
            // The second is the kernel's response.
            traffic::PEERS.add_packet(*source, CONFIRMING_LENGTH);
            traffic::PEERS.add_packet(*source, CONFIRMING_LENGTH);
        })
    }

    fn packets<T>(&self, parse: fn(&Self, &[u8]) -> Option<T>) -> impl Iterator<Item = (IpAddr, T)> {
        let next = move || {
            let mut packet = [0; 128];
            let (length, source) = recvfrom::<SockaddrStorage>(self.fd.as_raw_fd(), &mut packet).ok()?;
            Some(source.zip(parse(self, &packet[..length])))
        };
        std::iter::from_fn(next).take(RESPONSES_MAX).flatten().filter_map(|(source, content)| {
            let four = source.as_sockaddr_in().map(|it| IpAddr::from(it.ip()));
            let six = source.as_sockaddr_in6().map(|it| IpAddr::from(it.ip()));
            Some((four.or(six)?, content))
        })
    }

    /// Sends all questions of this family and marks what is answered.
    fn round(&self, peers: &[Peer], answers: &mut [Answers]) {
        let mut open = BTreeSet::new();
        for (index, peer) in peers.iter().enumerate() {
            let header = if peer.overlay.is_ipv6() { 40 } else { 20 };
            let large = (peer.mtu as usize).saturating_sub(header + ECHO_HEADER);
            for (question, to, size) in [(0, peer.machine, 0), (1, peer.overlay, 0), (2, peer.overlay, large)] {
                let Ok(sequence) = u16::try_from(index * QUESTIONS + question) else { continue };
                if to.is_ipv6() == self.ipv6 && self.send(to, sequence, size).is_ok() {
                    open.insert(sequence);
                }
            }
        }
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        while !open.is_empty()
            && let Some(left) = deadline.checked_duration_since(Instant::now())
        {
            let Some(sequence) = self.receive(left) else { continue };
            if open.remove(&sequence) {
                let (index, question) = (usize::from(sequence) / QUESTIONS, usize::from(sequence) % QUESTIONS);
                if let Some(answers) = answers.get_mut(index) {
                    match question {
                        0 => answers.machine = true,
                        1 => answers.small = true,
                        _ => answers.large = true,
                    }
                }
            }
        }
    }

    pub(crate) fn send(&self, to: IpAddr, sequence: u16, size: usize) -> io::Result<()> {
        self.send_payload(to, sequence, &vec![0x5a; size])
    }

    pub(crate) fn send_confirming(&self, to: IpAddr, token: Token) -> io::Result<()> {
        self.send_payload(to, CONFIRMING, &token)
    }

    fn send_payload(&self, to: IpAddr, sequence: u16, payload: &[u8]) -> io::Result<()> {
        let packet = request(self.ipv6, self.id, sequence, payload);
        traffic::PEERS.add_packet(to, packet.len());
        let to = SockaddrStorage::from(SocketAddr::new(to, 0));
        sendto(self.fd.as_raw_fd(), &packet, &to, MsgFlags::empty())?;
        Ok(())
    }

    /// A request with its IP header, padded to `size` bytes, for a sender that bypasses the routes. Its reply arrives at this socket.
    pub(crate) fn ip_packet(&self, from: IpAddr, to: IpAddr, sequence: u16, size: u32) -> Vec<u8> {
        let addresses = [octets(from), octets(to)].concat();
        let ip_header = if self.ipv6 { 40 } else { 20 };
        let length = u16::try_from(size).unwrap_or(u16::MAX).saturating_sub(ip_header).max(ECHO_HEADER as u16);
        let mut icmp = request(self.ipv6, self.id, sequence, &vec![0; usize::from(length) - ECHO_HEADER]);
        if self.ipv6 {
            let protocol = libc::IPPROTO_ICMPV6 as u8;
            let [high, low] = length.to_be_bytes();
            let sum = checksum(&[&addresses[..], &[high, low, 0, protocol], &icmp].concat());
            icmp[2..4].copy_from_slice(&sum.to_be_bytes());
            return [vec![0x60, 0, 0, 0, high, low, protocol, 64], addresses, icmp].concat();
        }
        let [high, low] = (ip_header + length).to_be_bytes();
        let mut header = vec![0x45, 0, high, low, 0, 0, 0, 0, 64, libc::IPPROTO_ICMP as u8, 0, 0];
        header.extend(addresses);
        let sum = checksum(&header);
        header[10..12].copy_from_slice(&sum.to_be_bytes());
        [header, icmp].concat()
    }

    /// Reads one packet of a lasting socket. Returns its source and sequence number if it is a reply.
    pub(crate) fn next_reply(&self) -> io::Result<Option<(IpAddr, u16)>> {
        let mut packet = [0; 128];
        let (length, source) = recvfrom::<SockaddrStorage>(self.fd.as_raw_fd(), &mut packet)?;
        let source = source.and_then(|source| match source.as_sockaddr_in() {
            Some(four) => Some(IpAddr::from(four.ip())),
            None => source.as_sockaddr_in6().map(|six| six.ip().into()),
        });
        Ok(source.zip(reply(self.ipv6, self.id, &packet[..length])))
    }

    /// The sequence number of the next reply to this socket's requests, if one comes in time.
    fn receive(&self, within: Duration) -> Option<u16> {
        let micros = u32::try_from(within.as_micros()).unwrap_or(u32::MAX).max(1);
        setsockopt(&self.fd, sockopt::ReceiveTimeout, &TimeVal::microseconds(micros.into())).ok()?;
        let mut buffer = vec![0; 1 << 16];
        let length = recv(self.fd.as_raw_fd(), &mut buffer, MsgFlags::empty()).ok()?;
        reply(self.ipv6, self.id, buffer.get(..length)?)
    }
}

impl AsRawFd for Echo {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

/// An echo request; the kernel makes the checksum of ICMPv6.
fn request(ipv6: bool, id: u16, sequence: u16, payload: &[u8]) -> Vec<u8> {
    let mut packet = vec![if ipv6 { 128 } else { 8 }, 0, 0, 0];
    packet.extend(id.to_be_bytes());
    packet.extend(sequence.to_be_bytes());
    packet.extend_from_slice(payload);
    if !ipv6 {
        let sum = checksum(&packet).to_be_bytes();
        packet[2..4].copy_from_slice(&sum);
    }
    packet
}

/// RFC 1071.
pub(crate) fn checksum(bytes: &[u8]) -> u16 {
    let words = bytes.chunks(2).map(|pair| u32::from(pair[0]) << 8 | u32::from(pair.get(1).copied().unwrap_or(0)));
    let mut sum: u32 = words.sum();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

/// IPv4 comes with its header.
fn icmp_prefix<const LENGTH: usize>(ipv6: bool, packet: &[u8]) -> Option<[u8; LENGTH]> {
    let start = if ipv6 { 0 } else { usize::from(packet.first()? & 0x0f) * 4 };
    packet.get(start..)?.first_chunk().copied()
}

fn confirming_token(ipv6: bool, packet: &[u8]) -> Option<Token> {
    let [kind, .., high, low, first, second] = icmp_prefix::<CONFIRMING_LENGTH>(ipv6, packet)?;
    let expected = if ipv6 { 128 } else { 8 };
    (kind == expected && u16::from_be_bytes([high, low]) == CONFIRMING).then_some([first, second])
}

/// The sequence number of an echo reply to requests with that id.
fn reply(ipv6: bool, id: u16, packet: &[u8]) -> Option<u16> {
    let [kind, _, _, _, id_high, id_low, high, low] = icmp_prefix::<ECHO_HEADER>(ipv6, packet)?;
    let expected = if ipv6 { 129 } else { 0 };
    (kind == expected && u16::from_be_bytes([id_high, id_low]) == id).then(|| u16::from_be_bytes([high, low]))
}

/// Sets a socket option whose value is an integer.
pub(super) fn set_option(fd: &OwnedFd, level: i32, option: i32, value: i32) -> io::Result<()> {
    // SAFETY: the file descriptor is open, the value is a live i32 and its size is given.
    let result = unsafe {
        libc::setsockopt(
            fd.as_raw_fd(),
            level,
            option,
            std::ptr::from_ref(&value).cast(),
            size_of::<i32>() as libc::socklen_t,
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_one_path_does_and_the_other_does_not_is_a_problem() {
        let answers = |machine, small, large, datagram| Answers { machine, small, large, datagram };
        for (answers, problem) in [
            (answers(true, true, true, true), None),
            (answers(false, true, true, true), None),
            (answers(false, false, false, false), None),
            (answers(true, false, false, true), None),
            (answers(true, false, false, false), Some(BLOCKED)),
            (answers(true, true, false, true), Some(TOO_LARGE)),
            (answers(false, true, true, false), Some(CHECKSUMS)),
        ] {
            assert_eq!(answers.problem(), problem, "{answers:?}");
        }
    }

    #[test]
    fn requests_carry_what_replies_are_known_by() {
        let packet = request(false, 0x1234, 7, &[0x5a; 3]);
        assert_eq!((packet.len(), checksum(&packet)), (11, 0));
        let mut answer = [&[0x45; 1][..], &[0; 19], &packet].concat();
        assert_eq!(reply(false, 0x1234, &answer), None, "a request is no reply");
        answer[20] = 0;
        assert_eq!(reply(false, 0x1234, &answer), Some(7));
        assert_eq!(reply(false, 0x1235, &answer), None);
        assert_eq!(reply(false, 0x1234, &answer[..23]), None);
        assert_eq!(reply(true, 1, &[129, 0, 0, 0, 0, 1, 0, 9]), Some(9));
    }

    #[test]
    fn only_a_confirming_request_has_a_token() {
        let token_of = |sequence, payload: &[u8]| confirming_token(true, &request(true, 1, sequence, payload));
        assert_eq!(token_of(CONFIRMING, &[3, 4]), Some([3, 4]));
        assert_eq!(token_of(CONFIRMING, &[]), None);
        assert_eq!(token_of(0, &[3, 4]), None);
    }
}
