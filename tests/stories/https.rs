//! HTTPS servers that somebody else wrote, on the machine beyond a host: webhooks, aggregated API servers.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig, ServerConnection, StreamOwned};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use serde_json::Value;

use crate::harness::Host;

/// What a server is asked.
pub struct Request {
    /// Path and query.
    pub target: String,
    /// By their names in lower case; of several with one name the last.
    pub headers: HashMap<String, String>,
    /// JSON, or null.
    pub body: Value,
}

/// A server that runs until the tests end.
pub struct Https {
    pub address: SocketAddr,
    /// Who vouches for it: PEM in base64.
    pub ca_bundle: String,
}

/// Starts a server that proves to be `name` (none: its address). Clients must have a certificate by the authorities in the PEM
/// `clients`, if there are any. `answer` gives the JSON of each answer; none never answers.
pub fn serve(
    host: &Host,
    name: Option<&str>,
    clients: Option<&str>,
    answer: impl Fn(Request) -> Option<Value> + Send + Sync + 'static,
) -> Https {
    let ip = host.outside_address.clone();
    let own = rcgen::generate_simple_self_signed([name.unwrap_or(&ip).to_owned()]).unwrap();
    let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()).into();
    let provider = Arc::new(coracle_http::tls::provider());
    let tls = ServerConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions().unwrap();
    let tls = match clients {
        None => tls.with_no_client_auth(),
        Some(pem) => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).map(Result::unwrap));
            let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
            tls.with_client_cert_verifier(verifier.build().unwrap())
        }
    };
    let tls = Arc::new(tls.with_single_cert(vec![own.cert.der().clone()], key).unwrap());
    let listener = host.listen_outside(&format!("{ip}:0"));
    let (address, answer) = (listener.local_addr().unwrap(), Arc::new(answer));
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let (tls, answer) = (tls.clone(), answer.clone());
            std::thread::spawn(move || converse(tls, stream, &*answer));
        }
    });
    Https { address, ca_bundle: STANDARD.encode(own.cert.pem()) }
}

/// Answers requests over one connection until it ends.
fn converse(tls: Arc<ServerConfig>, stream: TcpStream, answer: &dyn Fn(Request) -> Option<Value>) -> Option<()> {
    let mut stream = StreamOwned::new(ServerConnection::new(tls).ok()?, stream);
    loop {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte).ok()?;
            head.push(byte[0]);
        }
        let head = String::from_utf8(head).ok()?;
        let mut lines = head.lines();
        let mut first = lines.next()?.split(' ').map(str::to_owned);
        let fields = lines.filter_map(|line| line.split_once(": "));
        let headers: HashMap<_, _> = fields.map(|(name, value)| (name.to_lowercase(), value.to_owned())).collect();
        let mut body = vec![0; headers.get("content-length").map_or(0, |length| length.parse().unwrap())];
        stream.read_exact(&mut body).ok()?;
        let body = serde_json::from_slice(&body).unwrap_or_default();
        let request = Request { target: first.nth(1)?, headers, body };
        let Some(answer) = answer(request) else {
            std::thread::sleep(Duration::from_secs(3600));
            return None;
        };
        let answer = answer.to_string();
        let head =
            format!("HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n", answer.len());
        stream.write_all((head + &answer).as_bytes()).ok()?;
    }
}
