//! The proxy of the smallest machine, with more streams than its memory has buffers for.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::socket::{setsockopt, sockopt};

use super::rules::service;
use super::{HOST, proxies, proxy_other_than};
use crate::assert_eventually;
use crate::harness::{Network, Server};

const LIMIT: usize = 128 << 20;
/// The buffers of this many streams are far larger than [`LIMIT`].
const STREAMS: usize = 1000;
const BURST: usize = 512 << 10;
const TIMEOUT: Duration = Duration::from_secs(120);

/// The two ends of a stream through the proxy.
struct Stream {
    client: TcpStream,
    backend: TcpStream,
}

impl Stream {
    /// Sends a request with `headers` and a body of `upload` bytes, and the head of its response. None if the proxy refuses it.
    fn open(proxy: SocketAddr, backends: &TcpListener, headers: &str, upload: usize, response: &str) -> Option<Stream> {
        let mut client = TcpStream::connect(proxy).ok()?;
        client
            .write_all(
                format!("POST / HTTP/1.1\r\nHost: {HOST}\r\nContent-Length: {upload}\r\n{headers}\r\n").as_bytes(),
            )
            .ok()?;
        client.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        let mut backend = loop {
            if let Ok((backend, _)) = backends.accept() {
                break backend;
            }
            if !client.peek(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock) {
                return None;
            }
        };
        for end in [&client, &backend] {
            end.set_read_timeout(Some(TIMEOUT)).unwrap();
            end.set_nodelay(true).unwrap();
        }
        skip_head(&mut backend);
        transfer(&client, &backend, upload);
        backend.write_all(format!("HTTP/1.1 {response}\r\n\r\n").as_bytes()).unwrap();
        skip_head(&mut client);
        Some(Stream { client, backend })
    }
}

fn skip_head(stream: &mut TcpStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
}

fn transfer(mut from: &TcpStream, mut to: &TcpStream, length: usize) {
    std::thread::scope(|scope| {
        scope.spawn(move || from.write_all(&vec![b'x'; length]).unwrap());
        to.read_exact(&mut vec![0; length]).unwrap();
    });
}

fn set_memory_limit(pid: u32) {
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap();
    let cgroup = cgroups.lines().find_map(|line| Some(&line[line.find("/coracle-")?..])).unwrap();
    let set = |file: String| std::fs::write(file, LIMIT.to_string());
    set(format!("/sys/fs/cgroup/memory{cgroup}/memory.limit_in_bytes"))
        .or_else(|_| set(format!("/sys/fs/cgroup{cgroup}/memory.max")))
        .unwrap();
}

#[test]
fn idle_streams_give_their_buffers_back_and_the_excess_is_refused() {
    let (_, files) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, files, files).unwrap();
    let server = Server::start(&[]);
    let proxy = SocketAddr::new(server.host.address.parse().unwrap(), 80);
    let backends = server.host.listen_inside(&format!("{}:0", proxy.ip()));
    backends.set_nonblocking(true).unwrap();
    for object in service("events", backends.local_addr().unwrap()) {
        server.apply(&object.to_string());
    }
    server.kubectl(&["create", "ingress", "events", &format!("--rule={HOST}/*=events:80")]);
    let pid = proxy_other_than(&server.data_dir(), None);
    set_memory_limit(pid);

    let visitors = || {
        let exchange = |upload| Stream::open(proxy, &backends, "", upload, "200 OK\r\nContent-Length: 1000000000");
        let upgrade = "Connection: Upgrade\r\nUpgrade: websocket";
        let socket =
            || Stream::open(proxy, &backends, &format!("{upgrade}\r\n"), 0, &format!("101 Switching\r\n{upgrade}"));
        let mut idle = Vec::new();
        for number in 0..STREAMS {
            // A refusal ends when the latest streams have become idle too.
            let stream = assert_eventually!(90, "the proxy has room for another idle stream", {
                let opened = match number % 10 {
                    0 => socket(),
                    1 => exchange(BURST),
                    _ => exchange(0),
                };
                opened.ok_or(format!("it refuses stream {number}"))
            });
            transfer(&stream.backend, &stream.client, BURST);
            idle.push(stream);
            assert!(std::fs::read_link(format!("/proc/{pid}/exe")).is_ok(), "the proxy has died at stream {number}");
        }

        let mut stalled = Vec::new();
        while let Some(mut stream) = exchange(0) {
            setsockopt(&stream.backend, sockopt::SndBuf, &(64 << 10)).unwrap();
            stream.backend.set_write_timeout(Some(Duration::from_millis(20))).unwrap();
            while stream.backend.write_all(&vec![b'x'; BURST]).is_ok() {}
            stalled.push(stream);
            assert!(stalled.len() < 2 * STREAMS, "clients that read nothing are never refused");
        }
        for stream in &idle {
            transfer(&stream.backend, &stream.client, 1);
        }

        drop(stalled);
        assert_eventually!(90, "the proxy accepts again", exchange(0).ok_or(String::new()));
    };
    Network::of(pid).run(visitors);
    assert_eq!(proxies(&server.data_dir()), [pid]);
}
