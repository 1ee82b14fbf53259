//! The registry on loopback. `tests/registry` tests it with real clients and the conformance suite.

use std::fs::{self, File};
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;

use super::laptop::{Laptop, USER, finish};
use super::{APP, archive};
use crate::assert_eventually;
use crate::harness::{Background, Server, binary};
use crate::pushed_pods::Pod;

const HOSTING: [&str; 4] = ["get", "-n=kube-public", "configmap/local-registry-hosting", "-o=jsonpath={.data}"];

/// A running `coracle images serve`.
struct Registry {
    process: Background,
    output: tempfile::NamedTempFile,
    port: String,
}

impl Registry {
    fn start(command: &mut Command) -> Registry {
        let output = tempfile::NamedTempFile::new().unwrap();
        let file = File::options().append(true).open(output.path()).unwrap();
        let process = Background(command.stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap());
        let mut registry = Registry { process, output, port: String::new() };
        let printed = registry.prints("/NAME is cluster.coracle.local/");
        registry.port = printed.split_once("localhost:").unwrap().1.split('/').next().unwrap().to_owned();
        registry
    }

    fn prints(&self, text: &str) -> String {
        assert_eventually!(60, format!("the registry prints {text:?}"), {
            let printed = fs::read_to_string(self.output.path()).unwrap();
            if printed.contains(text) { Ok(printed) } else { Err(printed) }
        })
    }

    fn curl(&self, laptop: &Laptop, uid: &str, path: &str) -> Command {
        let mut command = laptop.command_of(uid, "/usr/bin/curl".into());
        command.args(["-si", "--path-as-is", "--max-time", "90", &format!("http://localhost:{}{path}", self.port)]);
        command
    }

    fn stop(mut self, signal: Signal) {
        kill(Pid::from_raw(self.process.0.id() as i32), signal).unwrap();
        assert!(self.process.0.wait().unwrap().success(), "{}", self.prints(""));
    }
}

#[track_caller]
fn expect(curl: &mut Command, status: u16, text: &str) -> String {
    let response = finish(curl).success().stdout;
    assert!(response.starts_with(&format!("HTTP/1.1 {status} ")), "{response}");
    assert!(response.contains(text), "{response}");
    response
}

#[test]
fn the_registry_maps_one_namespace_and_outlasts_a_restart_of_the_server() {
    let mut server = Server::start(&[]);
    let laptop = Laptop::new(&server);
    let registry = Registry::start(&mut laptop.command("serve --port 0"));
    let curl = |path: &str| registry.curl(&laptop, USER, path);
    let digest = "sha256:44136fa355b3678a1146ad16f7e8649e94fb4fc21fe77e8310c060f61caaff8a";
    let begun = expect(curl("/v2/a/web/blobs/uploads/").arg("-XPOST"), 202, "location: /v2/a/web/blobs/uploads/");
    let location = begun.lines().find_map(|line| line.strip_prefix("location: ")).unwrap();
    expect(
        curl(&format!("{location}?digest={digest}")).args(["-XPUT", "-d{}"]),
        201,
        "location: /v2/a/web/blobs/sha256:",
    );
    let config = json!({"mediaType": "application/vnd.oci.empty.v1+json", "digest": digest, "size": 2});
    let media_type = "application/vnd.oci.image.manifest.v1+json";
    let manifest = json!({"schemaVersion": 2, "mediaType": media_type, "config": config, "layers": []}).to_string();
    for tag in ["1", "2"] {
        let mut put = curl(&format!("/v2/a/web/manifests/{tag}"));
        expect(put.args(["-XPUT", "-H", &format!("content-type: {media_type}"), "-d", &manifest]), 201, "");
    }
    registry.prints("pushed cluster.coracle.local/shop/a/web:2");
    let tags = expect(&mut curl("/v2/a/web/tags/list?n=1"), 200, r#"{"name":"a/web","tags":["1"]}"#);
    assert!(tags.contains("link: </v2/a/web/tags/list?"), "{tags}");
    expect(&mut curl("/v2/_catalog"), 200, r#"{"repositories":["a/web"]}"#);
    expect(curl(&format!("/v2/a/web/blobs/{digest}")).arg("-I"), 200, "content-length: 2");

    server.stop();
    let mut waiting = curl("/v2/a/web/manifests/1");
    let waiting = std::thread::spawn(move || expect(&mut waiting, 200, &manifest));
    registry.prints("retrying: ");
    server.start_again();
    waiting.join().unwrap();

    server.kubectl(&["delete", "rolebinding", "-n=shop", "jane"]);
    expect(&mut curl("/v2/a/web/manifests/1"), 403, r#"{"errors":[{"code":"DENIED""#);
    registry.stop(Signal::SIGINT);
}

#[test]
fn the_registry_refuses_other_users_web_pages_and_nodes() {
    let server = Server::start(&[]);
    let laptop = Laptop::new(&server);
    archive(&laptop, "app", 16);
    laptop.images("push app/image.tar").success();
    let registry = Registry::start(&mut laptop.command("serve --port 0"));
    let curl = |uid| registry.curl(&laptop, uid, "/v2/app/manifests/1");
    for family in ["-4", "-6"] {
        expect(curl(USER).arg(family), 200, "layers");
        expect(curl("0").arg(family), 200, "layers");
        expect(curl("4712").arg(family), 403, "admits only root and the user");
    }
    expect(curl(USER).args(["-H", "Host: rebound.test"]), 403, "host name");
    expect(curl(USER).args(["-H", "Origin: http://page.test"]), 403, "web pages");
    expect(curl(USER).args(["-H", "Sec-Fetch-Site: cross-site"]), 403, "web pages");
    expect(curl(USER).args(["-H", "Authorization: Bearer other", "-H", "Impersonate-User: other"]), 200, "layers");
    expect(&mut registry.curl(&laptop, USER, "/v2/../shop/app/manifests/1"), 400, "NAME_INVALID");
    expect(&mut registry.curl(&laptop, USER, "/api/v1/namespaces/shop/secrets"), 404, "UNSUPPORTED");
    Pod::new(&server, "default", "tenant", &format!("localhost:{}/app:1", registry.port), "Always").waits(APP);
    let second = laptop.images(&format!("serve --port {}", registry.port)).failure();
    assert!(second.contains("another program listens on 127.0.0.1:"), "{second}");
    let _taken = server.host.listen_inside("[::1]:5000");
    assert!(laptop.images("serve").failure().contains("another program listens on [::1]:5000"));
}

#[test]
fn the_configmap_exists_while_the_registry_runs_and_another_tools_is_kept() {
    let server = Server::start(&[]);
    let serve = || {
        // The tests may run under nohup.
        let mut command = server.host.command("env");
        command.arg("--default-signal=HUP").arg(binary());
        command.args(["images", "serve", "--port", "0", "--configmap", "--data-dir"]).arg(server.data_dir());
        command
    };
    let first = Registry::start(&mut serve());
    let second = Registry::start(&mut serve());
    first.stop(Signal::SIGTERM);
    let hosting =
        format!(r#"host: \"localhost:{}\"\nhostFromContainerRuntime: \"cluster.coracle.local/default\""#, second.port);
    assert!(server.kubectl(&HOSTING).contains(&hosting), "{}", server.kubectl(&HOSTING));
    second.stop(Signal::SIGHUP);
    assert!(server.kubectl_try(&HOSTING).unwrap_err().contains("NotFound"));

    server.kubectl(&["create", "configmap", "-n=kube-public", "local-registry-hosting", "--from-literal=by=kind"]);
    assert!(finish(&mut serve()).failure().contains("belongs to another tool"));
    assert_eq!(server.kubectl(&HOSTING), r#"{"by":"kind"}"#);
}
