//! `coracle status` for an object, a namespace and a URL, and for users who are not root on the server.

use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use serde_json::Value;

use crate::assert_eventually;
use crate::harness::{Server, binary};
use crate::ingress::SHOP;

const URL: &str = "http://shop.example.com/";

/// Whether the command succeeded, and all that it printed.
fn outcome(command: &mut Command) -> (bool, String) {
    let output = command.output().unwrap();
    (output.status.success(), String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned())
}

/// On the server's machine, where `KUBECONFIG` must not matter.
fn status(server: &Server, args: &str) -> (bool, String) {
    let mut command = server.host.command(binary());
    command.env("KUBECONFIG", "/dev/null").arg("status").arg("--data-dir").arg(server.data_dir());
    outcome(command.args(args.split_whitespace()))
}

fn wait_for(expected: &str, mut outcome: impl FnMut() -> (bool, String)) -> (bool, String) {
    assert_eventually!(90, format!("{expected:?}"), {
        let (is_success, text) = outcome();
        if text.contains(expected) { Ok((is_success, text)) } else { Err(text) }
    })
}

#[test]
fn the_chain_of_a_url_names_its_first_broken_link_also_to_a_tenant_on_another_machine() {
    let server = Server::start(&[]);
    server.apply(SHOP);
    let request = format!("{URL} --address {}", server.host.address);
    let (is_success, text) = wait_for("Nothing is wrong.", || status(&server, &request));
    assert!(is_success && text.contains("responds with 200 OK"), "{text}");
    for link in ["ingress default/shop", "service default/shop", "deployment default/shop", "node n1"] {
        assert!(text.contains(link), "{link}: {text}");
    }
    // The probe of a port may time out, and is then reported as not checked.
    for args in ["deployment/shop", "deploy shop -n default", "-n default", "namespace/default"] {
        let (is_success, text) = wait_for("Nothing is wrong.\n", || status(&server, args));
        assert!(is_success && text.contains(", namespace default\n"), "{args}: {text}");
    }
    for (args, expected) in [
        ("deployment/shpo".to_owned(), "deployment default/shpo does not exist"),
        ("namespace/default -n other".to_owned(), "contradicts"),
        ("--kubeconfig /dev/null".to_owned(), "cannot be used with"),
        ("-n shpo".to_owned(), "the namespace \"shpo\" does not exist"),
        (request.replace("http:", "https:"), "is not trusted on this machine"),
        (request.replace(".com/", ".com:81/"), "refuses the connection"),
    ] {
        let (is_success, text) = status(&server, &args);
        assert!(!is_success && text.contains(expected), "{args}: {text}");
    }

    server.kubectl(&["create", "rolebinding", "jane", "--clusterrole=edit", "--user=jane"]);
    let from_laptop = |user: &[&str]| {
        let file = server.dir.path().join(format!("laptop-{}", user.len()));
        let mut issue = server.host.command(binary());
        issue.arg("kubeconfig").arg("--data-dir").arg(server.data_dir()).args(user);
        std::fs::write(&file, crate::harness::run(&mut issue).stdout).unwrap();
        let host = &server.host;
        move |args: &str| {
            outcome(host.outside(binary()).arg("status").arg("--kubeconfig").arg(&file).args(args.split_whitespace()))
        }
    };
    let (administrator, tenant) = (from_laptop(&[]), from_laptop(&["--user", "jane"]));
    wait_for("Server   n1", || administrator(""));
    let (is_success, text) = wait_for("namespace default", || tenant(""));
    assert!(is_success && text.contains("Not checked: ") && !text.contains("Nothing is wrong"), "{text}");

    server.kubectl(&["patch", "service", "shop", "-p", r#"{"spec": {"ports": [{"port": 80, "targetPort": 8081}]}}"#]);
    let text = assert_eventually!(90, "the Service is the cause of the response", {
        let (is_success, text) = status(&server, &request);
        let is_found = text.contains("502 Bad Gateway") && text.contains("\n>  service default/shop ");
        if !is_success && is_found { Ok(text) } else { Err(text) }
    });
    assert_eq!(text.matches("\nProblem  ").count(), 1, "{text}");
    let (is_success, text) = wait_for("target-port-mismatch", || tenant(&format!("{request} -o json")));
    let view: Value = serde_json::from_str(&text).unwrap();
    assert!(!is_success && view["problems"][0]["code"] == "target-port-mismatch", "{text}");
    assert!(view["links"][0]["state"] == "affected" && view["unchecked"][0].is_object(), "{text}");
}

#[test]
fn the_diagnosis_writes_nothing_to_an_application() {
    let server = Server::start(&[]);
    server.apply(&SHOP.replace("readinessProbe: {tcpSocket: {port: http}, periodSeconds: 1}", ""));
    // The pod gets the addresses of the host, where the test listens in place of a printer.
    let printer = server.host.listen_inside("0.0.0.0:9100");
    printer.set_nonblocking(true).unwrap();
    server.kubectl(&[
        "patch",
        "deployment",
        "shop",
        "-p",
        r#"{"spec": {"template": {"spec": {"hostNetwork": true}}}}"#,
    ]);
    server.kubectl(&["patch", "service", "shop", "-p", r#"{"spec": {"ports": [{"port": 80, "targetPort": 9100}]}}"#]);
    server.kubectl(&["rollout", "status", "deployment/shop"]);
    for args in ["-n default", "deployment/shop", ""] {
        assert_eventually!(90, "the port is tested", {
            let (_, text) = status(&server, args);
            let mut connections = 0;
            while let Ok((mut connection, _)) = printer.accept() {
                connections += 1;
                let mut job = String::new();
                connection.read_to_string(&mut job).unwrap();
                assert_eq!(job, "", "status {args}");
            }
            let is_open = !text.contains("port 9100") && !text.contains("targetPort");
            if connections > 0 && is_open { Ok(()) } else { Err(text) }
        });
    }

    server.kubectl(&["create", "rolebinding", "jane", "--clusterrole=view", "--user=jane"]);
    let refusal = server.kubectl_try(&["get", "--raw", "/coracle/ports/default/any:80", "--as=jane"]).unwrap_err();
    assert!(refusal.contains("pods/proxy"), "{refusal}");
    let refusal = server.kubectl_try(&["get", "--raw", "/coracle/ports/default/any:http"]).unwrap_err();
    assert!(refusal.contains("expected POD:PORT"), "{refusal}");
}

#[test]
fn a_ready_workload_whose_requests_fail_is_a_problem_until_it_is_repaired() {
    let server = Server::start(&[]);
    server.apply(SHOP);
    let shop = || status(&server, "deployment/shop");
    let visit = || status(&server, &format!("{URL} --address {}", server.host.address));
    let (_, text) = wait_for("Nothing is wrong.\n", shop);
    assert!(text.contains("\nTraffic  no requests were seen"), "{text}");
    wait_for("responds with 200 OK", visit);
    wait_for("with a server error; the last success was", shop);

    let protocol = "nginx.ingress.kubernetes.io/backend-protocol";
    server.kubectl(&["annotate", "ingress", "shop", &format!("{protocol}=HTTPS")]);
    // The program waits for the end of an HTTP request, so the handshake times out.
    let (is_success, text) = wait_for("responds with 50", visit);
    assert!(!is_success, "{text}");
    assert_eventually!(150, "the responses are a problem of the workload", {
        visit();
        let (is_success, text) = shop();
        if !is_success && text.contains("the route's backend protocol") { Ok(()) } else { Err(text) }
    });
    wait_for("\"requests-failing\"", || status(&server, "-o json"));

    server.kubectl(&["annotate", "ingress", "shop", &format!("{protocol}-")]);
    // Errors beside successes remain advice for a minute.
    assert_eventually!(180, "the workload is healthy again", {
        visit();
        let (_, text) = shop();
        if text.contains("Nothing is wrong.\n") { Ok(()) } else { Err(text) }
    });
}

#[test]
fn a_workload_that_is_not_ready_is_not_called_healthy_and_a_stopped_server_is_named() {
    let mut server = Server::start(&["--disable-agent"]);
    server.apply(
        "apiVersion: apps/v1\nkind: Deployment\nmetadata: {name: slow}\nspec: {selector: {matchLabels: {app: slow}}, \
         template: {metadata: {labels: {app: slow}}, spec: {schedulerName: none, containers: [{name: a, image: a}]}}}",
    );
    let (is_success, text) = wait_for("Pending  deployment default/slow: not ready yet", || status(&server, ""));
    assert!(is_success && !text.contains("Nothing is wrong"), "{text}");
    server.stop();
    let (is_success, text) = status(&server, "-n default");
    assert!(!is_success && text.contains("no server is running"), "{text}");
}

#[test]
fn a_user_without_sudo_is_told_of_the_missing_permission() {
    let server = Server::start(&["--disable-agent"]);
    let readable = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(server.dir.path(), readable.clone()).unwrap();
    let as_nobody = |args: &str| {
        // The directory of the binary need not be open to that user.
        let script = r#"exec setpriv --reuid=65534 --regid=65534 --clear-groups /proc/self/fd/3 "$@" 3<"$0""#;
        let mut command = server.host.command("sh");
        command.env("CORACLE_DATA_DIR", server.data_dir()).env_remove("KUBECONFIG");
        outcome(command.args(["-c", script]).arg(binary()).args(args.split(' ')))
    };
    for args in ["status", "ready", "token list", "member list", "snapshot ls", "secrets-encrypt status", "kubeconfig"]
    {
        let (is_success, text) = as_nobody(args);
        assert!(
            !is_success && text.contains("may not read the data directory") && text.contains("sudo"),
            "{args}: {text}"
        );
        assert_eq!(text.contains("--kubeconfig"), args == "status", "{args}: {text}");
    }
    std::fs::set_permissions(server.kubeconfig(), readable).unwrap();
    wait_for("Server   n1", || as_nobody(&format!("status --kubeconfig {}", server.kubeconfig().display())));
}

#[test]
fn status_names_an_undecodable_object_until_it_is_corrected() {
    let server = Server::start(&[]);
    // The definitions of Traefik's kinds accept any spec.
    let route = "apiVersion: traefik.io/v1alpha1\nkind: IngressRoute\nmetadata: {name: odd}\nspec: {routes: 1}";
    assert_eventually!(60, "the route is stored", server.apply_try(route));
    let (_, text) = wait_for("object-undecodable", || status(&server, "-o json"));
    assert_eq!(text.matches("\"object-undecodable\"").count(), 1, "{text}");
    let (is_success, text) = status(&server, "");
    assert!(!is_success, "{text}");
    assert!(text.contains("ingressroutes.traefik.io default/odd cannot be read: invalid type"), "{text}");

    server.apply(&route.replace("routes: 1", "routes: []"));
    assert_eventually!(90, "the finding ends", {
        let (_, text) = status(&server, "-o json");
        if text.contains("\"problems\"") && !text.contains("object-undecodable") { Ok(()) } else { Err(text) }
    });
}
