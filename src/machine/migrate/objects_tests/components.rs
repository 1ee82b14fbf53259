//! Packaged components that an administrator has changed, and those of other versions of k3s.

use std::collections::BTreeMap;

use super::*;
use crate::report::Verdict;

impl Cluster {
    async fn check(&self) -> Report {
        let mut report = Report::default();
        Box::pin(crate::check::objects(&self.source, &self.options, &mut report)).await.unwrap();
        report
    }
}

fn with_hosts(lines: &str) -> String {
    K3S.replace("data: {Corefile:", &format!("data: {{NodeHosts: {lines:?}, Corefile:"))
}

#[tokio::test]
async fn entries_in_node_hosts_move_to_the_custom_configuration() {
    const CUSTOM: &str = "ConfigMap kube-system/coredns-custom";
    let k3s = with_hosts("192.0.2.1 one git.lan\n# 192.0.2.6 old\n192.0.2.7\tnas } nas.lan # disks\nno address");
    let own = "- {apiVersion: v1, kind: ConfigMap, metadata: {name: coredns-custom, namespace: kube-system}, data: {a.override: log}}";
    for (existing, keys) in [("", 1), (own, 2)] {
        let (all, codes) = Cluster::with(&format!("{k3s}{existing}")).await.convert().await;
        let data: BTreeMap<String, String> = serde_json::from_value(all[CUSTOM]["data"].clone()).unwrap();
        assert_eq!(
            data["k3s-node-hosts.override"],
            "hosts {\n  192.0.2.1 git.lan\n  192.0.2.7 nas nas.lan\n  fallthrough\n}\n"
        );
        assert_eq!(coracle_network::dns::config::Config::parse(&data, "cluster.local", &[]).1, [""; 0]);
        assert!(data.len() == keys && codes.contains(&"node-hosts"));
    }
    assert!(!Cluster::with(&with_hosts("192.0.2.1 one\n")).await.convert().await.0.contains_key(CUSTOM));
}

#[tokio::test]
async fn a_component_that_coracle_will_not_run_moves_as_it_is() {
    let mut cluster = Cluster::with(&with_hosts("192.0.2.7 nas")).await;
    cluster.options.disabled = ["coredns", "metrics-server", "traefik"].map(str::to_owned).into();
    let (all, codes) = cluster.convert().await;
    for kept in [
        "Pod kube-system/dns",
        "APIService v1beta1.metrics.k8s.io",
        "HelmChart kube-system/traefik",
        "IngressClass traefik",
    ] {
        assert!(all.contains_key(kept), "{kept}");
    }
    assert_eq!(all["Deployment kube-system/coredns"]["metadata"]["uid"], "Deployment-coredns");
    assert_eq!(all["Service kube-system/traefik"]["spec"]["type"], "LoadBalancer");
    assert!(!codes.contains(&"corefile") && !codes.contains(&"node-hosts"), "{codes:?}");
}

#[tokio::test]
async fn keeping_traefik_lifts_the_block_of_a_route() {
    let mut cluster = Cluster::with("[]").await;
    for definition in coracle_apiserver::definitions::bundled::traefik().iter() {
        cluster.api.server.registry().add_bundled(definition);
    }
    cluster
        .store("- {apiVersion: traefik.io/v1alpha1, kind: IngressRouteUDP, metadata: {name: a, namespace: default}}")
        .await;
    for expected in [&["route", "traefik-needed"][..], &[]] {
        let report = cluster.check().await;
        let blocking = report.items().iter().filter(|it| it.verdict == Verdict::Blocks && it.code != "invalid-object");
        assert_eq!(Vec::from_iter(blocking.map(|item| item.code)), expected, "{report}");
        cluster.options.disabled.insert("traefik".to_owned());
    }
}

#[tokio::test]
async fn ports_that_would_open_on_more_nodes_are_reported() {
    let balancer = "svccontroller.k3s.cattle.io/enablelb: 'true'";
    let both = format!("{balancer}, node-restriction.kubernetes.io/ingress: 'true'");
    for (labels, is_reported) in [("", false), (balancer, true), (both.as_str(), false)] {
        let yaml = format!("{K3S}- {{apiVersion: v1, kind: Node, metadata: {{name: two, labels: {{{labels}}}}}}}");
        assert_eq!(Cluster::with(&yaml).await.convert().await.1.contains(&"ingress-nodes"), is_reported, "{labels}");
    }
}

/// They belong to the release `traefik-crd` up to k3s 1.36, and to a chart of their own since.
#[tokio::test(flavor = "multi_thread")]
async fn the_definitions_of_the_gateway_api_pass_the_check_and_move() {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/gateway-conformance/definitions");
    let output = coracle_common::child::command(script).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let chart = "- {apiVersion: helm.cattle.io/v1, kind: HelmChart, metadata: {name: gateway-api-crd, namespace: kube-system}, \
        spec: {chart: 'https://k3s/static/charts/gateway-api-crd-1.tgz', takeOwnership: true, forceConflicts: true, failurePolicy: retry}}";
    let cluster = Cluster::with(&format!("{K3S}{chart}")).await;
    let mut subjects = vec!["HelmChart kube-system/gateway-api-crd".to_owned()];
    // The published definitions come with a policy about their own upgrades.
    let policy = "{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: gateway}, \
        spec: {validations: [{expression: 'true'}], matchConstraints: {resourceRules: [{operations: [UPDATE], \
        apiGroups: [apiextensions.k8s.io], apiVersions: [v1], resources: [customresourcedefinitions]}]}}}";
    let manifest = format!("{}---\n{policy}\n", str::from_utf8(&output.stdout).unwrap());
    let documents = coracle_schema::yaml::documents(&manifest).unwrap();
    for mut object in documents.iter().map(|document| document.to_value()).filter(Value::is_object) {
        object["metadata"]["annotations"]["meta.helm.sh/release-name"] = "traefik-crd".into();
        object["metadata"]["annotations"]["meta.helm.sh/release-namespace"] = "kube-system".into();
        subjects.push(describe(&object));
        if object["kind"] == "CustomResourceDefinition" {
            let (code, body) =
                cluster.api.post("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", object).await;
            assert_eq!(code, 201, "{body}");
        } else {
            cluster.store(&json!([object]).to_string()).await;
        }
    }
    assert!(subjects.iter().any(|subject| subject.contains("httproutes")));
    let (report, (all, _)) = (cluster.check().await, cluster.convert().await);
    assert_eq!(subjects.iter().find(|subject| !all.contains_key(*subject)), None);
    assert_eq!(report.items().iter().find(|it| subjects.contains(&it.subject) && it.code != "helm-unconfirmed"), None);
}
