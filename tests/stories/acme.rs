//! Certificates from pebble, Let's Encrypt's test CA, which runs with a DNS server on a machine of the cluster's network.
//! `tests/run acme` builds both and runs these stories.

mod dns;

use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::json;

use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Host, Role};
use crate::harness::{Background, run};
use crate::publishing::{CREATE, HOST, containing, fetch_trusting, printing};

const HMAC_KEY: &str = "YSBrZXkgdGhhdCBvbmx5IHRoaXMgc3RvcnkgdXNlcywgMzIrIGJ5dGVz";

struct Ca {
    /// Its machine.
    host: usize,
    dir: tempfile::TempDir,
    _processes: [Background; 2],
}

impl Ca {
    /// Adds the CA's machine, directs all servers to it, and starts the cluster. Certificates last `validity` seconds.
    fn start_with(cluster: &mut Cluster, validity: u64) -> Ca {
        Self::start_beside(cluster, validity, &|host| {
            let mut dns = host.command("pebble-challtestsrv");
            dns.args(["-http01=", "-https01=", "-tlsalpn01=", "-doh=", "-defaultIPv4=", "-defaultIPv6="]);
            dns.arg(format!("-dnsserver={}:53", host.address));
            dns
        })
    }

    fn start_beside(cluster: &mut Cluster, validity: u64, name_server: &dyn Fn(&Host) -> Command) -> Ca {
        let (host, dir) = (cluster.add(Role::Client, &[]), tempfile::tempdir().unwrap());
        let address = cluster.hosts[host].address;
        let file = |name: &str, content: &str| {
            std::fs::write(dir.path().join(name), content).unwrap();
            dir.path().join(name).display().to_string()
        };
        let tls = rcgen::generate_simple_self_signed([address.to_string()]).unwrap();
        let certificate = file("tls.crt", &tls.cert.pem());
        let config = json!({"pebble": {
            "listenAddress": format!("{address}:14000"),
            "managementListenAddress": format!("{address}:15000"),
            "certificate": certificate,
            "privateKey": file("tls.key", &tls.signing_key.serialize_pem()),
            "httpPort": 80,
            "tlsPort": 443,
            "keyAlgorithm": "ecdsa",
            "externalAccountBindingRequired": true,
            "externalAccountMACKeys": {"story": HMAC_KEY},
            "profiles": {"default": {"validityPeriod": validity}},
        }});
        let server = format!("-dnsserver={address}:53");
        let mut dns = name_server(&cluster.hosts[host]);
        let mut pebble = cluster.hosts[host].command("pebble");
        pebble.args(["-strict", &server, "-config", &file("config.json", &config.to_string())]);
        pebble.env("PEBBLE_VA_NOSLEEP", "1").stdout(std::fs::File::create(dir.path().join("log")).unwrap());
        let _processes = [dns.stdout(Stdio::null()), &mut pebble].map(|command| Background(command.spawn().unwrap()));
        let flags = [
            "--acme-email=admin@example.com".to_owned(),
            format!("--acme-directory=https://{address}:14000/dir"),
            format!("--acme-ca-file={certificate}"),
            "--acme-eab-kid=story".to_owned(),
            format!("--acme-eab-hmac-key-file={}", file("hmac", HMAC_KEY)),
            format!("--resolv-conf={}", file("resolv.conf", &format!("nameserver {address}\n"))),
        ];
        for machine in 0..host {
            let is_server = cluster.hosts[machine].role == Role::Server;
            cluster.hosts[machine].flags.extend(flags.iter().filter(|_| is_server).cloned());
            cluster.start(machine);
            if is_server {
                cluster.wait_ready(machine);
            }
        }
        Ca { host, dir, _processes }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// How often its log has this text.
    fn count(&self, text: &str) -> usize {
        std::fs::read_to_string(self.path("log")).unwrap().matches(text).count()
    }

    fn curl(&self, cluster: &Cluster, args: &[&str]) -> String {
        let mut curl = cluster.hosts[self.host].command("curl");
        let output = run(curl.args(["-sSf", "--noproxy", "*", "--cacert"]).arg(self.path("tls.crt")).args(args));
        String::from_utf8(output.stdout).unwrap()
    }

    fn management(&self, cluster: &Cluster, path: &str) -> String {
        format!("https://{}:15000/{path}", cluster.hosts[self.host].address)
    }

    fn add_record(&self, cluster: &Cluster, name: &str, target: &Host) {
        let record = json!({"host": name, "addresses": [target.address.to_string()]}).to_string();
        self.curl(cluster, &["-d", &record, "http://127.0.0.1:8055/add-a"]);
    }

    /// Waits until `node` serves the application with a certificate of this CA.
    fn await_page(&self, cluster: &Cluster, node: usize) {
        let root = self.curl(cluster, &[&self.management(cluster, "roots/0")]);
        assert_eventually!(120, "the page has a valid certificate", {
            let curl = cluster.hosts[self.host].command("curl");
            containing(fetch_trusting(curl, &cluster.hosts[node].address.to_string(), &root)?, "web-")
        });
    }
}

impl Drop for Ca {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- pebble's log\n{}", std::fs::read_to_string(self.path("log")).unwrap_or_default());
        }
    }
}

fn chain(cluster: &Cluster, server: usize) -> Result<String, String> {
    cluster.kubectl(server, &["get", "secret", "shop.example.com-tls", "-o", &printing("tls.crt")])
}

fn await_status(cluster: &Cluster, server: usize, part: &str) -> String {
    assert_eventually!(120, format!("status has {part:?}"), {
        let host = &cluster.hosts[server];
        let output =
            host.command(crate::harness::binary()).arg("status").arg("--data-dir").arg(host.data_dir()).output();
        containing(String::from_utf8_lossy(&output.unwrap().stdout).into_owned(), part)
    })
}

/// Kills the leader and starts it again as a follower. Returns the new leader.
fn lose_leader(cluster: &mut Cluster) -> usize {
    let lost = cluster.wait_leader();
    cluster.hosts[lost].kill9();
    let leader = cluster.wait_leader();
    cluster.start(lost);
    cluster.wait_ready(lost);
    leader
}

#[test]
#[ignore = "needs pebble: tests/run acme"]
fn one_order_survives_its_leader_and_the_next_leader_renews() {
    let mut cluster = Cluster::empty();
    for _ in 0..3 {
        cluster.add(Role::Server, &["--disable-agent"]);
    }
    let [first, second] = [(); 2].map(|()| cluster.add(Role::Agent, &[]));
    let ca = Ca::start_with(&mut cluster, 90 * 24 * 3600);
    node_is(&mut cluster, 0, first, "True");
    node_is(&mut cluster, 0, second, "True");
    cluster.apply(0, crate::web::WEB);
    cluster.kubectl(0, &["create", "ingress", "nowhere", "--rule=nowhere.example.com/*=web:80,tls"]).unwrap();
    await_status(&cluster, 1, "nowhere.example.com has no DNS record");
    assert_eventually!(60, "both nodes serve", {
        let addresses = "jsonpath={.status.loadBalancer.ingress[*].ip}";
        containing(cluster.kubectl(0, &["get", "ingress", "nowhere", "-o", addresses])?, " ")
    });
    assert_eq!(ca.count("Added order"), 0);

    // The second node's proxy keeps its old routes, so the order waits for it.
    cluster.hosts[second].freeze();
    ca.add_record(&cluster, HOST, &cluster.hosts[first]);
    cluster.kubectl(0, &CREATE).unwrap();
    assert_eventually!(120, "a token is published", {
        cluster.kubectl(0, &["-n", "kube-system", "get", "configmap", "coracle-acme-challenges"])
    });
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(ca.count("Attempting to validate"), 0);
    let leader = lose_leader(&mut cluster);
    cluster.hosts[second].kill9();
    cluster.start(second);
    ca.await_page(&cluster, first);
    ca.await_page(&cluster, second);
    assert_eq!((ca.count("Added order"), ca.count("Issued certificate serial")), (1, 1));

    ca.add_record(&cluster, "elsewhere.example.com", &cluster.hosts[ca.host]);
    let before_refusal = std::time::Instant::now();
    cluster.kubectl(leader, &["create", "ingress", "elsewhere", "--rule=elsewhere.example.com/*=web:80,tls"]).unwrap();
    let status = await_status(&cluster, leader, "the CA reports connection");
    assert!(status.contains("next attempt at") && status.contains("DNS records lead to the nodes"), "{status}");

    let issued = chain(&cluster, leader).unwrap();
    let window = json!({"suggestedWindow": {"start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z"}});
    let info = json!({"Certificate": issued, "ARIResponse": window.to_string()}).to_string();
    ca.curl(&cluster, &["-d", &info, &ca.management(&cluster, "set-renewal-info/")]);
    let leader = lose_leader(&mut cluster);
    assert_eventually!(120, "the certificate is renewed", {
        if chain(&cluster, leader)? == issued { Err("it is the first".to_owned()) } else { Ok(()) }
    });
    ca.await_page(&cluster, second);
    // The host that failed was not ordered again within its two minutes, and all leaders used one account.
    let counts = ["Added order", "is a replacement of", "accounts in memory"].map(|text| ca.count(text));
    let may_retry = before_refusal.elapsed().as_secs() >= 119;
    assert!(counts == [3, 1, 1] || (may_retry && counts == [4, 1, 1]), "{counts:?}");
}

#[test]
#[ignore = "needs pebble: tests/run acme"]
fn a_short_lived_certificate_is_renewed_and_secrets_of_others_are_not() {
    let mut cluster = Cluster::empty();
    let server = cluster.add(Role::Server, &[]);
    let ca = Ca::start_with(&mut cluster, 30);
    cluster.apply(server, crate::web::WEB);
    cluster.kubectl(server, &["rollout", "status", "deployment/web", "--timeout=120s"]).unwrap();
    for host in [HOST, "own.example.com", "managed.example.com"] {
        ca.add_record(&cluster, host, &cluster.hosts[server]);
    }
    for command in [
        "create secret generic own --from-literal=tls.crt=mine",
        "create ingress own --rule=own.example.com/*=web:80,tls=own",
        "create ingress managed --rule=managed.example.com/*=web:80,tls=managed --annotation=cert-manager.io/issuer=ca",
        &CREATE.join(" "),
    ] {
        cluster.kubectl(server, &command.split(' ').collect::<Vec<_>>()).unwrap();
    }
    let issued = assert_eventually!(120, "a certificate is issued", chain(&cluster, server));
    ca.await_page(&cluster, server);
    assert_eventually!(120, "it is renewed", {
        if chain(&cluster, server)? == issued { Err("it is the first".to_owned()) } else { Ok(()) }
    });
    ca.await_page(&cluster, server);
    containing(cluster.kubectl(server, &["describe", "ingress", "web"]).unwrap(), "CertificateIssued").unwrap();
    assert_eq!(cluster.kubectl(server, &["get", "secret", "own", "-o", &printing("tls.crt")]).unwrap(), "mine");
    assert!(cluster.kubectl(server, &["get", "secret", "managed"]).unwrap_err().contains("NotFound"));
    assert_eq!(ca.count("own.example.com") + ca.count("managed.example.com"), 0);
}
