use coracle_apimachinery::json::items;
use serde_json::json;

use super::*;

const CLUSTER: &str = "
- {apiVersion: v1, kind: Namespace, metadata: {name: kube-system, labels: {role: system}}}
- {apiVersion: v1, kind: Namespace, metadata: {name: shop}}
- {apiVersion: v1, kind: Node, status: {addresses: [{type: InternalIP, address: 192.0.2.1}]}}
- {apiVersion: v1, kind: Node, status: {addresses: [{type: InternalIP, address: 192.0.2.2}]}}
- {apiVersion: v1, kind: Pod, metadata: {namespace: shop, labels: {app: db}}, status: {podIP: 10.42.0.9}}
- {apiVersion: v1, kind: Pod, metadata: {namespace: shop, labels: {app: own-dns}}, spec: {dnsPolicy: Default}}
- {apiVersion: v1, kind: Pod, metadata: {namespace: shop, labels: {app: web}}, spec: {containers: [{ports: [{name: http, containerPort: 8080}]}]}}
";
const DNS: &str = "{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: kube-dns}}}";
const PROXY: &str = "{namespaceSelector: {}, podSelector: {matchLabels: {app.kubernetes.io/name: traefik}}}";
const CILIUM_DNS: &str =
    "{toEndpoints: [{matchLabels: {'k8s:io.kubernetes.pod.namespace': kube-system, k8s-app: kube-dns}}]}";
const CALICO_DNS: &str =
    r#"{action: Allow, protocol: UDP, destination: {selector: 'k8s-app == "kube-dns"', ports: [53]}}"#;
const BLOCKS: &str = "Blocks";
const DIFFERS: &str = "Differs";
const WORKS: &str = "";

/// In `text`, `$NAME` stands for one of the constants.
fn yaml(text: &str) -> Value {
    let names = [("$DNS", DNS), ("$PROXY", PROXY), ("$CILIUM_DNS", CILIUM_DNS), ("$CALICO_DNS", CALICO_DNS)];
    let text = names.iter().fold(format!("---\n{text}"), |text, (name, value)| text.replace(name, value));
    coracle_schema::yaml::to_json(text.as_bytes()).unwrap().0
}

fn object(group: &str, kind: &str, namespace: &str, spec: &str) -> Value {
    let metadata = json!({"namespace": namespace, "name": "it"});
    json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": yaml(&format!("{{{spec}}}"))})
}

fn standard(direction: &str, app: &str, rules: &str) -> Value {
    let field = direction.to_lowercase();
    let spec = format!("podSelector: {{matchLabels: {{app: {app}}}}}, policyTypes: [{direction}], {field}: [{rules}]");
    object("networking.k8s.io", "NetworkPolicy", "shop", &spec)
}

fn global(spec: &str) -> Value {
    object("crd.projectcalico.org", "GlobalNetworkPolicy", "", spec)
}

fn cluster(daemon_set: &str, objects: &[Value]) -> Policies {
    let mut policies = Policies::default();
    policies.add(&json!({"apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": {"name": daemon_set}}));
    items(&yaml(CLUSTER)).chain(objects).for_each(|object| policies.add(object));
    policies
}

/// A route leads to the pod `web`.
fn check(policies: Policies, system: &[Value], options: &Options) -> String {
    let backend =
        object("", "Service", "shop", "selector: {app: web}, ports: [{targetPort: http}, {targetPort: 9090}]");
    let mut report = Report::default();
    policies.finish(system, &[&backend], options, &mut report);
    Vec::from_iter(report.items().iter().map(|item| format!("{:?}", item.verdict))).join(" ")
}

fn verdicts(daemon_set: &str, objects: &[Value]) -> String {
    check(cluster(daemon_set, objects), &[], &Options::default())
}

#[test]
fn a_network_policy_is_judged_as_its_enforcer_reads_it() {
    for (direction, app, rules, expected) in [
        ("Egress", "db", "{to: [$DNS], ports: [{port: 53, protocol: UDP}]}", [WORKS, BLOCKS, BLOCKS]),
        ("Egress", "absent", "{to: [$DNS]}", [WORKS, DIFFERS, DIFFERS]),
        ("Egress", "db", "{to: [{namespaceSelector: {matchLabels: {role: system}}}]}", [WORKS, BLOCKS, BLOCKS]),
        ("Egress", "db", "{ports: [{port: dns, protocol: UDP}]}", [WORKS, BLOCKS, BLOCKS]),
        ("Egress", "db", "{to: [$DNS]}, {ports: [{port: 50, endPort: 60, protocol: UDP}]}", [WORKS; 3]),
        ("Egress", "db", "{to: [$DNS, {ipBlock: {cidr: 10.43.0.10/32}}]}", [WORKS, WORKS, BLOCKS]),
        ("Egress", "db", "{to: [$DNS, {ipBlock: {cidr: 0.0.0.0/0, except: [10.0.0.0/8]}}]}", [WORKS, BLOCKS, BLOCKS]),
        ("Egress", "db", "{to: [{ipBlock: {cidr: 10.42.0.0/16}}]}", [WORKS, BLOCKS, WORKS]),
        ("Egress", "db", "{to: [{podSelector: {}}]}", [WORKS; 3]),
        ("Egress", "db", "{to: [{namespaceSelector: {}}], ports: [{port: 8000}]}", [WORKS; 3]),
        ("Egress", "db", "{to: [{ipBlock: {cidr: 10.42.0.0/24}}]}", [BLOCKS, BLOCKS, WORKS]),
        ("Egress", "own-dns", "{to: [{namespaceSelector: {}}]}", [WORKS; 3]),
        ("Ingress", "web", "{from: [$PROXY], ports: [{port: http}]}, {ports: [{port: 9090}]}", [WORKS, BLOCKS, BLOCKS]),
        ("Egress", "db", "", [WORKS; 3]),
        ("Egress", "db", "{to: [$DNS], ports: [{port: 9153}]}", [DIFFERS; 3]),
        ("Egress", "db", "{to: [$PROXY]}", [DIFFERS; 3]),
        ("Egress", "db", "{to: [$PROXY]}, {ports: [{port: 80}, {port: 443}]}", [WORKS; 3]),
        (
            "Egress",
            "db",
            "{to: [{namespaceSelector: {}, podSelector: {matchLabels: {k8s-app: metrics-server}}}]}",
            [DIFFERS; 3],
        ),
        ("Ingress", "web", "{from: [$PROXY], ports: [{port: 8080}]}", [WORKS, BLOCKS, BLOCKS]),
        ("Ingress", "web", "{from: [$PROXY, {ipBlock: {cidr: 192.0.2.0/24}}]}", [WORKS, WORKS, BLOCKS]),
        ("Ingress", "web", "{from: [$PROXY, {ipBlock: {cidr: 192.0.2.1/32}}]}", [WORKS, BLOCKS, BLOCKS]),
        ("Ingress", "web", "{from: [$PROXY]}, {ports: [{port: http}, {port: 9090}]}", [WORKS; 3]),
        ("Ingress", "web", "{from: [{namespaceSelector: {}}]}", [WORKS, BLOCKS, BLOCKS]),
        ("Ingress", "db", "{from: [{namespaceSelector: {}}]}", [WORKS; 3]),
        ("Ingress", "db", "{from: [$PROXY], ports: [{port: 5432}]}", [WORKS, DIFFERS, DIFFERS]),
    ] {
        let found = ["none", "calico-node", "cilium"].map(|it| verdicts(it, &[standard(direction, app, rules)]));
        assert_eq!(found, expected, "{direction} of {app}: {rules}");
    }
}

#[test]
fn the_policies_of_cilium_are_read_with_and_without_a_namespace() {
    for (rules, expected) in [
        ("egress: [$CILIUM_DNS]", [BLOCKS; 2]),
        ("egress: [$CILIUM_DNS], enableDefaultDeny: {egress: false}", [WORKS; 2]),
        ("egress: [$CILIUM_DNS, {}, {toEntities: [world]}, {toCIDR: [10.43.0.10/32]}]", [BLOCKS; 2]),
        ("egress: [$CILIUM_DNS, {toEntities: [host], toPorts: [{ports: [{port: '53', protocol: ANY}]}]}]", [WORKS; 2]),
        ("egress: [$CILIUM_DNS, {toEntities: [host], toPorts: [{ports: [{port: '6443'}]}]}]", [BLOCKS; 2]),
        ("egress: [$CILIUM_DNS, {toEndpoints: [{matchLabels: {'reserved:host': ''}}]}]", [WORKS; 2]),
        ("egress: [$CILIUM_DNS, {toPorts: [{ports: [{port: '53'}]}]}]", [WORKS; 2]),
        ("egress: [{toEndpoints: [{}]}]", [WORKS, BLOCKS]),
        ("egress: [{toEndpoints: [{matchLabels: {io.cilium.k8s.namespace.labels.role: system}}]}]", [BLOCKS; 2]),
        ("egress: [{toServices: [{k8sService: {serviceName: kube-dns, namespace: kube-system}}]}]", [BLOCKS; 2]),
        ("egress: [{toEntities: [cluster]}]", [WORKS; 2]),
        ("egress: [{toEntities: [all]}], egressDeny: [{toEntities: [host]}]", [BLOCKS; 2]),
        ("egress: [{toEntities: [all]}], egressDeny: [$CILIUM_DNS]", [DIFFERS; 2]),
        (
            "ingress: [{fromEndpoints: [{matchLabels: {io.cilium.k8s.policy.serviceaccount: traefik}}]}]",
            [WORKS, BLOCKS],
        ),
        ("ingress: [{fromEndpoints: [{}]}, {fromEntities: [remote-node]}]", [WORKS; 2]),
    ] {
        let spec = format!("endpointSelector: {{}}, {rules}");
        let mut wide = object("cilium.io", "CiliumClusterwideNetworkPolicy", "", &spec);
        wide["specs"] = Value::Array(vec![wide["spec"].take()]);
        let both = [object("cilium.io", "CiliumNetworkPolicy", "shop", &spec), wide];
        assert_eq!(verdicts("none", &both), WORKS, "{rules}");
        assert_eq!(both.map(|it| verdicts("cilium", &[it])), expected, "{rules}");
    }
}

#[test]
fn the_first_matching_rule_of_calico_decides() {
    for (rules, expected) in [
        ("$CALICO_DNS, {action: Allow, source: {nets: [10.42.0.0/16]}}", [WORKS; 2]),
        ("{action: Log}, $CALICO_DNS", [WORKS, BLOCKS]),
        ("$CALICO_DNS, {action: Allow, destination: {nets: [10.43.0.10]}}", [WORKS; 2]),
        ("$CALICO_DNS, {action: Deny, protocol: 17, destination: {ports: ['1:99']}}, {action: Allow}", [WORKS, BLOCKS]),
        ("$CALICO_DNS, {action: Allow, protocol: UDP, destination: {notPorts: [53]}}", [WORKS, BLOCKS]),
        ("$CALICO_DNS, {action: Allow, destination: {notNets: [10.0.0.0/8]}}", [WORKS, BLOCKS]),
        ("$CALICO_DNS, {action: Allow, source: {selector: has(absent)}}", [WORKS, BLOCKS]),
        (
            r#"{action: Allow, destination: {namespaceSelector: 'projectcalico.org/name == "kube-system"'}}"#,
            [BLOCKS; 2],
        ),
        ("{action: Allow, destination: {services: {name: kube-dns, namespace: kube-system}}}", [BLOCKS; 2]),
        ("{action: Allow, destination: {serviceAccounts: {names: [coredns]}}}", [WORKS, BLOCKS]),
        ("{action: Allow, destination: {selector: malformed}}", [DIFFERS; 2]),
    ] {
        let spec = format!("egress: [{rules}]");
        let both = [object("crd.projectcalico.org", "NetworkPolicy", "shop", &spec), global(&spec)];
        assert_eq!(both.map(|it| verdicts("calico-node", &[it])), expected, "{rules}");
    }
}

#[test]
fn another_policy_repairs_one_only_if_it_comes_first_and_has_the_same_pods() {
    for (fields, expected) in [
        ("order: 1", WORKS),
        ("order: 9", BLOCKS),
        ("order: 9, tier: it", WORKS),
        ("order: 1, selector: has(a)", BLOCKS),
    ] {
        let objects = [
            global("order: 5, egress: [$CALICO_DNS, {action: Deny}]"),
            global(&format!("{fields}, egress: [{{action: Allow, destination: {{nets: [10.43.0.10/32]}}}}]")),
            object("crd.projectcalico.org", "Tier", "", "order: 100, defaultAction: Pass"),
        ];
        assert_eq!(verdicts("calico-node", &objects), expected, "{fields}");
    }
}

#[test]
fn an_admin_policy_matters_only_where_something_else_denies() {
    let admin = |kind: &str, rule: &str| {
        object("policy.networking.k8s.io", kind, "", &format!("subject: {{namespaces: {{}}}}, egress: [{rule}]"))
    };
    let baseline = admin("BaselineAdminNetworkPolicy", "{action: Deny, to: [{networks: [0.0.0.0/0]}]}");
    for allowing in [
        admin(
            "AdminNetworkPolicy",
            "{action: Allow, to: [{pods: $DNS}], ports: [{portNumber: {protocol: UDP, port: 53}}]}",
        ),
        admin(
            "ClusterNetworkPolicy",
            "{action: Accept, to: [{pods: $DNS}], protocols: [{udp: {destinationPort: {number: 53}}}]}",
        ),
    ] {
        assert_eq!(verdicts("calico-node", &[baseline.clone(), allowing.clone()]), BLOCKS);
        assert_eq!(verdicts("calico-node", &[standard("Egress", "db", ""), allowing.clone()]), BLOCKS);
        assert_eq!(verdicts("calico-node", &[allowing]), WORKS);
    }
}

#[test]
fn a_policy_for_a_component_is_reported_if_it_restricts_it() {
    for (rule, expected) in [("{}", WORKS), ("{from: [{ipBlock: {cidr: 192.0.2.0/24}}]}", DIFFERS)] {
        let spec = format!(
            "podSelector: {{matchLabels: {{app.kubernetes.io/name: traefik}}}}, policyTypes: [Ingress], ingress: [{rule}]"
        );
        assert_eq!(verdicts("none", &[object("networking.k8s.io", "NetworkPolicy", NAMESPACE, &spec)]), expected);
    }
}

#[test]
fn the_labels_of_the_running_components_count() {
    let rule = "{from: [{namespaceSelector: {}, podSelector: {matchLabels: {edge: public}}}]}";
    for (label, expected) in [
        ("app.kubernetes.io/name: traefik", BLOCKS),
        ("svccontroller.k3s.cattle.io/svcname: web", DIFFERS),
        ("app: own", WORKS),
    ] {
        let pod = yaml(&format!("metadata: {{labels: {{edge: public, {label}}}}}"));
        assert_eq!(check(cluster("none", &[standard("Ingress", "web", rule)]), &[pod], &Options::default()), expected);
    }
}

#[test]
fn nothing_blocks_if_coredns_stays_or_no_known_plugin_enforces() {
    for (daemon_set, has_cni_plugin, disabled, expected) in [
        ("cilium", true, "coredns", WORKS),
        ("none", false, "network-policy", WORKS),
        ("none", true, "network-policy", DIFFERS),
    ] {
        let options = Options { has_cni_plugin, disabled: [disabled.to_owned()].into(), ..Options::default() };
        assert_eq!(check(cluster(daemon_set, &[standard("Egress", "db", "{to: [$DNS]}")]), &[], &options), expected);
    }
}

#[test]
fn routes_survive_on_a_single_node_or_if_traefik_stays() {
    let policy = || standard("Ingress", "web", "{from: [$PROXY]}");
    let mut single = cluster("cilium", &[policy()]);
    single.inventory.nodes.pop();
    assert_eq!(check(single, &[], &Options::default()), DIFFERS);
    let traefik = yaml(
        "{apiVersion: v1, kind: Pod, metadata: {namespace: kube-system, labels: {app.kubernetes.io/name: traefik}}}",
    );
    assert_eq!(verdicts("cilium", &[policy(), traefik]), WORKS);
}

#[test]
fn the_proxy_connects_from_the_tunnel_of_its_node() {
    for annotation in
        ["flannel.alpha.coreos.com/backend-type: vxlan", "projectcalico.org/IPv4IPIPTunnelAddr: 10.42.1.1"]
    {
        let node = format!(
            "{{apiVersion: v1, kind: Node, metadata: {{annotations: {{{annotation}}}}}, spec: {{podCIDR: 10.42.1.0/24}}}}"
        );
        let policy = standard("Ingress", "web", "{from: [{ipBlock: {cidr: 10.42.0.0/16}}]}");
        let mut policies = cluster("canal", &[policy]);
        policies.inventory.nodes.clear();
        policies.add(&yaml(&node));
        assert_eq!(check(policies, &[], &Options::default()), WORKS, "{annotation}");
    }
}

fn remedies(daemon_set: &str, objects: &[Value]) -> String {
    let mut report = Report::default();
    cluster(daemon_set, objects).finish(&[], &[], &Options::default(), &mut report);
    report.items().iter().map(|item| item.remedy.as_str()).collect()
}

fn clusterwide(rules: &str) -> Value {
    object("cilium.io", "CiliumClusterwideNetworkPolicy", "", &format!("endpointSelector: {{}}, {rules}"))
}

#[test]
fn fqdns_block_until_the_rule_for_the_host_has_dns_rules() {
    let plain = "{ports: [{port: '53'}]}";
    let inspected = "{ports: [{port: '53'}], rules: {dns: [{matchPattern: '*'}]}}";
    let dns = |peer: &str, ports: &str| clusterwide(&format!("egress: [{{{peer}, toPorts: [{ports}]}}]"));
    let coredns = dns("toEndpoints: [{matchLabels: {k8s-app: kube-dns}}]", inspected);
    let fqdns = clusterwide("egress: [{toFQDNs: [{matchName: a.test}]}]");
    for (peer, ports, expected) in [
        ("toEntities: [world]", inspected, BLOCKS),
        ("toEntities: [host]", plain, BLOCKS),
        ("toEntities: [host]", inspected, WORKS),
    ] {
        let objects = [coredns.clone(), fqdns.clone(), dns(peer, ports)];
        assert_eq!(verdicts("cilium", &objects), expected, "{peer} {ports}");
        assert_eq!(remedies("cilium", &objects).contains("rules.dns"), expected == BLOCKS, "{peer} {ports}");
    }
    assert_eq!(verdicts("cilium", &[coredns, dns("toEntities: [host]", plain)]), WORKS);
}

#[test]
fn the_remedy_names_a_denial_that_another_rule_would_not_override() {
    let denying = clusterwide("egress: [{toEntities: [all]}], egressDeny: [{toEntities: [host]}]");
    for (daemon_set, policy, beginning) in [
        ("cilium", denying, "no rule can allow what egressDeny"),
        ("calico-node", global("egress: [$CALICO_DNS, {action: Deny}]"), "a rule after the Deny in Calico Global"),
        ("calico-node", global("egress: [$CALICO_DNS]"), "also allow"),
    ] {
        let remedy = remedies(daemon_set, &[policy]);
        assert!(remedy.starts_with(beginning), "{remedy}");
    }
}
