//! A new cluster takes its CAs from files.

use std::fs;
use std::process::Command;

use crate::assert_eventually;
use crate::cluster::agents::node_is;
use crate::cluster::hosts::{Cluster, Role};
use crate::harness::run;

/// Three CAs below an intermediate and a root, and an administrator. Prints the hash that k3s would put in its tokens.
const HIERARCHY: &str = r#"set -e
rsa() { openssl genrsa -traditional -out "$1.key" 2048; }
ec() { openssl ecparam -name prime256v1 -genkey -out "$1.key"; }
below() {
    issuer=$1 name=$2; shift 2
    openssl req -x509 -key $name.key -subj /CN=$name -days 900 -CA $issuer.crt -CAkey $issuer.key -out $name.crt "$@"
    cat $issuer.crt >>$name.crt
}
rsa service
rsa root; openssl req -x509 -key root.key -subj /CN=root -days 900 -out root.crt
rsa middle; below root middle
for ca in server-ca client-ca request-header-ca; do ec $ca; below middle $ca; done
ec admin; below client-ca admin -subj /O=system:masters/CN=jane -addext basicConstraints=CA:FALSE
openssl x509 -in root.crt -outform DER | sha256sum | cut -c-64
"#;

#[test]
fn a_cluster_begins_with_supplied_cas_and_can_replace_them() {
    let mut cluster = Cluster::empty();
    let first = cluster.add(Role::Server, &["--disable-agent", "--token=a-long-enough-secret"]);
    let (tls, url) =
        (cluster.hosts[first].data_dir().join("server/tls"), format!("https://{}", cluster.hosts[first].api()));
    fs::create_dir_all(&tls).unwrap();
    let hash = String::from_utf8(run(Command::new("sh").args(["-c", HIERARCHY]).current_dir(&tls)).stdout).unwrap();
    let supplied = fs::read_to_string(tls.join("server-ca.crt")).unwrap();

    fs::rename(tls.join("client-ca.key"), tls.join("aside")).unwrap();
    cluster.start(first);
    let log = cluster.hosts[first].wait_for_end(60);
    assert!(log.contains("client-ca.key is missing"), "{log}");
    fs::rename(tls.join("aside"), tls.join("client-ca.key")).unwrap();
    cluster.start(first);
    cluster.wait_ready(first);

    let published = ["get", "configmap", "kube-root-ca.crt", "-o", r"jsonpath={.data.ca\.crt}"];
    assert_eq!(
        assert_eventually!(60, "pods get the chain", cluster.kubectl(first, &published)).trim(),
        supplied.trim()
    );
    let token = assert_eventually!(60, "a token", cluster.kubectl(first, &["create", "token", "default"]));
    let header = format!("Authorization: Bearer {}", token.trim());
    let discovery = cluster.kubectl(first, &["get", "--raw", "/.well-known/openid-configuration"]).unwrap();
    assert!(discovery.contains(r#"["RS256"]"#), "{discovery}");
    let codes = |cluster: &Cluster, ca: &str| {
        [&["--cert", "admin.crt", "--key", "admin.key"][..], &["-H", &header]].map(|credential| {
            let mut curl = cluster.hosts[first].command("curl");
            curl.args(["-sS", "-o", "/dev/null", "-w", "%{http_code}", "--max-time", "60", "--cacert"])
                .arg(tls.join(ca));
            curl.args(
                credential.iter().map(|word| if word.starts_with("admin.") { tls.join(word) } else { word.into() }),
            );
            String::from_utf8(run(curl.arg(format!("{url}/api"))).stdout).unwrap()
        })
    };

    cluster.hosts[first].stop();
    for name in ["server-ca.key", "client-ca.key", "request-header-ca.key", "service.key"] {
        fs::remove_file(tls.join(name)).unwrap();
    }
    cluster.start(first);
    cluster.wait_ready(first);
    assert_eq!(codes(&cluster, "root.crt"), ["200"; 2]);

    let (server, of_k3s) =
        (format!("--server={url}"), format!("--token=K10{}::server:a-long-enough-secret", hash.trim()));
    let second = cluster.add(Role::Server, &["--disable-agent", &server, &of_k3s]);
    let agent = cluster.add(Role::Agent, &[&server, "--token=a-long-enough-secret"]);
    cluster.start(second);
    cluster.start(agent);
    cluster.wait_ready(second);
    node_is(&mut cluster, second, agent, "True");

    cluster.hosts[first].coracle(&["certificate", "rotate-ca"]).unwrap();
    assert_eq!(codes(&cluster, "root.crt"), ["200"; 2]);
    let printed = cluster.hosts[first].coracle(&["certificate", "rotate-ca", "--now"]).unwrap();
    assert!(printed.contains("already under way"), "{printed}");
    assert_eventually!(60, "the supplied keys are no longer trusted", {
        let found = codes(&cluster, "server-ca.crt");
        if found == ["401"; 2] { Ok(()) } else { Err(format!("{found:?}")) }
    });
    cluster.kubectl(second, &["get", "nodes"]).unwrap();
}
