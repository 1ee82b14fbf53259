//! The evidence about backends that fail, and about clients that make healthy ones fail.

use std::sync::Arc;

use coracle_common::evidence::responses::{Cause, Confirmation, Responses};
use coracle_routes::filter::Filter;
use coracle_routes::table::Host;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use super::support::{Stage, check, refusing, route, rule, site};

const BROKEN: Option<Confirmation> = Some(Confirmation { status: 500, cause: Cause::Response });

/// Returns the status, and perhaps headers, for the head of a request.
type Pages = fn(&str) -> &'static str;

struct Site {
    stage: Stage,
    pages: Arc<Mutex<Pages>>,
    /// The heads of all requests that the backend has received.
    received: Arc<Mutex<Vec<String>>>,
}

impl Site {
    async fn new(pages: Pages) -> Site {
        let stage = Stage::new(route(vec![])).await;
        stage.sites(false, vec![site(Host::Exact("shop.test".into()), vec![rule("", route(vec![]))])]);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        stage.endpoints("web", &[listener.local_addr().unwrap()]);
        let site = Site { stage, pages: Arc::new(Mutex::new(pages)), received: Arc::default() };
        let (pages, received) = (site.pages.clone(), site.received.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (mut stream, mut head) = (BufReader::new(stream), String::new());
                while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await.unwrap_or(0) > 0 {}
                let status = pages.lock()(&head);
                received.lock().push(head);
                let response = format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        site
    }

    fn responses(&self) -> Responses {
        self.stage.proxy.responses().pop().unwrap()
    }

    fn confirmation(&self) -> Option<Confirmation> {
        self.responses().judged_failures()?.confirmation
    }

    /// Requests each path several times.
    async fn visit(&self, paths: &[&str], headers: &str) -> Option<Confirmation> {
        for path in paths.repeat(5) {
            self.stage.send(&format!("GET {path}"), &format!("{headers}\r\n")).await;
        }
        self.confirmation()
    }
}

fn has_front_page(head: &str) -> &'static str {
    if head.starts_with("GET / ") && !head.contains("Cookie") { "200 OK" } else { "500 Error" }
}

fn has_no_front_page(head: &str) -> &'static str {
    if head.starts_with("GET / ") { "404 Not Found" } else { "500 Error" }
}

#[tokio::test]
async fn a_fault_is_confirmed_and_ended_by_the_requests_of_clients_alone() {
    let site = Site::new(|_| "500 Error").await;
    site.stage.get("/").await;
    assert_eq!(site.confirmation(), None, "one failure");
    assert_eq!(site.visit(&["/"], "Cookie: secret\r\n").await, BROKEN);
    let Responses { namespace, service, route_kind, route, requests, errors, .. } = site.responses();
    assert_eq!([namespace, service, route_kind, route], ["shop", "web", "HTTPRoute", "route"]);
    assert_eq!([requests, errors], [6, 6]);

    *site.pages.lock() = |_| "200 OK";
    site.stage.get("/").await;
    assert_eq!(site.responses().failures, None);
    assert_eq!(site.received.lock().len(), 7);
}

#[tokio::test]
async fn the_check_of_an_acme_token_does_not_reach_the_application() {
    let site = Site::new(|_| "200 OK").await;
    let token = "GET /.well-known/acme-challenge/token";
    let marked = format!("{}: 1\r\n\r\n", coracle_routes::challenges::CHECK_HEADER);
    check(&site.stage.send(token, &marked).await, 404, &[]);
    assert_eq!(*site.received.lock(), [""; 0]);
    check(&site.stage.send(token, "\r\n").await, 200, &[]);

    let answer = coracle_routes::table::Route { backends: Vec::new(), ..route(vec![Filter::Text("key".into())]) };
    site.stage.rules(vec![rule("", answer)]);
    check(&site.stage.send(token, &marked).await, 200, &["key"]);
}

#[tokio::test]
async fn server_errors_are_also_counted_beside_successes() {
    let site = Site::new(has_front_page).await;
    for path in ["/", "/api", "/", "/api", "/"] {
        site.stage.get(path).await;
    }
    let responses = site.responses();
    let series = responses.server_errors.unwrap();
    assert_eq!((responses.failures, series.status, series.errors, series.requests), (None, 500, 2, 4));
}

#[tokio::test]
async fn only_a_front_page_that_is_refused_or_leads_to_itself_is_counted() {
    let cases: [(Pages, &str, Option<u16>); 7] = [
        (|_| "404 Not Found", "/", Some(404)),
        (|_| "404 Not Found", "/wp-admin", None),
        (|_| "401 Unauthorized", "/", None),
        (|_| "400 Bad Request", "/", Some(400)),
        (|_| "301 Moved\r\nLocation: http://shop.test/", "/", Some(301)),
        (|_| "302 Found\r\nLocation: /\r\nSet-Cookie: seen=1", "/", None),
        (|_| "302 Found\r\nLocation: /login", "/", None),
    ];
    for (pages, path, expected) in cases {
        let site = Site::new(pages).await;
        site.stage.get(path).await;
        assert_eq!(site.responses().front_page_errors.map(|it| it.status), expected, "{} at {path}", pages(""));
    }
}

#[tokio::test]
async fn bodies_that_the_route_refuses_are_counted() {
    let stage = Stage::new(route(vec![Filter::BodyLimit(2)])).await;
    stage.send("POST /upload", "Content-Length: 3\r\n\r\nabc").await;
    assert_eq!(stage.proxy.responses()[0].large_bodies.map(|it| (it.status, it.errors)), Some((413, 1)));
}

#[tokio::test]
async fn only_a_success_ends_the_failures() {
    let site = Site::new(|_| "500 Error").await;
    site.stage.get("/").await;
    let others: [Pages; 3] = [|_| "404 Not Found", |_| "401 Unauthorized", |_| "302 Found"];
    for pages in others {
        *site.pages.lock() = pages;
        site.stage.get("/").await;
        assert!(site.responses().failures.is_some());
    }
    assert_eq!(site.responses().last_success, None);
    let refusals: [Pages; 3] = [|_| "200 OK", |_| "501 Not Implemented", |_| "505 Version"];
    for pages in refusals {
        *site.pages.lock() = pages;
        site.stage.get("/").await;
        assert_eq!(site.responses().failures, None);
    }
    assert!(site.responses().last_success.is_some());
    assert_eq!([site.responses().requests, site.responses().errors], [7, 3]);
}

#[tokio::test]
async fn requests_that_have_never_worked_confirm_no_fault_of_a_backend_that_has() {
    let many = ["/item/a", "/item/b", "/c", "/d", "/?id=%27"];
    let site = Site::new(|head| if head.starts_with("GET / ") { "200 OK" } else { "500 Error" }).await;
    site.stage.get("/").await;
    assert_eq!(site.visit(&many, "").await, None, "the front page works");

    let site = Site::new(|head| if head.starts_with("GET / ") { "401 Unauthorized" } else { "500 Error" }).await;
    site.stage.get("/").await;
    assert_eq!(site.visit(&many, "").await, None, "the site demands a login");

    let site = Site::new(|head| if head.contains("Authorization") { "200 OK" } else { has_no_front_page(head) }).await;
    assert_eq!(site.visit(&["/c"], "").await, None, "one page fails");
    site.stage.send("GET /c", "Authorization: a\r\n\r\n").await;
    assert_eq!(site.visit(&many, "").await, None, "the pages work with credentials");
}

#[tokio::test]
async fn an_unknown_name_below_a_wildcard_confirms_no_fault() {
    let shop = Site::new(|head| if head.contains("Host: known.test\r") { "200 OK" } else { "500 Error" }).await;
    shop.stage.sites(false, vec![site(Host::Suffix(".test".into()), vec![rule("", route(vec![]))])]);
    check(&shop.stage.raw("GET / HTTP/1.0\r\nHost: known.test\r\n\r\n").await, 200, &[]);
    assert_eq!(shop.visit(&["/"], "").await, None);
}

#[tokio::test]
async fn a_front_page_that_has_never_worked_confirms_nothing_while_only_it_fails() {
    let site = Site::new(|head| if head.starts_with("POST") { "200 OK" } else { "500 Error" }).await;
    site.stage.send("POST /items", "\r\n").await;
    assert_eq!(site.visit(&["/"], "").await, None);
    assert_eq!(site.visit(&["/items"], "").await, BROKEN);
}

#[tokio::test]
async fn neither_a_refused_header_nor_a_monitor_makes_such_a_front_page_count() {
    let site = Site::new(|head| match head {
        _ if head.starts_with("POST") => "200 OK",
        _ if head.contains("X-Bad") => "400 Bad Request",
        _ => "500 Error",
    })
    .await;
    site.stage.send("POST /items", "\r\n").await;
    site.stage.send("GET /", "X-Bad: 1\r\n\r\n").await;
    site.stage.send("HEAD /", "\r\n").await;
    assert_eq!(site.visit(&["/"], "").await, None);
}

#[tokio::test]
async fn a_site_that_also_serves_a_socket_is_judged_by_the_pages_that_have_worked() {
    const SWITCH: &str = "101 Switching Protocols\r\nUpgrade: websocket";
    for (page, later) in [("/items", (|_| "500 Error") as Pages), ("/", |_| "400 Bad Request")] {
        let site = Site::new(|head| if head.starts_with("GET /socket") { SWITCH } else { "200 OK" }).await;
        site.stage.send("GET /socket", "Connection: Upgrade\r\nUpgrade: websocket\r\n\r\n").await;
        site.stage.get(page).await;
        *site.pages.lock() = later;
        if page == "/" {
            site.stage.get(page).await;
            assert_eq!(site.responses().front_page_errors.map(|it| it.status), Some(400));
        } else {
            assert_eq!(site.visit(&[page], "").await, BROKEN);
        }
    }
}

#[tokio::test]
async fn a_fault_behind_a_front_page_that_does_not_fail_is_confirmed() {
    let site = Site::new(|_| "200 OK").await;
    site.stage.get("/api/orders").await;
    *site.pages.lock() = has_front_page;
    assert_eq!(site.visit(&["/other", "/api/orders"], "").await, BROKEN, "the page has worked before");

    let site = Site::new(has_no_front_page).await;
    assert_eq!(site.visit(&["/a", "/b", "/c", "/d"], "").await, BROKEN, "nothing has ever worked");
}

#[tokio::test]
async fn the_demand_for_a_login_ends_a_fault_only_on_the_page_that_has_failed() {
    let site = Site::new(|head| if head.starts_with("GET / ") { "500 Error" } else { "401 Unauthorized" }).await;
    assert_eq!(site.visit(&["/", "/admin"], "").await, BROKEN);
    *site.pages.lock() = |_| "401 Unauthorized";
    site.stage.get("/").await;
    assert_eq!(site.confirmation(), None);
}

#[tokio::test]
async fn a_backend_that_cannot_be_reached_is_a_fault_until_its_next_response() {
    let stage = Stage::new(route(vec![])).await;
    let confirmation = || stage.proxy.responses()[0].failures.unwrap().confirmation;
    let (_socket, closed) = refusing();
    stage.endpoints("web", &[closed]);
    stage.get("/any?page").await;
    assert_eq!(confirmation(), Some(Confirmation { status: 502, cause: Cause::Connection }));
    stage.endpoints("web", &[stage.web.address]);
    stage.send("GET /other", "X-Status: 404\r\n\r\n").await;
    assert_eq!(confirmation(), None);
}
