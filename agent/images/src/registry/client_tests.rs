use super::*;
use crate::registry::testing::{Answer, FakeRegistry, SessionBuilder};
use coracle_http::proxy::Proxies;
use coracle_http::tls::testing::Identity;

fn credentials() -> Option<Credentials> {
    Some(Credentials { username: "me".to_owned(), secret: "pass".to_owned() })
}

fn session(registry: &FakeRegistry, credentials: Option<Credentials>) -> Session {
    session_at(&format!("http://{}", registry.host), credentials, true)
}

fn session_at(origin: &str, credentials: Option<Credentials>, loopback: bool) -> Session {
    SessionBuilder { credentials, loopback, ..SessionBuilder::new(origin) }.build()
}

async fn with_tls(answer: impl Fn(&http::request::Parts, &str) -> Answer + Send + Sync + 'static) -> FakeRegistry {
    let own = Identity::new("127.0.0.1", None, |_| {});
    FakeRegistry::start_with(Some(own.acceptor(own.der())), answer).await
}

/// A registry that wants the token `T` from the service at `realm`, in which `HOST` stands for itself.
fn guarded(realm: &str, request: &http::request::Parts, host: &str) -> Answer {
    match request.headers.get("authorization") {
        Some(value) if value == "Bearer T" => Answer::ok("manifest"),
        _ => Answer::status(401).header("www-authenticate", format!("Bearer realm={:?}", realm.replace("HOST", host))),
    }
}

const TOKEN: &str = r#"{"token": "T"}"#;

async fn manifest(session: &Session) -> Result<String, RegistryError> {
    session.document("manifests", "1", &HeaderMap::new(), 1000).await.map(|body| String::from_utf8(body).unwrap())
}

#[tokio::test]
async fn a_token_is_fetched_once_and_shown_to_the_registry_alone() {
    let storage = FakeRegistry::start(|_, _| Answer::ok("blob")).await;
    let place = storage.host.clone();
    let registry = FakeRegistry::start(move |request, host| match request.uri.path() {
        "/token" => Answer::ok(r#"{"access_token": "T"}"#),
        _ if request.headers.get("authorization").is_none_or(|value| value != "Bearer T") => {
            let realm = format!(r#"Bearer realm="http://{host}/token",service="s""#);
            Answer::status(401).header("www-authenticate", realm)
        }
        "/v2/a/b/manifests/1" => Answer::ok("manifest"),
        _ => Answer::status(307).header("location", format!("http://{place}/signed?secret=x")),
    })
    .await;
    let session = session(&registry, credentials());
    assert_eq!(manifest(&session).await.unwrap(), "manifest");
    assert_eq!(session.document("blobs", "x", &HeaderMap::new(), 1000).await.unwrap(), b"blob");
    assert!(session.credentials_shown());
    let token = "GET /token?scope=repository%3Aa%2Fb%3Apull&service=s Basic bWU6cGFzcw==";
    let expected =
        ["GET /v2/a/b/manifests/1", token, "GET /v2/a/b/manifests/1 Bearer T", "GET /v2/a/b/blobs/x Bearer T"];
    assert_eq!(registry.requests(), expected);
    assert_eq!(storage.requests(), ["GET /signed?secret=x"]);
}

#[tokio::test]
async fn passwords_and_identity_tokens_are_used_as_the_registry_wants() {
    let registry = FakeRegistry::start(|request, _| match request.headers.get("authorization") {
        Some(_) => Answer::ok("manifest"),
        None => Answer::status(401).header("www-authenticate", "Basic realm=\"x\""),
    })
    .await;
    assert_eq!(manifest(&session(&registry, credentials())).await.unwrap(), "manifest");
    assert_eq!(registry.requests()[1], "GET /v2/a/b/manifests/1 Basic bWU6cGFzcw==");
    let refused = manifest(&session(&registry, None)).await.unwrap_err().to_string();
    assert!(refused.contains("no basic auth credentials"), "{refused}");

    let registry = FakeRegistry::start(|request, host| match request.uri.path() {
        "/token" => Answer::ok(r#"{"token": "T"}"#),
        _ if request.headers.contains_key("authorization") => Answer::ok("manifest"),
        _ => Answer::status(401).header("www-authenticate", format!("Bearer realm=\"http://{host}/token\"")),
    })
    .await;
    let identity = Credentials { username: String::new(), secret: "long&lived".to_owned() };
    assert_eq!(manifest(&session(&registry, Some(identity))).await.unwrap(), "manifest");
    let form = "scope=repository%3Aa%2Fb%3Apull&grant_type=refresh_token&client_id=coracle&refresh_token=long%26lived";
    assert_eq!(registry.requests()[1], format!("POST /token {form}"));
}

#[tokio::test]
async fn what_the_registry_says_is_reported_and_what_others_say_is_not() {
    let denied = r#"{"errors":[{"code":"DENIED","message":"no access for you"}]}"#;
    let registry = FakeRegistry::start(move |_, _| Answer { body: denied.into(), ..Answer::status(401) }).await;
    let error = manifest(&session(&registry, credentials())).await.unwrap_err();
    assert!(matches!(error, RegistryError::Unauthorized(_)));
    assert!(error.to_string().ends_with("401 Unauthorized - Server message: denied: no access for you"), "{error}");

    let other = FakeRegistry::start(|_, _| Answer { body: b"internal secret".to_vec(), ..Answer::status(404) }).await;
    let error = manifest(&session(&other, None)).await.unwrap_err();
    assert!(error.is_not_found() && !error.to_string().contains("secret"), "{error}");
}

#[tokio::test]
async fn a_registry_may_not_lead_to_services_of_this_node() {
    let service = FakeRegistry::start(|_, _| Answer::ok("metadata")).await;
    let target = format!("http://{}/latest", service.host);
    let realm = format!("Bearer realm=\"{target}\"");
    let registry = FakeRegistry::start(move |request, _| match request.uri.path() {
        "/v2/a/b/manifests/1" => Answer::status(302).header("location", target.clone()),
        _ => Answer::status(401).header("www-authenticate", realm.clone()),
    })
    .await;
    // As if the registry were elsewhere.
    let session = session_at(&format!("http://{}", registry.host), credentials(), false);
    for error in
        [manifest(&session).await, session.document("blobs", "x", &HeaderMap::new(), 10).await.map(|_| String::new())]
    {
        let error = error.unwrap_err().to_string();
        assert!(error.contains("which is refused"), "{error}");
    }
    assert!(service.requests().is_empty());
}

#[tokio::test]
async fn answers_without_end_and_circles_are_given_up() {
    let registry = FakeRegistry::start(|request, host| match request.uri.path() {
        "/v2/a/b/manifests/1" => Answer::ok(vec![b'x'; 1001]),
        _ => Answer::status(302).header("location", format!("http://{host}/again")),
    })
    .await;
    let session = session(&registry, None);
    assert!(manifest(&session).await.unwrap_err().to_string().contains("larger than 1000 bytes"));
    assert!(
        session
            .document("blobs", "x", &HeaderMap::new(), 10)
            .await
            .unwrap_err()
            .to_string()
            .contains("too many redirects")
    );
}

#[tokio::test]
async fn retry_after_pauses_only_the_credentials_and_method_that_met_the_limit() {
    let registry = FakeRegistry::start(|request, _| {
        let limit = r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"limit reached"}]}"#;
        let refusal = Answer { body: limit.into(), ..Answer::status(429) }.header("retry-after", u64::MAX.to_string());
        if request.method == Method::HEAD { Answer::ok("") } else { refusal }
    })
    .await;
    let pauses = Arc::<Pauses>::default();
    let origin = format!("http://{}", registry.host);
    let session =
        |credentials| SessionBuilder { credentials, pauses: pauses.clone(), ..SessionBuilder::new(&origin) }.build();
    assert!(manifest(&session(None)).await.unwrap_err().to_string().ends_with("toomanyrequests: limit reached"));
    assert!(manifest(&session(None)).await.unwrap_err().to_string().contains("requires a delay"));
    assert_eq!(registry.requests().len(), 1);
    assert!(session(None).request(Method::HEAD, "manifests", "1", &HeaderMap::new()).await.is_ok());
    assert!(manifest(&session(credentials())).await.unwrap_err().to_string().ends_with("limit reached"));
    assert!(pauses.0.lock().values().all(|until| *until <= Instant::now() + MAX_PAUSE));
}

#[tokio::test]
async fn a_challenge_after_a_redirect_is_met_without_the_first_registrys_credentials() {
    let back = with_tls(|request, host| match request.uri.path() {
        "/token" => Answer::ok(TOKEN),
        _ => guarded("https://HOST/token", request, host),
    })
    .await;
    let target = format!("https://{}/moved", back.host);
    let front = FakeRegistry::start(move |_, _| Answer::status(307).header("location", target.clone())).await;
    let anonymous = session(&front, credentials());
    assert_eq!(manifest(&anonymous).await.unwrap(), "manifest");
    let token = "GET /token?scope=repository%3Aa%2Fb%3Apull";
    assert_eq!(back.requests(), ["GET /moved", token, "GET /moved Bearer T"]);
    assert!(
        front.requests().iter().all(|request| request == "GET /v2/a/b/manifests/1") && !anonymous.credentials_shown()
    );

    let config =
        Config::parse(&format!("configs: {{'{}': {{auth: {{username: a, password: b}}}}}}", back.host)).unwrap();
    let configured =
        SessionBuilder { config: Arc::new(config), ..SessionBuilder::new(&format!("http://{}", front.host)) };
    manifest(&configured.build()).await.unwrap();
    assert_eq!(back.requests()[4], format!("{token} Basic YTpi"));
}

#[tokio::test]
async fn a_token_service_may_fail_once_and_redirect_but_keeps_the_credentials_to_itself() {
    let elsewhere = FakeRegistry::start(|_, _| Answer::ok(TOKEN)).await;
    let (target, failed) = (format!("http://{}/", elsewhere.host), AtomicBool::new(false));
    let registry = FakeRegistry::start(move |request, host| match request.uri.path() {
        "/token" if !failed.swap(true, Ordering::Relaxed) => Answer::status(503),
        "/token" => Answer::status(307).header("location", "/near"),
        "/near" => Answer::status(307).header("location", target.clone()),
        _ => guarded("http://HOST/token", request, host),
    })
    .await;
    let identity = Credentials { username: String::new(), secret: "refresh".to_owned() };
    for credentials in [credentials(), Some(identity)] {
        assert_eq!(manifest(&session(&registry, credentials)).await.unwrap(), "manifest");
    }
    let near: Vec<_> = registry.requests().into_iter().filter(|request| request.contains(" /near ")).collect();
    assert!(near[0] == "GET /near Basic bWU6cGFzcw==" && near[1].ends_with("refresh_token=refresh"), "{near:?}");
    assert_eq!(elsewhere.requests(), ["GET /", "GET /"]);
}

#[tokio::test]
async fn a_token_service_may_implement_only_oauth_and_want_several_scopes() {
    let registry = FakeRegistry::start(|request, host| match request.uri.path() {
        "/token" if request.method == Method::POST => Answer::ok(TOKEN),
        "/token" => Answer::status(404),
        _ if request.headers.contains_key("authorization") => Answer::ok("manifest"),
        _ => {
            Answer::status(401).header("www-authenticate", format!(r#"Bearer realm="http://{host}/token",scope="x y""#))
        }
    })
    .await;
    assert_eq!(manifest(&session(&registry, credentials())).await.unwrap(), "manifest");
    let (requests, pull) = (registry.requests(), "repository%3Aa%2Fb%3Apull");
    assert!(requests[1].starts_with(&format!("GET /token?scope=x&scope=y&scope={pull} ")), "{requests:?}");
    assert_eq!(
        requests[2],
        format!("POST /token scope=x+y+{pull}&grant_type=password&client_id=coracle&username=me&password=pass")
    );
    let error = manifest(&session(&registry, None)).await.unwrap_err();
    assert!(!error.is_not_found() && error.to_string().starts_with("failed to authorize"), "{error}");
}

#[tokio::test]
async fn behind_https_plain_http_serves_blobs_but_neither_tags_nor_credentials() {
    let plain = FakeRegistry::start(|_, _| Answer::ok(TOKEN)).await;
    let target = format!("http://{}/", plain.host);
    let registry = with_tls(move |request, host| match request.uri.path() {
        "/v2/a/b/manifests/1" => guarded(&target, request, host),
        _ => Answer::status(307).header("location", target.clone()),
    })
    .await;
    let session = |credentials| session_at(&format!("https://{}", registry.host), credentials, true);
    let (private, headers) = (session(credentials()), HeaderMap::new());
    assert!(manifest(&private).await.unwrap_err().to_string().contains("need HTTPS"));
    assert!(private.document("manifests", "2", &headers, 100).await.unwrap_err().to_string().contains("need HTTPS"));
    assert!(plain.requests().is_empty());
    assert_eq!(private.document("blobs", "sha256:1", &headers, 100).await.unwrap(), TOKEN.as_bytes());
    assert_eq!(plain.requests(), ["GET /"]);
    assert_eq!(manifest(&session(None)).await.unwrap(), "manifest");
}

#[tokio::test]
async fn the_other_scheme_is_tried_only_where_either_may_be_meant() {
    let (plain, secure) = (FakeRegistry::start(|_, _| Answer::ok("")).await, with_tls(|_, _| Answer::ok("")).await);
    for origin in [format!("https://{}", plain.host), format!("http://{}", secure.host)] {
        for either_scheme in [false, true] {
            let mut builder = SessionBuilder::new(&origin);
            builder.endpoint.either_scheme = either_scheme;
            let result = builder.build().request(Method::HEAD, "manifests", "1", &HeaderMap::new()).await;
            assert_eq!(result.is_ok(), either_scheme, "{origin}");
        }
    }
}

#[tokio::test]
async fn errors_name_the_proxy_and_its_status_but_not_its_password() {
    let proxy = FakeRegistry::start(|_, _| Answer::status(403)).await;
    let url = format!("http://me:pass@{}", proxy.host);
    for origin in ["https://reg.invalid", "http://reg.invalid"] {
        let proxies = Proxies::new(|name| name.starts_with("HTTP").then(|| url.clone()));
        let error =
            manifest(&SessionBuilder { proxies, ..SessionBuilder::new(origin) }.build()).await.unwrap_err().to_string();
        assert!(error.contains(&format!("through the proxy http://{}", proxy.host)), "{error}");
        assert!(error.ends_with("403 Forbidden") && !error.contains("pass"), "{error}");
    }
    let expected = ["CONNECT reg.invalid:443", "GET http://reg.invalid/v2/a/b/manifests/1"];
    assert_eq!(proxy.requests(), expected.map(|request| format!("{request} Basic bWU6cGFzcw==")));
}

#[tokio::test]
async fn tunnels_of_http_and_socks_proxies_reach_the_registry_without_the_proxys_password() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let registry = with_tls(|_, _| Answer::ok("manifest")).await;
    let socks: &[&[u8]] = &[&[5, 2], &[1, 0], &[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]];
    let http: &[&[u8]] = &[b"HTTP/1.0 200 Connection established\r\n\r\n"];
    for (scheme, replies) in [("http", http), ("socks5", socks)] {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (url, host) = (format!("{scheme}://me:pass@{}", listener.local_addr().unwrap()), registry.host.clone());
        tokio::spawn(async move {
            let (mut near, _) = listener.accept().await.unwrap();
            for reply in replies {
                assert_ne!(near.read(&mut [0; 1024]).await.unwrap(), 0);
                near.write_all(reply).await.unwrap();
            }
            let mut far = tokio::net::TcpStream::connect(host).await.unwrap();
            let _ = tokio::io::copy_bidirectional(&mut near, &mut far).await;
        });
        let proxies = Proxies::new(|name| (name == "HTTPS_PROXY").then(|| url.clone()));
        let session = SessionBuilder { proxies, ..SessionBuilder::new("https://reg.invalid") }.build();
        assert_eq!(manifest(&session).await.unwrap(), "manifest", "{scheme}");
    }
    assert_eq!(registry.requests(), ["GET /v2/a/b/manifests/1"; 2]);
}

#[test]
fn a_broken_configuration_is_a_finding_until_it_is_corrected() {
    let dir = tempfile::tempdir().unwrap();
    let config_file = dir.path().join("registries.yaml");
    let options = crate::registry::RegistryOptions { config_file: config_file.clone(), ..Default::default() };
    let registries = crate::registry::Registries::new(options, dir.path().join("resolv.conf")).unwrap();
    assert_eq!(registries.finding(), None);
    std::fs::write(&config_file, "mirrors: [").unwrap();
    assert!(registries.finding().unwrap().what.contains("registries.yaml"));
    std::fs::write(&config_file, "mirrors: {}\n").unwrap();
    assert_eq!(registries.finding(), None);
}
