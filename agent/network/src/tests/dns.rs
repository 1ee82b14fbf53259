//! The DNS responder on its cluster address.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use super::*;

#[test]
fn names_are_answered_on_the_cluster_address_by_datagram_and_stream() {
    use hickory_proto::op::{Message, Query};
    use hickory_proto::rr::{Name, RecordType};
    if !is_root() {
        return;
    }
    let world = World::new("00000013");
    let (a, _) = world.pod("a", Vec::new());
    let settings = crate::dns::Settings::of(&config("00000013", "me", world.directory.path()));
    std::fs::write(&settings.resolv_conf, format!("nameserver {CLIENT}\n")).unwrap();
    // The host's server knows one name.
    world.client.run(|| {
        let socket = UdpSocket::bind("192.0.2.2:53").unwrap();
        std::thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Ok((length, peer)) = socket.recv_from(&mut buffer) {
                let query = Message::from_vec(&buffer[..length]).unwrap();
                let mut answer = query.clone();
                answer.metadata.message_type = hickory_proto::op::MessageType::Response;
                let ip = hickory_proto::rr::rdata::A("203.0.113.7".parse().unwrap());
                let data = hickory_proto::rr::RData::A(ip);
                answer.add_answer(hickory_proto::rr::Record::from_rdata(query.queries[0].name().clone(), 60, data));
                socket.send_to(&answer.to_vec().unwrap(), peer).unwrap();
            }
        });
    });
    let (sender, events) = tokio::sync::mpsc::unbounded_channel();
    world.node.run(move || {
        std::thread::spawn(move || {
            block_on(async move {
                let shutdown = tokio_util::sync::CancellationToken::new();
                // A name server of the host has port 53 on all addresses.
                let _host =
                    (UdpSocket::bind("0.0.0.0:53").unwrap(), std::net::TcpListener::bind("0.0.0.0:53").unwrap());
                let (client, _) = coracle_apimachinery::client::testing::scripted(Vec::new());
                let objects = crate::dns::Objects {
                    client,
                    events,
                    recalled: [].into(),
                    recorded: shutdown.clone(),
                    detours: tokio::sync::watch::Sender::default().subscribe(),
                };
                crate::dns::start(settings, &[crate::dns::LISTEN_PORT], objects, Default::default(), &shutdown);
                std::future::pending::<()>().await;
            });
        });
    });
    let web = r#"{"metadata":{"name":"web","namespace":"n"},"spec":{"clusterIP":"10.43.0.5","ports":[]}}"#;
    use crate::dns::Source::{Namespaces, Services, Slices};
    for source in [Services, Slices, Namespaces] {
        sender.send((source, Event::Restarted)).unwrap();
    }
    sender.send((Services, Event::Applied(object("web", web)))).unwrap();
    for source in [Services, Slices, Namespaces] {
        sender.send((source, Event::Synced)).unwrap();
    }
    let query = |name: &str| {
        let mut query = Message::query();
        query.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
        query.to_vec().unwrap()
    };
    let show = |bytes: Vec<u8>| {
        let answer = Message::from_vec(&bytes).ok()?;
        Some((answer.metadata.response_code.to_string(), answer.answers.first().map(|record| record.data.to_string())))
    };
    let ask = |space: &Space, name: &str| {
        let bytes = query(name);
        let answer = space.run(move || {
            let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
            socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
            let mut buffer = vec![0; 1232];
            (0..60).find_map(|_| {
                socket.send_to(&bytes, "10.43.0.10:53").ok()?;
                let (length, from) = socket.recv_from(&mut buffer).ok()?;
                assert_eq!(from.to_string(), "10.43.0.10:53");
                Some(buffer[..length].to_vec())
            })
        });
        answer.and_then(show)
    };
    let found = |ip: &str| Some(("No Error".to_owned(), Some(ip.to_owned())));
    until("what was sent is known", || ask(&a, "web.n.svc.cluster.local.") == found("10.43.0.5"));
    for space in [&a, &world.node] {
        assert_eq!(ask(space, "web.n.svc.cluster.local."), found("10.43.0.5"));
        assert_eq!(ask(space, "no.n.svc.cluster.local."), Some(("Non-Existent Domain".into(), None)));
        assert_eq!(ask(space, "example.org."), found("203.0.113.7"));
    }
    let bytes = query("web.n.svc.cluster.local.");
    let stream = a.run(move || {
        let mut stream = TcpStream::connect("10.43.0.10:53".parse::<SocketAddr>().unwrap()).unwrap();
        stream.write_all(&[&(bytes.len() as u16).to_be_bytes()[..], &bytes].concat()).unwrap();
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
        stream.read_exact(&mut answer).unwrap();
        answer
    });
    assert_eq!(show(stream), found("10.43.0.5"));
    for _ in 0..500 {
        assert_eq!(ask(&a, "web.n.svc.cluster.local."), found("10.43.0.5"));
    }
}
