//! Agents and stand-ins as tasks of one process, on a port of loopback.

use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicUsize, Ordering};

use coracle_apimachinery::client::watch::RawObject;
use coracle_common::dns::wire;
use hickory_proto::rr::RecordType;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

use super::link::Link;
use super::testing::{FakeServer, eventually, query, with_address};
use super::*;
use crate::NetworkConfig;

const WEB: &str = "web.n.svc.cluster.local.";

struct Machine {
    config: NetworkConfig,
    address: SocketAddr,
    stand_ins: Arc<AtomicUsize>,
    _directory: tempfile::TempDir,
}

struct Agent {
    responder: Responder,
    events: mpsc::UnboundedSender<(Source, Event)>,
    has_pods: watch::Sender<bool>,
    shutdown: CancellationToken,
}

fn object(namespace: &str, name: &str, rest: &str) -> RawObject {
    let json = format!(r#"{{"metadata":{{"name":"{name}","namespace":"{namespace}"}},{rest}}}"#);
    RawObject { namespace: namespace.into(), name: name.into(), uid: String::new(), json: json.into() }
}

/// One Service with this address, and a forwarder.
fn cluster(ip: &str, upstream: SocketAddr) -> Vec<(Source, Event)> {
    let objects = |source| match source {
        Source::Services => vec![object("n", "web", &format!(r#""spec":{{"clusterIP":"{ip}"}}"#))],
        Source::Custom => {
            vec![object("kube-system", "coredns-custom", &format!(r#""data":{{"a.override":"forward . {upstream}"}}"#))]
        }
        _ => Vec::new(),
    };
    Source::ALL
        .into_iter()
        .flat_map(|source| recall::replay(objects(source)).map(move |event| (source, event)))
        .collect()
}

impl Machine {
    /// The files hold the Service with the address 10.43.0.1, so responses show who gave them.
    async fn new(upstream: SocketAddr) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(1);
        let directory = tempfile::tempdir().unwrap();
        // An address of its own, and a port below the ephemeral ones: no other socket can take it between two agents.
        let [.., high, low] = std::process::id().to_be_bytes();
        let ip = IpAddr::from([127, high | 0x80, low, u8::try_from(NEXT.fetch_add(1, Ordering::Relaxed)).unwrap()]);
        let config =
            NetworkConfig { cluster_dns: vec![ip], ..crate::tests::config("0000d001", "me", directory.path()) };
        let (root, recorded) = (config.agent_dir.join(recall::FOLDER), CancellationToken::new());
        let (recorder, _) =
            recall::recall(&root, &Source::ALL.map(Source::collection), recorded.clone().drop_guard()).unwrap();
        cluster("10.43.0.1", upstream)
            .into_iter()
            .for_each(|(source, event)| recorder.send(recall::Input::Event(source as usize, event)));
        drop(recorder);
        recorded.cancelled().await;
        Self { config, address: (ip, LISTEN_PORT + 1).into(), stand_ins: Arc::default(), _directory: directory }
    }

    fn start(&self) -> Agent {
        crate::teardown::remember(&self.config).unwrap();
        let ((events, receiver), shutdown) = (mpsc::unbounded_channel(), CancellationToken::new());
        let (client, _) = coracle_apimachinery::client::testing::scripted(Vec::new());
        let objects = Objects {
            client,
            events: receiver,
            recalled: [].into(),
            recorded: shutdown.clone(),
            detours: tokio::sync::watch::Sender::default().subscribe(),
        };
        let responder =
            start(Settings::of(&self.config), &[self.address.port()], objects, Findings::default(), &shutdown);
        Agent { responder, events, has_pods: watch::Sender::new(true), shutdown }
    }

    /// Gives the agent a standby that does in a task what the shim's program does.
    async fn add_standby(&self, agent: &Agent) {
        let stand_ins = self.stand_ins.clone();
        let launch = move |input: OwnedFd| {
            let stand_ins = stand_ins.clone();
            Box::pin(async move {
                let mut link = Link::from_fd(input.try_clone()?)?;
                let (message, descriptors) = link.receive().await.unwrap();
                let (sender, parcel) = std::os::unix::net::UnixStream::pair()?;
                Link::from_fd(sender.into())?.send(&message, &descriptors).await?;
                tokio::spawn(async move {
                    link.receive().await;
                    stand_ins.fetch_add(1, Ordering::SeqCst);
                    stand_in::run(input, parcel.into()).await.unwrap();
                    stand_ins.fetch_sub(1, Ordering::SeqCst);
                });
                Ok(())
            }) as _
        };
        let listener = || std::fs::metadata(self.config.run_dir.join(succession::SOCKET)).ok();
        let inode = || listener().map(|file| std::os::unix::fs::MetadataExt::ino(&file));
        let before = inode();
        let standby = Standby { has_pods: agent.has_pods.subscribe(), launch: Box::new(launch) };
        assert!(agent.responder.standby.send(standby).await.is_ok());
        eventually(async || inode() != before).await;
    }

    /// An agent that serves and has a standby.
    async fn running(&self, upstream: SocketAddr) -> Agent {
        let agent = self.start();
        agent.list("10.43.0.2", upstream);
        self.add_standby(&agent).await;
        eventually(async || self.resolve().await == "10.43.0.2").await;
        agent
    }

    async fn send(&self, name: &str) -> UdpSocket {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        socket.connect(self.address).await.unwrap();
        socket.send(&query(name, RecordType::A).to_vec().unwrap()).await.unwrap();
        socket
    }

    async fn resolve(&self) -> String {
        response(&self.send(WEB).await).await
    }

    async fn is_free(&self) -> bool {
        UdpSocket::bind(self.address).await.is_ok() && tokio::net::TcpListener::bind(self.address).await.is_ok()
    }
}

impl Agent {
    fn list(&self, ip: &str, upstream: SocketAddr) {
        cluster(ip, upstream).into_iter().for_each(|event| self.events.send(event).unwrap());
    }

    async fn stop(self) {
        self.shutdown.cancel();
        self.responder.stopped.cancelled().await;
    }
}

fn show(bytes: &[u8]) -> String {
    let response = wire::read(bytes).unwrap();
    response
        .answers
        .first()
        .map_or_else(|| response.metadata.response_code.to_string(), |record| record.data.to_string())
}

async fn response(socket: &UdpSocket) -> String {
    let mut buffer = [0; 512];
    let received = tokio::time::timeout(std::time::Duration::from_secs(30), socket.recv(&mut buffer)).await;
    let length = received.expect("the query is lost").expect("the query is refused");
    show(&buffer[..length])
}

async fn stream_response(stream: &mut TcpStream) -> String {
    let mut bytes = vec![0; usize::from(stream.read_u16().await.unwrap())];
    stream.read_exact(&mut bytes).await.unwrap();
    show(&bytes)
}

fn framed(name: &str) -> Vec<u8> {
    wire::framed(&query(name, RecordType::A).to_vec().unwrap()).unwrap()
}

#[tokio::test]
async fn queries_that_wait_for_upstream_and_open_connections_pass_to_the_stand_in_and_back() {
    let is_up = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let responds = is_up.clone();
    let upstream =
        FakeServer::start(move |query, _| responds.load(Ordering::SeqCst).then(|| with_address(query, "192.0.2.7")));
    let machine = Machine::new(upstream.address).await;
    let agent = machine.running(upstream.address).await;
    let mut partial = TcpStream::connect(machine.address).await.unwrap();
    let web = framed(WEB);
    partial.write_all(&[&web[..], &web[..5]].concat()).await.unwrap();
    assert_eq!(stream_response(&mut partial).await, "10.43.0.2");
    let mut waiting = TcpStream::connect(machine.address).await.unwrap();
    waiting.write_all(&framed("stream.example.")).await.unwrap();
    let datagram = machine.send("datagram.example.").await;
    eventually(async || upstream.names().len() >= 2).await;

    is_up.store(true, Ordering::SeqCst);
    agent.stop().await;
    assert_eq!(response(&datagram).await, "192.0.2.7");
    assert_eq!(stream_response(&mut waiting).await, "192.0.2.7");
    partial.write_all(&web[5..]).await.unwrap();
    assert_eq!(stream_response(&mut partial).await, "10.43.0.1");

    let _next = machine.running(upstream.address).await;
    eventually(async || machine.stand_ins.load(Ordering::SeqCst) == 0).await;
    partial.write_all(&web).await.unwrap();
    assert_eq!(stream_response(&mut partial).await, "10.43.0.2");
}

#[tokio::test]
async fn the_stand_in_keeps_the_detours() {
    let upstream = FakeServer::start(|_, _| None).address;
    let machine = Machine::new(upstream).await;
    let (root, recorded) = (machine.config.agent_dir.join(recall::FOLDER), CancellationToken::new());
    let (recorder, _) = recall::recall(&root, &[recall::NODES], recorded.clone().drop_guard()).unwrap();
    let node = object("", "vps", r#""status":{"addresses":[{"type":"InternalIP","address":"198.51.100.1"}]}"#);
    recall::replay(vec![node]).for_each(|event| recorder.send(recall::Input::Event(0, event)));
    drop(recorder);
    recorded.cancelled().await;
    let [.., mut detours] = crate::detours::tests::joining();
    detours.shared.insert("198.51.100.1".parse().unwrap());
    recall::record_detours(&machine.config.agent_dir, &detours);
    assert_eq!(recall::detours(&machine.config.agent_dir), Some(detours));
    machine.running(upstream).await.stop().await;
    assert_eq!(response(&machine.send("vps.").await).await, "10.42.4.1");
}

#[tokio::test]
async fn the_stand_in_serves_until_its_successor_has_listed_and_again_if_that_one_ends_early() {
    let upstream = FakeServer::start(|_, _| None).address;
    let machine = Machine::new(upstream).await;
    machine.running(upstream).await.stop().await;
    let next = machine.start();
    for _ in 0..50 {
        assert_eq!(machine.resolve().await, "10.43.0.1");
    }
    next.list("10.43.0.3", upstream);
    eventually(async || machine.resolve().await == "10.43.0.3").await;
    next.stop().await;
    assert_eq!(machine.resolve().await, "10.43.0.1");
}

#[tokio::test]
async fn the_stand_in_releases_the_port_to_a_release_that_binds_it_itself() {
    let upstream = FakeServer::start(|_, _| None).address;
    let machine = Machine::new(upstream).await;
    machine.running(upstream).await.stop().await;
    assert!(!machine.is_free().await);
    let path = machine.config.agent_dir.join("network.json");
    let mut record: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    record.as_object_mut().unwrap().remove("inherits_dns_sockets").unwrap();
    crate::ipam::write_by_rename(&path, &record).unwrap();
    eventually(async || machine.is_free().await).await;
}

#[tokio::test]
async fn sockets_are_released_when_the_dns_moves_or_is_disabled_and_without_pods() {
    let upstream = FakeServer::start(|_, _| None).address;
    let mut machine = Machine::new(upstream).await;
    machine.running(upstream).await.stop().await;
    let old = machine.address;
    machine.address.set_port(old.port() + 1);
    let moved = machine.running(upstream).await;
    eventually(async || UdpSocket::bind(old).await.is_ok()).await;

    moved.stop().await;
    assert!(!machine.is_free().await);
    crate::teardown::remember(&NetworkConfig { cluster_dns: Vec::new(), ..machine.config.clone() }).unwrap();
    eventually(async || machine.is_free().await).await;

    let last = machine.running(upstream).await;
    last.has_pods.send_replace(false);
    last.stop().await;
    eventually(async || machine.is_free().await).await;
}

#[tokio::test]
async fn a_client_with_many_connections_leaves_some_to_others() {
    let upstream = FakeServer::start(|_, _| None);
    let machine = Machine::new(upstream.address).await;
    let _agent = machine.running(upstream.address).await;
    let connect = async |host: u8| {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::from(([127, 0, 0, host], 0))).unwrap();
        socket.connect(machine.address).await.unwrap()
    };
    let mut held = Vec::new();
    for _ in 0..300 {
        held.push(connect(2).await);
    }
    let mut other = connect(3).await;
    // The first connection is still open, so the other client has not waited for its idle timeout.
    for stream in [&mut other, &mut held[0]] {
        stream.write_all(&framed(WEB)).await.unwrap();
        assert_eq!(stream_response(stream).await, "10.43.0.2");
    }
}
