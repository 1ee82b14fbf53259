//! What the leader tells the owner of an Ingress: its class, address, certificate, events and `coracle status`.

use std::process::Command;

use crate::assert_eventually;
use crate::harness::Server;

pub const HOST: &str = "shop.example.com";
pub const CREATE: [&str; 4] = ["create", "ingress", "web", "--rule=shop.example.com/*=web:80,tls"];

/// The page of [`HOST`] at `address`, if its certificate leads to one in `roots`.
pub fn fetch_trusting(mut curl: Command, address: &str, roots: &str) -> Result<String, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), roots).unwrap();
    curl.args([
        "-sSf",
        "--noproxy",
        "*",
        "--connect-timeout",
        "10",
        "--max-time",
        "30",
        "--resolve",
        &format!("{HOST}:443:{address}"),
    ]);
    let output = curl.arg("--cacert").arg(file.path()).arg(format!("https://{HOST}/")).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// The output format of kubectl for a member of a Secret.
pub fn printing(key: &str) -> String {
    format!("go-template={{{{index .data {key:?} | base64decode}}}}")
}

pub fn containing(text: String, part: &str) -> Result<String, String> {
    if text.contains(part) { Ok(text) } else { Err(text) }
}

fn await_output(server: &Server, args: &str, expected: &str) {
    assert_eventually!(60, format!("kubectl {args} prints {expected:?}"), {
        let output = server.kubectl_try(&args.split(' ').collect::<Vec<_>>())?;
        if output == expected { Ok(()) } else { Err(output) }
    });
}

fn class(name: &str, is_default: bool) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1\nkind: IngressClass\nspec: {{controller: example.com/{name}}}\n\
         metadata: {{name: {name}, annotations: {{ingressclass.kubernetes.io/is-default-class: \"{is_default}\"}}}}"
    )
}

#[test]
fn a_host_is_self_signed_and_reported_until_its_owner_creates_the_secret() {
    let server = Server::start(&[]);
    crate::web::deploy(&server);
    server.kubectl(&CREATE);
    let fetch = |roots: &str| fetch_trusting(server.host.outside("curl"), &server.host.address, roots);
    let page = assert_eventually!(60, "the self-signed certificate is served", {
        let template = printing(HOST);
        fetch(&server.kubectl_try(&["-n", "kube-system", "get", "secret", "coracle-self-signed", "-o", &template])?)
    });
    assert!(page.contains("web-"), "{page}");
    let cause = "the Secret default/shop.example.com-tls does not exist, so the certificate is self-signed";
    let status = assert_eventually!(60, "status has the cause", containing(server.coracle(&["status"]), cause));
    assert!(status.contains("ingress default/web") && status.contains("--acme-email"), "{status}");
    assert_eventually!(60, "the Ingress has an event", {
        containing(server.kubectl(&["describe", "ingress", "web"]), "Warning  SelfSignedCertificate")
    });

    let own = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
    let file = server.dir.path().join("own.pem").display().to_string();
    std::fs::write(&file, own.cert.pem()).unwrap();
    std::fs::write(format!("{file}.key"), own.signing_key.serialize_pem()).unwrap();
    let key = format!("--key={file}.key");
    server.kubectl(&["create", "secret", "tls", "shop.example.com-tls", "--cert", &file, &key]);
    assert_eventually!(60, "the owner's certificate is served", fetch(&own.cert.pem()));
    server.kubectl(&["create", "ingress", "typo", "--rule=typo.example.com/*=wbe:80"]);
    assert_eventually!(60, "status has only the new problem", {
        let status = containing(server.coracle(&["status"]), "ingress default/typo")?;
        if status.contains("wbe") && !status.contains("ingress default/web") { Ok(()) } else { Err(status) }
    });
}

#[test]
fn an_address_is_cleared_when_another_controller_takes_over_or_ingress_is_disabled() {
    let mut server = Server::start(&[]);
    let address = server.host.address.clone();
    let state =
        "get ingress -o jsonpath={.items[*].spec.ingressClassName}|{.items[*].status.loadBalancer.ingress[*].ip}";
    await_output(&server, "get ingressclass -o name", "ingressclass.networking.k8s.io/coracle");
    server.kubectl(&CREATE);
    await_output(&server, state, &format!("|{address}"));

    server.apply(&class("vpn", false));
    server.kubectl(&["create", "ingress", "named", "--class=coracle", "--rule=named.example.com/*=web:80"]);
    await_output(&server, state, &format!("coracle|{address} {address}"));
    server.apply(&class("vpn", true));
    await_output(&server, state, &format!("coracle|{address}"));

    server.restart_with(&["--disable=traefik"]);
    await_output(&server, "get ingressclass -o name", "ingressclass.networking.k8s.io/vpn");
    await_output(&server, state, "coracle|");
    let left = server.kubectl(&["-n", "kube-system", "get", "services,configmaps,secrets", "-o", "name"]);
    assert!(!left.contains("/coracle-"), "{left}");
    assert_eventually!(60, "port 80 is closed", {
        let listening = crate::harness::run(server.host.command("ss").args(["-Hltn", "sport = :80"])).stdout;
        if listening.is_empty() { Ok(()) } else { Err(String::from_utf8_lossy(&listening).into_owned()) }
    });
}
