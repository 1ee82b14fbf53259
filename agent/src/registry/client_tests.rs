use super::*;
use crate::registry::testing::{Answer, FakeRegistry};

fn credentials() -> Option<Credentials> {
    Some(Credentials { username: "me".to_owned(), secret: "pass".to_owned() })
}

fn session(registry: &FakeRegistry, credentials: Option<Credentials>) -> Session {
    session_at(&format!("http://{}/v2", registry.host), credentials, true)
}

fn session_at(base: &str, credentials: Option<Credentials>, loopback: bool) -> Session {
    let endpoint = Endpoint {
        base: Url::parse(base).unwrap(),
        repository: "a/b".to_owned(),
        mirrored: None,
        credentials: None,
        takes_pod_credentials: true,
        tls: Tls::default(),
    };
    let tls = Tls { insecure_skip_verify: true, ..Tls::default() };
    let resolver = Resolver::new("/none".into());
    let clients = Clients::new(&tls, loopback, &resolver, "/none".as_ref()).unwrap();
    Session::new(endpoint, Arc::new(clients), Arc::default(), credentials)
}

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
    let session = session_at(&format!("http://{}/v2", registry.host), credentials(), false);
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
async fn a_busy_registry_is_left_alone_as_long_as_it_wants() {
    let registry = FakeRegistry::start(|_, _| {
        let limit = r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"limit reached"}]}"#;
        Answer { body: limit.into(), ..Answer::status(429) }.header("retry-after", "600")
    })
    .await;
    let session = session(&registry, None);
    assert!(manifest(&session).await.unwrap_err().to_string().ends_with("toomanyrequests: limit reached"));
    assert!(manifest(&session).await.unwrap_err().to_string().contains("wants no requests"));
    assert_eq!(registry.requests().len(), 1);
    let mut headers = HeaderMap::new();
    headers.insert(RETRY_AFTER, "Wed, 21 Oct 2015 07:28:00 GMT".parse().unwrap());
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_445_412_470);
    assert_eq!(retry_after(&headers, now), Some(Duration::from_secs(10)));
    // Added to what was waited already, it must still be a duration.
    headers.insert(RETRY_AFTER, u64::MAX.to_string().parse().unwrap());
    assert_eq!(retry_after(&headers, now), Some(MAX_RETRY_AFTER));
}
