//! Names and addresses inside the cluster.

use std::time::Instant;

use crate::assert_eventually;
use crate::harness::{Network, Server, container_of, output, run};
use crate::web;

#[test]
fn pods_find_services_by_name() {
    let server = Server::start(&[]);
    web::deploy(&server);
    let ip = server.kubectl(&["get", "service", "web", "-o", "jsonpath={.spec.clusterIP}"]);
    let dig = server.host.command("python3").args(["-c", DNS_QUERY, "web.default.svc.cluster.local"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&dig.stdout).trim(), ip, "{}", String::from_utf8_lossy(&dig.stderr));
    let missing =
        server.host.command("python3").args(["-c", DNS_QUERY, "nope.default.svc.cluster.local"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&missing.stdout).trim(), "rcode 3");
}

pub fn dig(server: &Server, name: &str) -> Result<String, String> {
    output(server.host.command("python3").args(["-c", DNS_QUERY, name]))
}

#[test]
fn names_are_found_again_after_somebody_removed_the_address_of_the_dns() {
    let server = Server::start(&[]);
    let name = "kubernetes.default.svc.cluster.local";
    assert_eventually!(60, "the DNS answers", dig(&server, name));
    run(server.host.command("ip").args(["address", "delete", "10.43.0.10/32", "dev", "lo"]));
    let begin = Instant::now();
    assert_eventually!(60, "it answers again", dig(&server, name));
    println!("the DNS answered {:?} after its address was removed", begin.elapsed());
}

#[test]
fn pods_reach_the_api_after_the_machine_got_another_address() {
    let mut server = Server::start(&[]);
    web::deploy(&server);
    let uid = server.kubectl(&["get", "pods", "-o", "jsonpath={.items[0].metadata.uid}"]);
    let pod = Network::of(container_of(&uid).unwrap());
    let api = || output(pod.command("curl").args(["-sSkf", "--max-time", "5", "https://10.43.0.1/readyz"]));
    assert_eventually!(60, "a pod reaches the API", api());

    // What a DHCP client does with another lease.
    let old = server.host.address.clone();
    let network = old.strip_suffix(".1").unwrap();
    let new = format!("{network}.3");
    for arguments in [
        format!("address delete {old}/24 dev eth0"),
        format!("address add {new}/24 dev eth0"),
        format!("route replace default via {network}.2"),
    ] {
        run(server.host.command("ip").args(arguments.split(' ')));
    }
    let begin = Instant::now();
    assert_eventually!(60, "a pod reaches the API again", api());
    println!("a pod reached the API {:?} after the machine's address had changed", begin.elapsed());
    server.host.address.clone_from(&new);
    assert_eventually!(60, "the node has the new address", {
        let path = r#"jsonpath={.status.addresses[?(@.type=="InternalIP")].address}"#;
        let found = server.kubectl_try(&["get", "node", "n1", "-o", path])?;
        if found == new { Ok(()) } else { Err(found) }
    });
    // The certificate is checked.
    let url = format!("--server=https://{new}:6443");
    assert_eventually!(60, "the certificate has it", server.kubectl_try(&[&url, "get", "--raw", "/readyz"]));
    server.wait_until_status("only the new address is shown, and reached", |status| {
        status.contains(&format!("https://{new}:6443")) && !status.contains(&old) && !status.contains("reach")
    });
}

#[test]
fn a_load_balancer_answers_on_the_node() {
    let server = Server::start(&[]);
    web::deploy(&server);
    server.kubectl(&[
        "expose",
        "deployment",
        "web",
        "--name=public",
        "--type=LoadBalancer",
        "--port=8081",
        "--target-port=8080",
    ]);
    let address =
        |name: &str| server.kubectl(&["get", "service", name, "-o", "jsonpath={.status.loadBalancer.ingress[*].ip}"]);
    assert_eventually!(60, "the Service has the node's address", {
        let found = address("public");
        if found == server.host.address { Ok(()) } else { Err(found) }
    });
    let url = format!("http://{}:8081/", server.host.address);
    assert_eventually!(60, "it answers from outside", server.fetch(&url, true));

    // A port belongs to the Service that had it first, and the other one gets an event.
    server.kubectl(&[
        "expose",
        "deployment",
        "web",
        "--name=late",
        "--type=LoadBalancer",
        "--port=8081",
        "--target-port=8080",
    ]);
    assert_eventually!(60, "an event names the owner of the port", {
        let events = server.kubectl(&[
            "get",
            "events",
            "--field-selector=involvedObject.name=late",
            "-o",
            "jsonpath={..message}",
        ]);
        if events.contains("taken by Service default/public") { Ok(()) } else { Err(events) }
    });
    assert_eq!(address("late"), "");
    server.kubectl(&["delete", "service", "public"]);
    assert_eventually!(60, "the port is free for it", {
        let found = address("late");
        if found == server.host.address { Ok(()) } else { Err(found) }
    });
}

/// Asks the cluster DNS for an A record with nothing but Python's standard library.
const DNS_QUERY: &str = r#"
import socket, struct, sys
name = b"".join(bytes([len(p)]) + p.encode() for p in sys.argv[1].split(".")) + b"\0"
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.settimeout(10)
s.sendto(struct.pack(">6H", 7, 0x100, 1, 0, 0, 0) + name + struct.pack(">2H", 1, 1), ("10.43.0.10", 53))
answer = s.recv(1500)
flags, _, count = struct.unpack(">3H", answer[2:8])
print(socket.inet_ntoa(answer[-4:]) if count else "rcode %d" % (flags & 15))
"#;
