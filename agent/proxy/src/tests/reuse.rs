//! Which requests share a connection to a backend.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use coracle_http::Io;
use coracle_routes::filter::{Dialect, ErrorPages, ExternalAuth, Filter, Refusal};
use coracle_routes::table::{Backend, Reuse, Route, Timeouts};
use http::{HeaderValue, Request};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::support::*;

/// A server that authenticates a connection by a header that ends with `first`, and then one that ends with `last`.
pub(super) struct Windows {
    pub address: SocketAddr,
    open: Arc<AtomicUsize>,
    logins: Arc<AtomicUsize>,
}

impl Windows {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = Self { address: listener.local_addr().unwrap(), open: Arc::default(), logins: Arc::default() };
        let (open, logins) = (server.open.clone(), server.logins.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (open, logins) = (open.clone(), logins.clone());
                open.fetch_add(1, Relaxed);
                tokio::spawn(async move {
                    let _ = Self::serve(BufReader::new(stream), &logins).await;
                    open.fetch_sub(1, Relaxed);
                });
            }
        });
        server
    }

    /// Like IIS, it responds before it reads the body.
    async fn serve(mut stream: BufReader<TcpStream>, logins: &AtomicUsize) -> std::io::Result<()> {
        let (mut is_challenged, mut is_known) = (false, false);
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                if stream.read_line(&mut head).await? == 0 {
                    return Ok(());
                }
            }
            // Kerberos needs one step, and its response has no challenge.
            if (is_challenged && head.contains("last\r\n")) || head.contains("ticket\r\n") {
                is_known = true;
                logins.fetch_add(1, Relaxed);
            }
            is_challenged = head.contains("first\r\n");
            let status = match (is_known, is_challenged) {
                (true, _) => "200 OK",
                (false, true) => "401 Unauthorized\r\nWWW-Authenticate: Basic, ntlm challenge",
                (false, false) => "403 Forbidden",
            };
            stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").as_bytes()).await?;
            let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
            tokio::io::copy(&mut (&mut stream).take(length.unwrap_or(0)), &mut tokio::io::sink()).await?;
        }
    }
}

async fn behind(route: Route, service: &str) -> (Stage, Windows) {
    let (stage, server) = (Stage::new(route).await, Windows::start().await);
    stage.endpoints(service, &[server.address]);
    (stage, server)
}

/// The status of a request with `headers`, each of which ends with a line end.
pub(super) async fn status(client: &mut Io, method: &str, headers: &str) -> u16 {
    client.write_all(format!("{method} / HTTP/1.1\r\nHost: a\r\n{headers}\r\n").as_bytes()).await.unwrap();
    let head = read_until(client, "\r\n\r\n").await;
    let length = head.lines().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    soon(client.read_exact(&mut vec![0; length.unwrap_or(0)])).await.unwrap();
    head[9..12].parse().unwrap()
}

/// `start` is the beginning of the header with the credentials.
async fn log_in(stage: &Stage, start: &str) -> Io {
    let mut client = stage.connect().await;
    assert_eq!(status(&mut client, "GET", &format!("{start}first\r\n")).await, 401, "{start}");
    check(&stage.get("/").await, 403, &[]);
    assert_eq!(status(&mut client, "GET", &format!("{start}last\r\n")).await, 200, "{start}");
    client
}

async fn assert_strangers_are_refused(stage: &Stage) {
    for _ in 0..5 {
        check(&stage.get("/").await, 403, &[]);
    }
}

#[tokio::test]
async fn a_login_with_ntlm_or_negotiate_serves_only_its_own_client() {
    for (filters, start) in [
        (vec![], "Authorization: NTLM "),
        (vec![], "authorization: negotiate\t"),
        (vec![], "Authorization: Basic eDp5\r\nAuthorization: Kerberos "),
        (vec![Filter::Dialect(Dialect::Nginx)], "Authorization: NTLM "),
        // Only the challenge reveals this login.
        (vec![], "X-Credentials: "),
    ] {
        let (stage, server) = behind(route(filters), "web").await;
        let mut client = log_in(&stage, start).await;
        assert_strangers_are_refused(&stage).await;
        assert_eq!(status(&mut client, "GET", "").await, 200, "{start}");
        assert_eq!(server.open.load(Relaxed), 2, "{start}");
        drop(client);
        eventually(|| server.open.load(Relaxed) == 1).await;
    }
}

#[tokio::test]
async fn a_login_in_one_step_is_bound_too_and_outlasts_a_pause() {
    let (stage, _server) = behind(route(vec![]), "web").await;
    let mut client = stage.connect().await;
    assert_eq!(status(&mut client, "GET", "Authorization: Negotiate ticket\r\n").await, 200);
    assert_strangers_are_refused(&stage).await;
    // A shared connection would be too old for this request.
    tokio::time::sleep(Duration::from_secs(1) + SHORT).await;
    assert_eq!(status(&mut client, "POST", "Content-Length: 0\r\n").await, 200);
}

#[tokio::test]
async fn the_other_schemes_of_windows_are_bound_too() {
    for scheme in ["Kerberos", "Nego2", "CredSSP"] {
        let (stage, _server) = behind(route(vec![]), "web").await;
        let mut client = stage.connect().await;
        assert_eq!(status(&mut client, "GET", &format!("Authorization: {scheme} ticket\r\n")).await, 200);
        assert_strangers_are_refused(&stage).await;
        assert_eq!(status(&mut client, "GET", "").await, 200, "{scheme}");
    }
}

#[tokio::test]
async fn a_login_stays_with_its_backend_and_endpoint_even_without_reuse() {
    let backends = ["web", "canary"].map(|name| Backend { reuse: Reuse::Never, ..backend(name) }).into();
    let stage = Stage::new(Route { backends, ..route(vec![]) }).await;
    for name in ["web", "canary"] {
        stage.endpoints(name, &[Windows::start().await.address, Windows::start().await.address]);
    }
    let mut client = log_in(&stage, "Authorization: NTLM ").await;
    for _ in 0..8 {
        assert_eq!(status(&mut client, "GET", "").await, 200);
    }
    assert_strangers_are_refused(&stage).await;
}

#[tokio::test]
async fn an_http2_client_keeps_its_login_to_itself() {
    let (stage, _server) = behind(route(vec![]), "web").await;
    let mut client = Http2::new(stage.connect().await).await;
    for (credentials, expected) in [("NTLM first", 401), ("NTLM last", 200)] {
        let request = Request::get("http://a/").header("authorization", credentials);
        assert_eq!(client.send(request, full("")).await.status(), expected);
    }
    assert_eq!(Http2::new(stage.connect().await).await.status("http://a/").await, 403);
    assert_eq!(client.status("http://a/").await, 200);
}

#[tokio::test]
async fn credentials_keep_a_client_off_the_shared_connection_to_an_http2_backend() {
    let stage = Stage::new(http2_route()).await;
    for (headers, accepted) in [("Authorization: Negotiate ticket\r\n\r\n", 1), ("\r\n", 2), ("\r\n", 2)] {
        check(&stage.send("GET /", headers).await, 200, &[]);
        assert_eq!(stage.web.seen.lock().accepted, accepted);
    }
}

#[tokio::test]
async fn the_visitors_of_a_proxy_in_front_do_not_share_a_login() {
    for name in ["X-Forwarded-For", "X-Real-IP", "Forwarded"] {
        let (stage, _server) = behind(route(vec![]), "web").await;
        let mut front = log_in(&stage, &format!("{name}: 192.0.2.1\r\nAuthorization: NTLM ")).await;
        for (visitor, expected) in [("192.0.2.2", 403), ("192.0.2.1, 192.0.2.2", 403), ("192.0.2.1", 200)] {
            assert_eq!(status(&mut front, "GET", &format!("{name}: {visitor}\r\n")).await, expected, "{name}");
        }
        let forged = format!("{name}: 192.0.2.2\r\nAuthorization: NTLM last\r\n");
        assert_eq!(status(&mut front, "GET", &forged).await, 403, "{name}");
    }
}

#[tokio::test]
async fn a_login_at_an_authentication_server_admits_only_its_own_client() {
    let auth = ExternalAuth {
        backend: backend("auth"),
        host: HeaderValue::from_static("auth.test"),
        path_and_query: "/".into(),
        method: None,
        request_headers: Vec::new(),
        response_headers: Vec::new(),
        refusal: Refusal::Forward,
        options: Default::default(),
    };
    for (name, steps) in [("Authorization", &["first", "last"][..]), ("Proxy-Authorization", &["ticket"])] {
        let (stage, _server) = behind(route(vec![Filter::ExternalAuth(Box::new(auth.clone()))]), "auth").await;
        let mut client = stage.connect().await;
        for step in steps {
            status(&mut client, "GET", &format!("{name}: Negotiate {step}\r\n")).await;
        }
        assert_strangers_are_refused(&stage).await;
        assert_eq!(status(&mut client, "GET", "").await, 200, "{name}");
    }
}

#[tokio::test]
async fn mirrors_and_error_pages_leave_no_login_behind() {
    let other = || backend("other");
    let mirror = Filter::Mirror { body_max: usize::MAX, backend: Box::new(other()), numerator: 1, denominator: 1 };
    let pages = ErrorPages {
        statuses: std::iter::once(200..=200).collect(),
        rewrites: Vec::new(),
        backend: other(),
        timeouts: Timeouts::default(),
        query: "/".into(),
        request_headers: None,
        route_headers: Vec::new(),
    };
    for filter in [mirror, Filter::ErrorPages(Box::new(pages))] {
        let (stage, server) = behind(route(vec![filter]), "other").await;
        let mut client = stage.connect().await;
        assert_eq!(status(&mut client, "GET", "Authorization: Negotiate ticket\r\n").await, 200);
        eventually(|| server.logins.load(Relaxed) == 1 && server.open.load(Relaxed) == 0).await;
    }
}

#[tokio::test]
async fn a_login_survives_a_challenge_that_precedes_the_end_of_an_upload() {
    let (stage, _server) = behind(route(vec![]), "web").await;
    let (mut client, body) = (stage.connect().await, vec![b'x'; 8 << 20]);
    for (step, expected) in [("first", 401), ("last", 200)] {
        let headers = format!("Authorization: NTLM {step}\r\nContent-Length: {}\r\n", body.len());
        assert_eq!(status(&mut client, "POST", &headers).await, expected);
        soon(client.write_all(&body)).await.unwrap();
    }
}

#[tokio::test]
async fn a_backend_can_limit_or_forbid_reuse() {
    for (reuse, header, accepted) in [
        (Reuse::Shared, "!connection=", 1),
        (Reuse::Within(SHORT), "!connection=", 2),
        (Reuse::Never, "connection=close", 2),
    ] {
        let stage = Stage::new(Route { backends: vec![Backend { reuse, ..backend("web") }], ..route(vec![]) }).await;
        check(&stage.get("/").await, 200, &[header]);
        tokio::time::sleep(2 * SHORT).await;
        check(&stage.get("/").await, 200, &[header]);
        assert_eq!(stage.web.seen.lock().accepted, accepted, "{reuse:?}");
    }
}

#[tokio::test]
async fn an_upgrade_avoids_a_connection_that_has_fallen_back_to_http_1_0() {
    let stage = Stage::new(route(vec![])).await;
    let listener = scripted(&stage).await;
    let (mut client, mut old) = begin(&stage, &listener, "GET / HTTP/1.1\r\nHost: a\r\n\r\n").await;
    old.write_all(b"HTTP/1.0 204 \r\nConnection: keep-alive\r\n\r\n").await.unwrap();
    check(&read_until(&mut client, "\r\n\r\n").await, 204, &[]);
    client.write_all(b"GET / HTTP/1.1\r\nHost: a\r\nConnection: upgrade\r\nUpgrade: a\r\n\r\n").await.unwrap();
    let mut fresh: Io = Box::new(soon(listener.accept()).await.unwrap().0);
    assert_eq!(read_until(&mut fresh, "\r\n").await, "GET / HTTP/1.1\r\n");
}
