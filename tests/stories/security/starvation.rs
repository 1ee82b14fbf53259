//! Small requests and silent connections cost little: while one account does its worst, others are served.

use super::control::Control;
use crate::harness::client::{self, Client};
use crate::harness::{Background, Server, status_of};
use http::Method;
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};
use std::time::Duration;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const AS_NODE: &[(&str, &str)] = &[
    ("impersonate-user", "system:node:n1"),
    ("impersonate-group", "system:nodes"),
    ("impersonate-group", "system:authenticated"),
];

/// Opens connections, each of which sends a request (or nothing) and reads no answer; says "ready" when all have, and stays.
const HOLD: &str = r#"
import socket, ssl, sys, time
count, tls, request, held = int(sys.argv[1]), sys.argv[2] == "tls", sys.argv[3].encode(), []
context = ssl._create_unverified_context()
for _ in range(count):
    connection = socket.create_connection(("127.0.0.1", 6443))
    held.append(context.wrap_socket(connection) if tls else connection)
    if request: held[-1].sendall(request)
print("ready", flush=True)
time.sleep(3600)
"#;

/// Sends requests over and over, from several connections at once.
const REPEAT: &str = r#"
import http.client, ssl, sys, threading
path, token, count = sys.stdin.readline().strip(), sys.argv[1], int(sys.argv[2])
begun = threading.Barrier(count + 1)
def work():
    first = True
    while True:
        try:
            connection = http.client.HTTPSConnection("127.0.0.1", 6443, context=ssl._create_unverified_context())
            connection.request("GET", path, headers={"Authorization": "Bearer " + token})
            if first: begun.wait()
            first = False
            connection.getresponse().read()
        except (OSError, http.client.HTTPException): pass
for _ in range(count): threading.Thread(target=work, daemon=True).start()
begun.wait()
print("ready", flush=True)
threading.Event().wait()
"#;

/// A program that attacks until it is dropped.
struct Attack(Background);

impl Attack {
    fn start(server: &Server, program: &str, args: &[&str], input: &str) -> Attack {
        let mut command: Command = server.host.command("python3");
        command.args(["-c", program]).args(args).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut attack = Attack(Background(command.spawn().unwrap()));
        attack.0.0.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        let mut line = String::new();
        BufReader::new(attack.0.0.stdout.take().unwrap()).read_line(&mut line).unwrap();
        assert_eq!(line.trim(), "ready");
        attack
    }

    fn unread(server: &Server, count: usize, path: &str, token: &str) -> Attack {
        let request = format!("GET {path} HTTP/1.1\r\nHost: kubernetes\r\nAuthorization: Bearer {token}\r\n\r\n");
        Attack::start(server, HOLD, &[&count.to_string(), "tls", &request], "")
    }
}

/// An account that may read, and its token.
fn account(server: &Server, name: &str) -> String {
    server.kubectl(&["create", "serviceaccount", name]);
    let subject = format!("--serviceaccount=default:{name}");
    server.kubectl(&["create", "clusterrolebinding", name, "--clusterrole=view", &subject]);
    server.kubectl(&["create", "token", name])
}

/// 100 ConfigMaps of 100 KB, half of it labels.
fn fill(server: &Server) {
    let labels: Value = (0..1000).map(|n| (format!("label-{n:04}-{}", "x".repeat(30)), "v")).collect();
    let mut map = json!({"metadata": {"labels": labels}, "data": {"d": "d".repeat(50_000)}});
    for n in 0..100 {
        map["metadata"]["name"] = json!(format!("m{n}"));
        assert_eq!(server.call(server.api(), Method::POST, MAPS, Some(&map)).unwrap().0, 201);
    }
}

#[derive(Clone, Copy)]
enum Order {
    /// This gives the server more time to process what is held open.
    InTurn,
    /// This shortens a load that takes all CPU time.
    AtOnce,
}

/// Another account, a node and the administrator read and write. One request in ten may lose against the control by chance.
fn others_are_served(server: &Server, token: &str, control: &Control, order: Order, while_what: &str) {
    let authorization = format!("Authorization: Bearer {token}");
    let url = "https://127.0.0.1:6443/api/v1/namespaces/default/serviceaccounts/default";
    let account = || {
        let args = ["-sSkf", "--max-time", "60", "-o", "/dev/null", "-H", &authorization, url];
        server.host.command("curl").args(args).status().unwrap().success()
    };
    // The load lasts as long as these requests, so they avoid the start of kubectl.
    let credential = client::credential(&server.kubeconfig());
    let succeeds =
        |headers: &'static [(&'static str, &'static str)], method: Method, path: &str, body: Option<&Value>| {
            // From loopback like the load, so that the callers compete with it for connections.
            let mut client = Client::new(credential.clone(), ([127, 0, 0, 1], 6443).into());
            client.timeout = Duration::from_secs(60);
            client.headers = headers;
            let response = server.namespace.network().run(|| client::block_on(client.call(method, path, body)));
            matches!(response, Ok((200 | 201, _)))
        };
    let node = || succeeds(AS_NODE, Method::GET, "/api/v1/pods?fieldSelector=spec.nodeName%3Dn1", None);
    let map = json!({"metadata": {"generateName": "written-"}});
    let administrator = || succeeds(&[], Method::POST, MAPS, Some(&map));
    let health = || succeeds(&[], Method::GET, "/readyz", None);
    let callers: [(&str, &(dyn Fn() -> bool + Sync)); 4] =
        [("another account", &account), ("a node", &node), ("the administrator", &administrator), ("/readyz", &health)];
    let check = |who: &str, ask: &(dyn Fn() -> bool + Sync)| {
        let served = (0..10).filter(|_| control.is_served(ask)).count();
        println!("{while_what}: {who} was served {served} times of 10");
        assert!(served >= 9, "{while_what}: {who} was served only {served} times of 10");
    };
    std::thread::scope(|scope| {
        for (who, ask) in callers {
            match order {
                Order::InTurn => check(who, ask),
                Order::AtOnce => drop(scope.spawn(move || check(who, ask))),
            }
        }
    });
}

fn resident(server: &Server) -> usize {
    let pid = std::fs::read_to_string(server.data_dir().join("server/coracle.pid")).unwrap();
    let size = status_of(pid.trim().parse().unwrap(), "RssAnon");
    size.trim_end_matches(" kB").parse::<usize>().unwrap() / 1024
}

#[test]
fn silent_connections_keep_nobody_out() {
    let server = Server::start(&["--disable-agent"]);
    let honest = account(&server, "honest");
    let control = Control::start();
    let _silent = Attack::start(&server, HOLD, &["3000", "tcp", ""], "");
    others_are_served(&server, &honest, &control, Order::InTurn, "3,000 connections say nothing");
    let _idle = Attack::start(&server, HOLD, &["3000", "tls", ""], "");
    others_are_served(&server, &honest, &control, Order::InTurn, "3,000 connections ask nothing");
}

#[test]
fn unread_answers_hold_little_memory() {
    let server = Server::start(&["--disable-agent"]);
    let (greedy, honest) = (account(&server, "greedy"), account(&server, "honest"));
    let control = Control::start();
    fill(&server);
    // What the server allocates for any answer is there before it is measured.
    server.kubectl(&["get", "--raw", "/api/v1/configmaps"]);
    for (what, count, path) in [
        ("watches", 60, "/api/v1/configmaps?watch=true"),
        (
            "streamed lists",
            60,
            "/api/v1/configmaps?watch=true&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true",
        ),
        ("lists", 200, "/api/v1/configmaps"),
        ("limited lists", 200, "/api/v1/configmaps?limit=99"),
    ] {
        let before = resident(&server);
        let attack = Attack::unread(&server, count, path, &greedy);
        others_are_served(&server, &honest, &control, Order::InTurn, &format!("{count} {what} are not read"));
        let after = resident(&server);
        println!("{count} unread {what} of 10 MB: {before} MiB before, {after} MiB after");
        drop(attack);
        assert!(after < before + 64, "{count} unread {what} took {before} MiB to {after} MiB");
    }
}

#[test]
fn expensive_selectors_and_large_lists_keep_nobody_waiting() {
    let server = Server::start(&["--disable-agent"]);
    let (greedy, honest) = (account(&server, "greedy"), account(&server, "honest"));
    let control = Control::start();
    fill(&server);
    // As long as a request's head may be; each requirement holds for every object.
    let labels = (0..6000).map(|n| format!("!no{n}")).collect::<Vec<_>>().join(",");
    let fields = (0..2500).map(|n| format!("metadata.name!={n}")).collect::<Vec<_>>().join(",");
    for (what, path) in [
        ("label selectors", format!("/api/v1/configmaps?labelSelector={labels}")),
        ("field selectors", format!("/api/v1/configmaps?fieldSelector={fields}")),
        ("large lists", "/api/v1/configmaps".to_owned()),
    ] {
        let _attack = Attack::start(&server, REPEAT, &[&greedy, "16"], &format!("{path}\n"));
        others_are_served(&server, &honest, &control, Order::AtOnce, &format!("16 clients repeat {what}"));
    }
}

#[test]
fn small_bodies_that_are_hard_to_read_keep_nobody_waiting() {
    let server = Server::start(&["--disable-agent"]);
    let (greedy, honest) = (account(&server, "greedy"), account(&server, "honest"));
    let control = Control::start();
    let repeat = REPEAT
        .replace(r#""GET", path,"#, r#""POST", "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", body,"#)
        .replace(r#"{"Authorization""#, r#"{"Content-Type": "application/yaml", "Authorization""#)
        .replace("begun =", "body = eval(path)\nbegun =");
    for (what, body) in [
        ("duplicate keys", r#""a: 1\n" * 50000"#),
        ("open brackets", r#""[" * 200000"#),
        (
            "aliases",
            r#""a0: &a0 [x]\n" + "".join(f"a{n}: &a{n} [{', '.join([f'*a{n-1}'] * 9)}]\n" for n in range(1, 20))"#,
        ),
    ] {
        let _attack = Attack::start(&server, &repeat, &[&greedy, "8"], &format!("{body}\n"));
        others_are_served(&server, &honest, &control, Order::AtOnce, &format!("8 clients send {what}"));
    }
}
