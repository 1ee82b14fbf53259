//! DNS-01 against bind9 and a mock of Cloudflare, Traefik's resolvers, and names that fail.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;

use super::{Ca, await_status};
use crate::assert_eventually;
use crate::cluster::hosts::{Cluster, Host, Role};
use crate::harness::{Background, run};
use crate::publishing::containing;

const TSIG_SECRET: &str = "YSBrZXkgZm9yIHRoZSB1cGRhdGVzIG9mIHRoaXMgc3Rvcnkh";

/// Serves three zones in which all names but `ns` lead to `node`.
fn bind(host: &Host, dir: &Path, node: &str) -> Command {
    let address = host.address;
    let mut config = format!(
        "options {{ directory {dir:?}; pid-file none; session-keyfile none; recursion no; dnssec-validation no; notify no; }};
         controls {{}}; key acme {{ algorithm hmac-sha256; secret {TSIG_SECRET:?}; }};"
    );
    for (zone, writers) in [("home.test", "key acme"), ("cloud.test", "localhost"), ("web.test", "none")] {
        let records = format!(
            "$TTL 1\n@ SOA ns admin 1 60 60 60 1\n@ NS ns\nns A {address}\n* A {node}\n\
             _acme-challenge TXT other\n_acme-challenge.an.alias CNAME delegated\n"
        );
        std::fs::write(dir.join(zone), records).unwrap();
        config += &format!(
            "zone {zone} {{ type primary; file {zone:?}; allow-update {{ {writers}; }}; allow-transfer {{ any; }}; }};"
        );
    }
    std::fs::write(dir.join("named.conf"), config).unwrap();
    let mut named = host.command("named");
    named.args(["-g", "-n1", "-c"]).arg(dir.join("named.conf")).stderr(Stdio::null());
    named
}

fn route(namespace: &str, host: &str, tls: serde_json::Value) -> String {
    let routes = json!([{"match": format!("Host(`{host}`)"), "services": [{"name": "web", "port": 80}]}]);
    let (metadata, spec) = (json!({"namespace": namespace, "name": host}), json!({"routes": routes, "tls": tls}));
    json!({"apiVersion": "traefik.io/v1alpha1", "kind": "IngressRoute", "metadata": metadata, "spec": spec}).to_string()
}

#[test]
#[ignore = "needs pebble and bind9: tests/run acme"]
fn zones_and_resolvers_get_wildcards_and_a_bad_name_costs_no_other() {
    let mut cluster = Cluster::empty();
    // AppArmor lets bind9 write only here.
    let dir = tempfile::tempdir_in("/var/cache/bind").unwrap();
    let zones = dir.path().join("zones.yaml");
    let server = cluster.add(Role::Server, &[&format!("--acme-dns-file={}", zones.display())]);
    let node = cluster.hosts[server].address.to_string();
    let ca = Ca::start_beside(&mut cluster, 86400, &|host| {
        let zone = |name: &str, secret: &str| {
            let env = json!({"RFC2136_NAMESERVER": host.address.to_string(), "RFC2136_TSIG_KEY": "acme",
                "RFC2136_TSIG_ALGORITHM": "hmac-sha256", "RFC2136_TSIG_SECRET": secret});
            json!({"zone": name, "namespaces": ["default"], "provider": "rfc2136", "env": env})
        };
        let all = [zone("home.test", TSIG_SECRET), zone("bad.key.home.test", "AAAA")];
        std::fs::write(&zones, json!(all).to_string()).unwrap();
        bind(host, dir.path(), &node)
    });
    let outside = &cluster.hosts[ca.host];
    let (address, mut mock) = (outside.address.to_string(), outside.command("python3"));
    mock.args(["-c", include_str!("../../pebble/cloudflare.py"), &address])
        .args([ca.path("tls.crt"), ca.path("tls.key")]);
    let _mock = Background(mock.stderr(Stdio::null()).spawn().unwrap());
    let kubectl = |command: &str| cluster.kubectl(server, &command.split(' ').collect::<Vec<_>>()).unwrap();
    let ingress = |name: &str, hosts: &[&str]| {
        let rules: String = hosts.iter().map(|host| format!(" --rule={host}/*=web:80,tls={name}")).collect();
        kubectl(&format!("create ingress {name}{rules}"));
    };
    cluster.apply(server, crate::web::WEB);
    ingress("home", &["*.home.test", "home.test", "an.alias.home.test", "bad.key.home.test"]);
    ingress("web", &["good.web.test", "ns.web.test", "absent.ns.web.test"]);
    kubectl("-n kube-public create ingress other --rule=a.other.home.test/*=web:80,tls");
    for cause in ["NOTAUTH", "absent.ns.web.test has no DNS record", "does not list this namespace"] {
        await_status(&cluster, server, cause);
    }

    kubectl("-n kube-system create secret generic cloudflare --from-literal=token=token");
    let values = json!({
        "certificatesResolvers": {"cloud": {"acme": {"email": "me@example.com", "dnsChallenge": {"provider": "cloudflare"}}}},
        "additionalArguments": ["--certificatesresolvers.alpn.acme.tlschallenge=true"],
        "env": [
            {"name": "CF_DNS_API_TOKEN", "valueFrom": {"secretKeyRef": {"name": "cloudflare", "key": "token"}}},
            {"name": "CLOUDFLARE_BASE_URL", "value": format!("https://{address}:8443/client/v4")},
        ],
    });
    let config = json!({"apiVersion": "helm.cattle.io/v1", "kind": "HelmChartConfig",
        "metadata": {"namespace": "kube-system", "name": "traefik"}, "spec": {"valuesContent": values.to_string()}});
    cluster.apply(server, &config.to_string());
    let cloud = json!({"certResolver": "cloud", "domains": [{"main": "*.cloud.test"}]});
    cluster.apply(server, &route("default", "a.cloud.test", cloud.clone()));
    cluster.apply(server, &route("kube-public", "b.cloud.test", cloud));
    std::fs::write(ca.path("root"), ca.curl(&cluster, &[&ca.management(&cluster, "roots/0")])).unwrap();
    let await_certificate = |host: &str| {
        assert_eventually!(120, format!("{host} has a valid certificate"), {
            let mut curl = outside.command("curl");
            curl.args([
                "-sS",
                "-m10",
                "--noproxy",
                "*",
                "--connect-to",
                &format!("::{node}:"),
                &format!("https://{host}/"),
            ]);
            let output = curl.arg("--cacert").arg(ca.path("root")).output().unwrap();
            if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
        });
    };
    for host in ["any.home.test", "home.test", "an.alias.home.test", "good.web.test", "a.cloud.test", "b.cloud.test"] {
        await_certificate(host);
    }
    cluster.apply(server, &route("default", "alpn.web.test", json!({"certResolver": "alpn"})));
    await_certificate("alpn.web.test");
    assert_eq!(
        ["Issued certificate serial", "http://alpn.web.test", "other.home.test"].map(|it| ca.count(it)),
        [4, 0, 0]
    );
    assert_eq!(kubectl("-n kube-public get secrets -o name"), "");
    for zone in ["home.test", "cloud.test"] {
        assert_eventually!(60, "only the unrelated TXT record is left", {
            let output = run(outside.command("dig").args([&format!("@{address}"), zone, "AXFR"]));
            let records = containing(String::from_utf8(output.stdout).unwrap(), "\"other\"")?;
            if records.matches("TXT").count() == 1 { Ok(()) } else { Err(records) }
        });
    }
}
