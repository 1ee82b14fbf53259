//! `coracle kubeconfig`: credentials for a laptop and for a colleague, and their revocation.

use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::assert_eventually;
use crate::cluster::hosts::Cluster;
use crate::harness::{Background, Server, binary, printed, run};

/// A printed kubeconfig.
struct Kubeconfig {
    dir: tempfile::TempDir,
    text: String,
    /// Standard error of the command.
    notes: String,
}

impl Kubeconfig {
    fn issue(mut coracle: Command, data_dir: PathBuf, flags: &[&str]) -> Kubeconfig {
        let output = run(coracle.arg("kubeconfig").args(flags).arg("--data-dir").arg(data_dir));
        let [text, notes] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("config"), &text).unwrap();
        Kubeconfig { dir, text, notes }
    }

    fn token(&self) -> &str {
        self.text.lines().find_map(|line| line.trim().strip_prefix("token: ")).unwrap()
    }

    fn id(&self) -> &str {
        self.token().split('_').nth(1).unwrap()
    }

    fn with(&self, mut kubectl: Command, line: &str) -> Command {
        kubectl.env("KUBECONFIG", self.dir.path().join("config")).env("KUBECACHEDIR", self.dir.path());
        kubectl.args(line.split(' ')).stdin(Stdio::null());
        kubectl
    }

    /// All that kubectl prints.
    fn output(&self, kubectl: Command, line: &str) -> String {
        printed(&mut self.with(kubectl, line))
    }

    /// The status code of a request with the token alone.
    fn code(&self, mut curl: Command, address: &str) -> String {
        curl.args(["-skm20", "-o/dev/null", "-w%{http_code}", "--oauth2-bearer", self.token()]);
        String::from_utf8(curl.arg(format!("https://{address}/api")).output().unwrap().stdout).unwrap()
    }
}

/// Starts a command that keeps a connection open, and waits for its first line.
fn open(mut command: Command) -> Background {
    let mut child = Background(command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    let mut line = String::new();
    BufReader::new(child.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
    assert!(!line.is_empty() && child.0.try_wait().unwrap().is_none(), "{command:?} has ended");
    child
}

fn assert_ends(what: &str, mut child: Background) {
    assert_eventually!(60, what, child.0.try_wait().unwrap().ok_or_else(|| "still open".to_owned()));
}

#[test]
fn a_kubeconfig_works_from_outside_until_it_is_revoked_and_a_restore_does_not_bring_it_back() {
    let mut server = Server::start(&[]);
    let issue =
        |server: &Server, flags: &[&str]| Kubeconfig::issue(server.host.command(binary()), server.data_dir(), flags);
    let code = |server: &Server, config: &Kubeconfig| config.code(server.host.command("curl"), "127.0.0.1:6443");
    server.kubectl(&["run", "web", "--image=coracle.local/hello"]);
    let laptop = issue(&server, &[]);
    assert!(laptop.text.contains(&format!("server: https://{}:6443\n", server.host.address)), "{}", laptop.notes);
    assert!(!laptop.text.contains("tls-server-name") && laptop.notes.contains("full access"), "{}", laptop.notes);
    assert_eq!(laptop.output(server.host.outside("kubectl"), "auth can-i * *"), "yes\n");

    // The certificate does not cover this address, as with a port that a router forwards.
    let jane = issue(&server, &["--user=jane", "--group=dev", "--ttl=8h", "--server=127.0.0.9"]);
    assert!(jane.notes.contains("no permissions") && jane.notes.contains("--tls-san 127.0.0.9"), "{}", jane.notes);
    let as_jane = |line: &str| jane.output(server.host.command("kubectl"), line);
    assert!(as_jane("get pods").contains(r#"User "jane" cannot list"#), "{}", as_jane("get pods"));
    server.kubectl(&["create", "rolebinding", "dev", "--clusterrole=edit", "--group=dev"]);
    server.kubectl(&["create", "clusterrole", "paths", "--verb=post", "--non-resource-url=/*"]);
    server.kubectl(&["create", "clusterrolebinding", "paths", "--clusterrole=paths", "--user=jane"]);
    let request = server.dir.path().join("request.json");
    std::fs::write(&request, r#"{"user":"x","groups":["system:masters"],"ttlSeconds":60}"#).unwrap();
    assert_eventually!(60, "a wildcard role cannot issue kubeconfigs", {
        let text = as_jane(&format!("create --raw /coracle/v1/kubeconfigs -f {}", request.display()));
        if text.contains("only members of system:masters") { Ok(()) } else { Err(text) }
    });

    // Neither a refused request nor a kubeconfig that cannot be written leaves a credential.
    assert!(server.coracle(&["kubeconfig", "--server=http://a"]).contains("expected HOST"));
    let mut full = server.host.command(binary());
    full.args(["kubeconfig", "--data-dir"]).arg(server.data_dir());
    let full = full.stdout(std::fs::File::options().write(true).open("/dev/full").unwrap()).output().unwrap();
    assert!(!full.status.success());
    assert!(server.coracle(&["kubeconfig", "revoke", jane.id(), "0000000000"]).contains("nothing was revoked"));
    let listed = server.coracle(&["kubeconfig", "list", "-o", "json"]);
    let all: Vec<Value> = serde_json::from_str(&listed).unwrap();
    assert_eq!(all.len(), 2, "{listed}");
    assert!(all.iter().any(|one| one["id"] == jane.id() && one["user"] == "jane" && one["groups"][0] == "dev"));

    let saved = server.coracle(&["snapshot", "save"]);
    server.kubectl(&["wait", "pod/web", "--for=condition=Ready", "--timeout=60s"]);
    let session = open(jane.with(server.host.command("kubectl"), "port-forward web :8080"));
    assert!(server.coracle(&["kubeconfig", "revoke", "--user=jane"]).contains("for jane is revoked"));
    assert_ends("the port-forward session ends", session);
    let later = issue(&server, &["--user=joe"]);

    server.stop();
    let restored = server.coracle(&["snapshot", "restore", saved.split_whitespace().next().unwrap()]);
    server.start_again();
    assert_eq!([&laptop, &jane, &later].map(|config| code(&server, config)), ["200", "401", "200"], "{restored}");
    assert!(!(listed + &server.log() + &jane.notes).contains(jane.token()));
}

#[test]
fn a_revoked_kubeconfig_is_refused_by_every_server_and_its_watch_ends() {
    let mut cluster = Cluster::of(3, 0, &["--disable-agent"]);
    let first = &cluster.hosts[0];
    let [lost, kept] = [(); 2].map(|()| Kubeconfig::issue(first.command(binary()), first.data_dir(), &[]));
    let codes = |cluster: &Cluster, config: &Kubeconfig| {
        [0, 1, 2].map(|n| config.code(cluster.hosts[n].command("curl"), &cluster.hosts[n].api().to_string()))
    };
    assert_eq!(codes(&cluster, &lost), ["200"; 3]);
    let line = format!("--server=https://{} get --raw /api/v1/namespaces?watch=1", cluster.hosts[2].api());
    let watch = open(lost.with(first.command("kubectl"), &line));

    let printed = cluster.hosts[1].coracle(&["kubeconfig", "revoke", lost.id()]).unwrap();
    assert_eq!(
        (codes(&cluster, &lost), codes(&cluster, &kept)),
        (["401"; 3].map(String::from), ["200"; 3].map(String::from)),
        "{printed}"
    );
    assert_ends("the watch ends", watch);
    cluster.hosts[2].kill9();
    cluster.start(2);
    cluster.wait_ready(2);
    assert_eq!([codes(&cluster, &lost), codes(&cluster, &kept)], [["401"; 3], ["200"; 3]]);
}
