//! An HTTP proxy in front of a server, which counts what clients send and can fail in the middle of it.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::harness::{Server, run};

#[derive(Clone, Copy)]
pub enum Fault {
    /// The connection is closed.
    Cut,
    /// The connection stays open, and what the client sends is lost.
    Hold,
}

pub struct Link {
    pub url: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    carried: u64,
    /// It happens once, when so many bytes have been carried.
    fault: Option<(u64, Fault)>,
}

impl Link {
    pub fn new(server: &Server) -> Link {
        // What is in the buffers at a failure is sent again, so they must be small beside a layer.
        let limit = "for name in tcp_rmem tcp_wmem; do echo 4096 131072 524288 >/proc/sys/net/ipv4/$name; done";
        run(server.host.command("sh").args(["-ec", limit]));
        let listener = server.host.listen_inside("127.0.0.1:0");
        let link = Link { url: format!("http://{}", listener.local_addr().unwrap()), state: Arc::default() };
        let state = link.state.clone();
        server.namespace.network().spawn(move || {
            for client in listener.incoming().flatten() {
                let state = state.clone();
                std::thread::spawn(move || relay(client, &state));
            }
        });
        link
    }

    /// Also restarts the count.
    pub fn fail_after(&self, bytes: u64, fault: Fault) {
        *self.state.lock() = State { carried: 0, fault: Some((bytes, fault)) };
    }

    pub fn carried(&self) -> u64 {
        self.state.lock().carried
    }

    pub fn has_failed(&self) -> Result<(), String> {
        let state = self.state.lock();
        if state.fault.is_none() { Ok(()) } else { Err(format!("{} bytes were sent", state.carried)) }
    }
}

fn relay(mut client: TcpStream, state: &Mutex<State>) -> std::io::Result<()> {
    BufReader::new(&client).lines().map_while(Result::ok).find(String::is_empty);
    let mut server = TcpStream::connect("127.0.0.1:6443")?;
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    let mut back = (server.try_clone()?, client.try_clone()?);
    std::thread::spawn(move || std::io::copy(&mut back.0, &mut back.1));
    let mut buffer = vec![0; 64 << 10];
    while let length @ 1.. = client.read(&mut buffer)? {
        server.write_all(&buffer[..length])?;
        let fault = state.lock().count(length);
        match fault {
            Some(Fault::Cut) => break,
            Some(Fault::Hold) => return std::io::copy(&mut client, &mut std::io::sink()).map(drop),
            None => {}
        }
    }
    server.shutdown(Shutdown::Write)?;
    client.shutdown(Shutdown::Both)
}

impl State {
    fn count(&mut self, bytes: usize) -> Option<Fault> {
        self.carried += bytes as u64;
        self.fault.take_if(|(limit, _)| self.carried >= *limit).map(|(_, fault)| fault)
    }
}
