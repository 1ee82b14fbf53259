//! Default certificates, and client authentication by a TLSOption.

use serde_json::json;

use crate::assert_eventually;
use crate::harness::{Server, run};
use crate::publishing::containing;

#[test]
fn a_default_certificate_serves_any_name_and_no_name_avoids_client_authentication() {
    let server = Server::start(&[]);
    crate::web::deploy(&server);
    let (dir, address) = (server.dir.path(), &server.host.address);
    let command = |program: &str, args: &str| {
        let mut command = server.host.outside(program);
        command.args(args.split_whitespace()).current_dir(dir);
        command
    };
    let request = "req -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    for name in ["ca", "stranger"] {
        let args =
            format!("{request} -x509 -subj /CN=ca -addext subjectAltName=DNS:open.test -keyout {name}.key -out {name}");
        run(&mut command("openssl", &args));
        // Before OpenSSL 3.2 this writes X.509 version 1.
        run(&mut command("openssl", &format!("{request} -subj /CN=client -keyout by-{name}.key -out csr")));
        run(&mut command(
            "openssl",
            &format!("x509 -req -in csr -CA {name} -CAkey {name}.key -set_serial 1 -out by-{name}"),
        ));
    }
    let kubectl = |args: &str| server.kubectl(&args.split(' ').collect::<Vec<_>>());
    let apply = |kind: &str, namespace: &str, name: &str, spec| {
        let object =
            json!({"apiVersion": "traefik.io/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec});
        std::fs::write(dir.join("object"), object.to_string()).unwrap();
        kubectl(&format!("-n {namespace} apply -f {}/object", dir.display()));
    };
    let expect = |name: &str, host: &str, flags: &str, status: &str| {
        let args = format!(
            "-s -m30 -o /dev/null -w %{{http_code}} --noproxy * --connect-to ::{address}: -HHost:{host} {flags} https://{name}/"
        );
        assert_eventually!(60, format!("curl {args} prints {status}"), {
            containing(String::from_utf8(command("curl", &args).output().unwrap().stdout).unwrap(), status)
        });
    };
    kubectl("create ingress open --rule=open.test/*=web:80");
    kubectl("create ingress vault --rule=vault.test/*=web:80");
    for name in [address, "tunnel.test", "vault.test"] {
        expect(name, "vault.test", "-k", "200");
    }
    let handshake = format!("s_client -tls1_2 -connect {address}:443 -servername vault.test");
    let resumes = || command("openssl", &format!("{handshake} -sess_in session")).output().unwrap().status.success();
    run(&mut command("openssl", &format!("{handshake} -sess_out session")));
    assert!(resumes());

    kubectl("annotate ingress vault traefik.ingress.kubernetes.io/router.tls.options=default-mtls@kubernetescrd");
    apply("TLSOption", "default", "mtls", json!({"clientAuth": {"secretNames": ["ca"]}}));
    expect("vault.test", "vault.test", "-k", "503");
    kubectl(&format!("create secret generic ca --from-file=ca.crt={}/ca", dir.display()));
    for version in ["--tlsv1.3", "--tls-max 1.2"] {
        for (client, status) in
            [("-E by-ca --key by-ca.key", "200"), ("-E by-stranger --key by-stranger.key", "000"), ("", "000")]
        {
            expect("vault.test", "vault.test", &format!("-k {version} {client}"), status);
        }
    }
    for name in [address, "tunnel.test", "open.test"] {
        expect(name, "vault.test", "-k", "421");
    }
    assert!(!resumes());

    kubectl(&format!("-n kube-system create secret tls own --cert={0}/ca --key={0}/ca.key", dir.display()));
    apply("TLSStore", "kube-system", "default", json!({"defaultCertificate": {"secretName": "own"}}));
    expect("open.test", "open.test", "--cacert ca --tls-max 1.2", "200");
    apply("TLSStore", "kube-system", "default", json!({"certificates": [{"secretName": "own"}]}));
    apply("TLSOption", "kube-system", "default", json!({"sniStrict": true, "minVersion": "VersionTLS13"}));
    expect("tunnel.test", "open.test", "-k", "000");
    expect("open.test", "open.test", "--cacert ca", "200");
    expect("open.test", "open.test", "-k --tls-max 1.2", "000");
}
