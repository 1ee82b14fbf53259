//! Each filter between a client and a backend.

use std::time::Duration;

use coracle_routes::filter::{BasicAuth, Cors, ExternalAuth, Filter, HeaderChanges, PathChange, Redirect, Refusal};
use coracle_routes::table::{Backend, Pattern, Route};
use http::{HeaderName, HeaderValue, StatusCode};

use super::support::*;

fn header(name: &'static str, value: &'static str) -> Vec<(HeaderName, HeaderValue)> {
    vec![(HeaderName::from_static(name), HeaderValue::from_static(value))]
}

fn external_auth(refusal: Refusal) -> ExternalAuth {
    ExternalAuth {
        backend: backend("auth"),
        host: HeaderValue::from_static("auth.test"),
        path_and_query: "/verify?host=$host".into(),
        method: None,
        request_headers: Vec::new(),
        response_headers: ["x-backend", "x-user"].map(HeaderName::from_static).into(),
        refusal,
        options: Default::default(),
    }
}

fn protected(auth: ExternalAuth) -> Route {
    route(vec![Filter::ExternalAuth(Box::new(auth))])
}

fn external(refusal: Refusal) -> Route {
    protected(external_auth(refusal))
}

#[tokio::test]
async fn headers_host_and_path_are_changed_but_not_the_framing() {
    let changes = HeaderChanges {
        remove: ["old", "x-backend"].map(HeaderName::from_static).into(),
        set: [header("set", "new"), header("content-length", "1")].concat(),
        add: header("add", "second"),
    };
    let filters = vec![Filter::RequestHeaders(changes.clone()), Filter::ResponseHeaders(changes)];
    let own = vec![
        Filter::RewriteHost(HeaderValue::from_static("inner")),
        Filter::RewritePath(PathChange::Strip(vec!["/app".into()])),
    ];
    let stage =
        Stage::new(Route { backends: vec![Backend { filters: own.into(), ..backend("web") }], ..route(filters) }).await;
    let response = stage.send("PUT /app/x?q", "Old: 1\r\nSet: 1\r\nAdd: first\r\nContent-Length: 2\r\n\r\nhi").await;
    check(&response, 200, &["PUT /x?q ", "\nhost=inner\n", "prefix=/app\n", "forwarded-host=shop.test\n", "body=hi."]);
    check(
        &response,
        200,
        &["!old=", "set=new\n", "!set=1", "add=first\nadd=second\n", "Set: new", "Add: second", "!X-Backend"],
    );
}

#[tokio::test]
async fn redirects_keep_what_they_do_not_set() {
    let stage = Stage::new(route(vec![])).await;
    let none = Redirect {
        status: StatusCode::FOUND,
        only_other_scheme: false,
        scheme: None,
        host: None,
        port: None,
        path: None,
    };
    let url = Pattern(coracle_apimachinery::regexp::compile("^http://shop.test:8080/(.*)").unwrap());
    for (filter, location) in [
        (Filter::Redirect(Redirect { scheme: Some("https".into()), ..none.clone() }), "https://shop.test/a?q"),
        (Filter::Redirect(Redirect { host: Some("b.test".into()), ..none.clone() }), "http://b.test:8080/a?q"),
        (
            Filter::Redirect(Redirect { port: Some(80), path: Some(PathChange::Full("/b".into())), ..none.clone() }),
            "http://shop.test/b?q",
        ),
        (
            Filter::RedirectRegex { url, location: "https://www.test/${1}".into(), status: StatusCode::FOUND },
            "https://www.test/a?q",
        ),
    ] {
        stage.rules(vec![rule("", route(vec![filter]))]);
        check(
            &stage.raw("GET /a?q HTTP/1.0\r\nHost: shop.test:8080\r\n\r\n").await,
            302,
            &[&format!("Location: {location}\r\n")],
        );
    }
    let same = Redirect { scheme: Some("http".into()), only_other_scheme: true, ..none };
    stage.rules(vec![rule("", route(vec![Filter::Redirect(same)]))]);
    check(&stage.get("/").await, 200, &[]);
}

#[tokio::test]
async fn sources_and_body_sizes_are_limited() {
    let stage = Stage::new(route(vec![Filter::BodyLimit(2)])).await;
    check(&stage.send("POST /", "Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n1\r\n!\r\n0\r\n\r\n").await, 413, &[]);
    check(&stage.send("POST /", &format!("Content-Length: 8000000\r\n\r\n{}", "x".repeat(8_000_000))).await, 413, &[]);
    assert!(stage.web.seen.lock().requests.is_empty());
    check(&stage.send("POST /", "Content-Length: 2\r\n\r\nhi").await, 200, &[]);
    let own = || vec!["127.0.0.1/32".parse().unwrap()];
    for (filter, status) in
        [(Filter::AllowSources(own()), 200), (Filter::AllowSources(vec![]), 403), (Filter::DenySources(own()), 403)]
    {
        stage.rules(vec![rule("", route(vec![filter]))]);
        check(&stage.get("/").await, status, &[]);
    }
}

#[tokio::test]
async fn basic_authentication_admits_listed_users() {
    use base64::Engine;
    let users = vec![("ann".to_owned(), bcrypt::hash("se:cret", 4).unwrap())];
    let auth = BasicAuth {
        realm: "a \"shop\"".into(),
        secret: Box::default(),
        users,
        remove_header: true,
        user_header: "x-user".parse().ok(),
        exempt: Box::default(),
    };
    let stage = Stage::new(route(vec![Filter::BasicAuth(auth)])).await;
    let login = |credentials: &str| {
        let encoded = base64::engine::general_purpose::STANDARD.encode(credentials);
        format!("Authorization: Basic {encoded}\r\nX-User: forged\r\nX_User: forged\r\n\r\n")
    };
    check(&stage.get("/").await, 401, &[r#"Basic realm="a \"shop\"""#]);
    check(&stage.send("GET /", &login("ann:se:cret")).await, 200, &["x-user=ann\n", "!forged", "!authorization"]);
    for credentials in ["ann:guess", "bob:se:cret", "ann", ""] {
        check(&stage.send("GET /", &login(credentials)).await, 401, &[]);
    }
}

#[tokio::test]
async fn an_external_server_decides_and_its_absence_refuses() {
    let (stage, auth) = (Stage::new(external(Refusal::Forward)).await, Server::start("auth", None).await);
    check(&stage.get("/").await, 500, &[]);
    stage.endpoints("auth", &[auth.address]);
    check(&stage.send("GET /", "X-Status: 307\r\n\r\n").await, 307, &["auth GET /verify?host=shop.test "]);
    assert_eq!(stage.web.seen.lock().begun, 0);
    let rest = "X-User: forged\r\nX_Backend: forged\r\nX-Original-URL: mine\r\nContent-Length: 2\r\n\r\nhi";
    check(
        &stage.send("POST /x/../a?q", rest).await,
        200,
        &["web POST", "x-backend=auth\n", "!forged", "body=hi.", "!auth=1"],
    );
    let seen = auth.seen.lock().requests[1].clone();
    for part in ["\nhost=auth.test\n", "forwarded-method=POST\n", "forwarded-uri=/a?q\n", "body=."] {
        assert!(seen.contains(part) && !seen.contains("mine"), "{part} in {seen}");
    }

    let sign_in = Some("https://login.test/?rd=$scheme://$http_host$escaped_request_uri".to_owned());
    stage.rules(vec![rule("", external(Refusal::Status { sign_in }))]);
    check(&stage.get("/").await, 200, &["Set-Cookie: auth=1", "Set-Cookie: web=1"]);
    let location = "Location: https://login.test/?rd=http://shop.test%2Fa%3Fb%26c\r\n";
    check(&stage.send("GET /a?b&c", "X-Status: 401\r\n\r\n").await, 302, &[location]);
    assert!(auth.seen.lock().requests[3].contains("original-url=http://shop.test/a?b&c\n"));
    check(&stage.send("GET /", "X-Status: 403\r\n\r\n").await, 403, &["!auth GET"]);
    check(&stage.send("GET /", "X-Status: 302\r\n\r\n").await, 500, &[]);
}

#[tokio::test]
async fn variables_cannot_multiply_a_long_request() {
    let (stage, auth) = (Stage::new(route(vec![])).await, Server::start("auth", None).await);
    stage.endpoints("auth", &[auth.address]);
    let request = format!("GET /?{}", "a".repeat(10_000));

    let mut with_headers = external_auth(Refusal::Forward);
    with_headers.options.set = Vec::from_iter((0..30).map(|it| (format!("x-{it}").parse().unwrap(), "$args".into())));
    stage.rules(vec![rule("", protected(with_headers))]);
    check(&stage.send(&request, "\r\n").await, 500, &[]);
    assert_eq!(auth.seen.lock().begun, 0);

    let sign_in = Some(format!("https://login.test/?{}", "$args".repeat(30)));
    stage.rules(vec![rule("", external(Refusal::Status { sign_in }))]);
    check(&stage.send("GET /?a", "X-Status: 401\r\n\r\n").await, 302, &[]);
    check(&stage.send(&request, "X-Status: 401\r\n\r\n").await, 414, &[]);
}

#[tokio::test]
async fn cors_responds_to_preflights_and_marks_responses() {
    let list = |member: &str| vec![member.to_owned()];
    let (origins, methods, headers, expose) = (list("https://*.test"), list("*"), list("a"), list("b"));
    let cors = Cors { origins, methods, headers, expose, credentials: true, max_age: Some(Duration::from_secs(5)) };
    let stage = Stage::new(route(vec![Filter::Cors(Box::new(cors))])).await;
    let from = |origin: &str| format!("Origin: {origin}\r\nAccess-Control-Request-Method: PUT\r\n\r\n");
    let allowed = ["Allow-Origin: https://a.test\r\n", "Allow-Credentials: true", "Expose-Headers: b", "Vary: Origin"];
    let preflight = stage.send("OPTIONS /", &from("https://a.test")).await;
    check(&preflight, 204, &allowed);
    check(&preflight, 204, &["Allow-Methods: PUT", "Allow-Headers: a", "Max-Age: 5"]);
    check(&stage.send("OPTIONS /", &from("https://a.example")).await, 204, &["!Access-Control"]);
    assert_eq!(stage.web.seen.lock().begun, 0);
    check(&stage.send("GET /", &from("https://a.test")).await, 200, &allowed);
    check(&stage.send("GET /", &from("https://a.example")).await, 200, &["!Access-Control"]);
}

#[tokio::test]
async fn mirrors_get_copies_and_cannot_delay_the_original() {
    let mirror = |service: &str, numerator: u32| Filter::Mirror {
        body_max: usize::MAX,
        backend: Box::new(backend(service)),
        numerator,
        denominator: 1,
    };
    let stage = Stage::new(route(vec![mirror("copy", 1), mirror("copy", 0), mirror("silent", 1)])).await;
    let (copy, silent) = (Server::start("copy", None).await, std::net::TcpListener::bind("127.0.0.1:0").unwrap());
    stage.endpoints("copy", &[copy.address]);
    stage.endpoints("silent", &[silent.local_addr().unwrap()]);
    check(&stage.send("POST /", &format!("Content-Length: 300000\r\n\r\n{}", "x".repeat(300_000))).await, 200, &[]);
    stage.metric("coracle_ingress_skipped_mirrors_total 2").await;
    check(&stage.get("/a").await, 200, &["web GET"]);
    check(&stage.send("POST /b", "Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n").await, 200, &["web POST"]);
    eventually(|| copy.seen.lock().requests.len() == 2).await;
    let seen = copy.seen.lock().requests.concat();
    assert!(seen.contains("GET /a ") && seen.contains("POST /b ") && seen.contains("body=hi."), "{seen}");
}

#[tokio::test]
async fn a_forwarded_refusal_of_head_has_no_body() {
    let protected = protected(ExternalAuth { method: Some(http::Method::GET), ..external_auth(Refusal::Forward) });
    let (stage, auth) = (Stage::new(protected).await, Server::start("auth", None).await);
    stage.endpoints("auth", &[auth.address]);
    let mut client = Http2::new(stage.connect().await).await;
    let response = client.send(http::Request::head("http://a/").header("x-status", "302"), full("")).await;
    assert_eq!(response.status(), 302);
    assert_eq!(text(response).await, "");
}

#[tokio::test]
async fn an_authentication_server_is_a_fault_only_while_it_is_unreachable() {
    let (stage, auth) = (Stage::new(external(Refusal::Forward)).await, Server::start("auth", None).await);
    let failures = || stage.proxy.responses().into_iter().find(|it| it.is_authentication).unwrap().failures;
    check(&stage.get("/").await, 500, &[]);
    assert!(failures().unwrap().confirmation.is_some());
    stage.endpoints("auth", &[auth.address]);
    check(&stage.send("GET /", "X-Status: 500\r\n\r\n").await, 500, &[]);
    assert_eq!(failures(), None);
}

#[tokio::test]
async fn proxy_credentials_reach_only_the_authentication_server() {
    let (stage, auth) = (Stage::new(external(Refusal::Forward)).await, Server::start("auth", None).await);
    stage.endpoints("auth", &[auth.address]);
    check(&stage.send("GET /", "Proxy-Authorization: Basic secret\r\n\r\n").await, 200, &["web GET", "!secret"]);
    assert!(auth.seen.lock().requests[0].contains("proxy-authorization=Basic secret\n"));
}

#[tokio::test]
async fn a_client_cannot_respell_a_header_that_a_filter_removes_or_sets() {
    let remove = ["x-user", "content_type"].map(HeaderName::from_static).into();
    let changes = HeaderChanges { remove, set: header("x-role", "guest"), add: Vec::new() };
    let stage = Stage::new(route(vec![Filter::RequestHeaders(changes)])).await;
    let rest = "X_User: forged\r\nX.Role: forged\r\nContent_Type: forged\r\nContent-Type: kept\r\n\r\n";
    check(&stage.send("GET /", rest).await, 200, &["x-role=guest\n", "content-type=kept\n", "!forged"]);
}
