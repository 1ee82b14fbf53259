//! Odd requests, with the statuses that Traefik and nginx give them.

use coracle_routes::filter::{Dialect, Filter};

use super::support::*;

#[tokio::test]
async fn each_dialect_refuses_what_its_controller_refuses() {
    for (index, dialect) in [Dialect::Traefik, Dialect::Nginx].into_iter().enumerate() {
        let stage = Stage::new(route(vec![Filter::Dialect(dialect)])).await;
        for (line, rest, statuses) in [
            ("TRACE /", "\r\n", [200, 405]),
            ("get /", "\r\n", [200, 400]),
            ("GET /a//%2e./../b", "\r\n", [200, 400]),
            ("GET /a/../b", "\r\n", [200, 200]),
            ("GET /", "Expect: more\r\n\r\n", [417, 200]),
        ] {
            check(&stage.send(line, rest).await, statuses[index], &[]);
        }
    }
}

#[tokio::test]
async fn a_number_sign_is_refused_only_in_the_path() {
    let stage = Stage::new(route(Vec::new())).await;
    check(&stage.get("/a#b").await, 400, &[]);
    check(&stage.send("POST /a?b#c", "X-A: #\r\nContent-Length: 1\r\n\r\n#").await, 200, &[]);
}
