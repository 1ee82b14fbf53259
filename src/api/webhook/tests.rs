#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use super::client::Client;
use super::config::{ClientConfig, ServiceReference};
use super::dial::{Dialer, PodNetwork};
use super::endpoints::Pod;
use super::testing::HttpsPods;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_common::dns::resolve::Resolver;
use coracle_http::Io;
use coracle_http::testing::MockProxy;
use coracle_storage::objects::testing::World;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rustls_pki_types::PrivatePkcs8KeyDer;
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

/// A webhook on this machine that answers every request with these bytes, again and again if it is `endless`.
struct Hook {
    config: ClientConfig,
    address: std::net::SocketAddr,
    connections: Arc<AtomicUsize>,
}

impl Hook {
    async fn start(answer: String, endless: bool) -> Hook {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned(), "hook.invalid".to_owned()]).unwrap();
        let key = PrivatePkcs8KeyDer::from(own.signing_key.serialize_der()).into();
        let provider = Arc::new(coracle_http::tls::provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = tls.with_no_client_auth().with_single_cert(vec![own.cert.der().clone()], key).unwrap();
        let acceptor = TlsAcceptor::from(Arc::new(tls));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let url = Some(format!("https://{address}/check"));
        let config = ClientConfig { url, service: None, ca_bundle: Some(STANDARD.encode(own.cert.pem())) };
        let connections = Arc::new(AtomicUsize::new(0));
        let count = connections.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                count.fetch_add(1, Ordering::Relaxed);
                let (acceptor, answer) = (acceptor.clone(), answer.clone());
                tokio::spawn(async move {
                    let Ok(mut stream) = acceptor.accept(stream).await else { return };
                    let mut request = vec![0; 64 * 1024];
                    // Requests of these tests arrive in one piece.
                    while stream.read(&mut request).await.is_ok_and(|length| length > 0) {
                        loop {
                            if stream.write_all(answer.as_bytes()).await.is_err() {
                                return;
                            }
                            if !endless {
                                break;
                            }
                        }
                    }
                });
            }
        });
        Hook { config, address, connections }
    }

    async fn call(&self, client: &Client, timeout: Duration) -> Result<Bytes, String> {
        let dialer = Dialer::new(World::new().objects, Resolver::new("/dev/null".into()));
        client.post(&dialer, Bytes::from_static(b"{}"), timeout).await
    }

    /// What a call by a new client comes to.
    async fn ask(&self) -> Result<Bytes, String> {
        self.call(&Client::new(&self.config).unwrap(), Duration::from_secs(20)).await
    }
}

fn answer(status: &str, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\nLocation: https://127.0.0.1:1/\r\n\r\n{body}", body.len())
}

#[tokio::test]
async fn connections_are_kept_and_redirects_are_not_followed() {
    let hook = Hook::start(answer("200 OK", "{}"), false).await;
    let client = Client::new(&hook.config).unwrap();
    for _ in 0..3 {
        assert_eq!(hook.call(&client, Duration::from_secs(20)).await.unwrap(), "{}");
    }
    assert_eq!(hook.connections.load(Ordering::Relaxed), 1);

    let elsewhere = Hook::start(answer("302 Found", ""), false).await.ask().await.unwrap_err();
    assert_eq!(elsewhere, "the server responded with the status code 302 but did not return more information");
    let broken = Hook::start(answer("500 Internal Server Error", "oh\n"), false).await.ask().await.unwrap_err();
    assert_eq!(broken, "an error on the server (\"oh\") has prevented the request from succeeding");
}

/// Records the pod of each connection. The pod `dead` refuses them, and `silent` never responds.
struct Recording(Arc<HttpsPods>, Mutex<Vec<String>>);

impl PodNetwork for Recording {
    fn is_here(&self) -> bool {
        false
    }

    fn connect<'a>(&'a self, pod: &'a Pod, port: u16) -> BoxFuture<'a, Result<Io, String>> {
        self.1.lock().push(pod.name.clone());
        if pod.name == "dead" {
            return Box::pin(async { Err("no route to host".to_owned()) });
        }
        if pod.name == "silent" {
            return Box::pin(std::future::pending());
        }
        self.0.connect(pod, port)
    }
}

#[tokio::test]
async fn calls_go_to_the_endpoints_of_a_service_in_turn_over_kept_connections() {
    assert_eq!(dialed_in_six_calls(["a", "b"]).await, ["b", "a"]);
}

#[tokio::test]
async fn an_endpoint_that_does_not_respond_loses_its_turns() {
    assert_eq!(dialed_in_six_calls(["a", "dead"]).await, ["dead", "a"]);
}

#[tokio::test]
async fn a_timeout_ejects_an_endpoint_and_a_cancellation_does_not() {
    let (short, long) = (Duration::from_millis(50), Duration::from_secs(60));
    for (timeout, cancel_after, turns) in [(short, long, 1), (long, short, 2)] {
        let (_world, client, dialer, network) = service_of(["a", "silent"]);
        let call = |timeout| client.post(&dialer, Bytes::from_static(b"{}"), timeout);
        for _ in 0..2 {
            drop(tokio::time::timeout(cancel_after, call(timeout)).await);
            let was_silent = network.1.lock().last().unwrap() == "silent";
            if was_silent {
                call(long).await.unwrap();
            }
        }
        assert_eq!(network.1.lock().iter().filter(|pod| *pod == "silent").count(), turns);
    }
}

fn service_of(names: [&str; 2]) -> (World, Client, Dialer, Arc<Recording>) {
    let [(_, mut service), (_, mut slice)] = HttpsPods::service("hook", 443);
    let endpoint = |n: u8, name: &str| json!({ "addresses": [format!("10.42.0.{n}")], "targetRef": { "kind": "Pod", "name": name } });
    slice["endpoints"] = json!([endpoint(5, names[0]), endpoint(6, names[1])]);
    service["metadata"]["namespace"] = json!("a");
    slice["metadata"]["namespace"] = json!("a");
    let mut world = World::new();
    world.put("", "services", service).put("discovery.k8s.io", "endpointslices", slice);
    let pods = HttpsPods::new("hook.a.svc", None, |_| http::Response::new(Body::from("{}".to_owned())));
    let service = ServiceReference { namespace: "a".into(), name: "hook".into(), ..ServiceReference::default() };
    let config = ClientConfig { url: None, service: Some(service), ca_bundle: Some(pods.ca_bundle.clone()) };
    let (client, network) = (Client::new(&config).unwrap(), Arc::new(Recording(pods, Mutex::default())));
    let dialer = Dialer::new(world.objects.clone(), Resolver::new("/dev/null".into()));
    dialer.set_pod_network(network.clone());
    (world, client, dialer, network)
}

async fn dialed_in_six_calls(names: [&str; 2]) -> Vec<String> {
    let (_world, client, dialer, network) = service_of(names);
    for _ in 0..6 {
        client.post(&dialer, Bytes::from_static(b"{}"), Duration::from_secs(20)).await.unwrap();
    }
    network.1.lock().clone()
}

#[tokio::test]
async fn silence_ends_with_the_deadline_and_floods_with_the_largest_answer() {
    let silent = Hook::start(String::new(), false).await;
    let client = Client::new(&silent.config).unwrap();
    let error = silent.call(&client, Duration::from_millis(100)).await.unwrap_err();
    assert!(error.starts_with("Post \"https://127.0.0.1:") && error.ends_with("context deadline exceeded"), "{error}");

    let head = "HTTP/1.1 200 OK\r\nContent-Length: 3000000000\r\n\r\n";
    let flood = Hook::start(head.to_owned() + &"x".repeat(1024 * 1024), true).await;
    assert!(flood.ask().await.unwrap_err().contains("the response is longer than"));
}

#[tokio::test]
async fn only_the_configured_authority_vouches() {
    let mut hook = Hook::start(answer("200 OK", "{}"), false).await;
    let other = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    hook.config.ca_bundle = Some(STANDARD.encode(other.cert.pem()));
    let error = hook.ask().await.unwrap_err();
    assert!(error.contains("failed to verify certificate"), "{error}");
}

#[tokio::test]
async fn only_hosts_outside_the_cluster_are_called_through_the_proxy() {
    let hook = Hook::start(answer("200 OK", "{}"), false).await;
    let proxy = MockProxy::start(hook.address).await;
    let dialer = Dialer::new(World::new().objects, Resolver::new("/dev/null".into()));
    let call = async |config: &ClientConfig| Client::new(config).unwrap().get(&dialer, Duration::from_secs(60)).await;
    let at = |host: &str| ClientConfig { url: Some(format!("https://{host}/")), ..hook.config.clone() };
    assert!(call(&at("hook.invalid")).await.unwrap_err().contains("lookup hook.invalid"));

    dialer.set_proxies(proxy.named_by("HTTPS_PROXY"));
    assert_eq!(call(&hook.config).await.unwrap(), "{}");
    let service: ServiceReference = serde_json::from_str(r#"{"namespace": "a", "name": "hook"}"#).unwrap();
    let error = call(&ClientConfig { url: None, service: Some(service), ca_bundle: None }).await.unwrap_err();
    assert!(error.contains("service \"hook\" not found"), "{error}");
    assert!(proxy.heads().is_empty(), "loopback and Services are reached directly");

    assert_eq!(call(&at("hook.invalid")).await.unwrap(), "{}");
    let head = &proxy.heads()[0];
    assert!(
        head.starts_with("CONNECT hook.invalid:443 ") && head.contains("Proxy-Authorization: Basic dTpw"),
        "{head}"
    );
    let error = call(&at("other.invalid")).await.unwrap_err();
    assert!(error.contains("failed to verify certificate"), "{error}");
}
