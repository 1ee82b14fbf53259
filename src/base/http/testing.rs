//! A proxy on loopback for tests.

use std::net::SocketAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::proxy::Proxies;

/// Connects every client to one server, whichever it requests.
pub struct MockProxy {
    address: SocketAddr,
    heads: Arc<Mutex<Vec<String>>>,
}

impl MockProxy {
    pub async fn start(server: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Self { address: listener.local_addr().unwrap(), heads: Arc::default() };
        let heads = proxy.heads.clone();
        tokio::spawn(async move {
            while let Ok((mut client, _)) = listener.accept().await {
                let mut head = String::new();
                while !head.ends_with("\r\n\r\n") {
                    head.push(client.read_u8().await.unwrap().into());
                }
                heads.lock().push(head.clone());
                let mut server = TcpStream::connect(server).await.unwrap();
                match head.starts_with("CONNECT ") {
                    true => client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap(),
                    false => server.write_all(head.as_bytes()).await.unwrap(),
                }
                tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
            }
        });
        proxy
    }

    /// An environment in which `variable` names this proxy, with the credentials `u:p`.
    pub fn named_by(&self, variable: &str) -> Arc<Proxies> {
        Arc::new(Proxies::of_api_server(|name| (name == variable).then(|| format!("http://u:p@{}", self.address))))
    }

    /// The head of the first request of each connection.
    pub fn heads(&self) -> Vec<String> {
        self.heads.lock().clone()
    }
}
