use std::fs;

use coracle_migrate::report::Verdict;

use super::*;

const K3S_CONFIG: &str = "etc/rancher/k3s/config.yaml";

struct Migrated {
    root: tempfile::TempDir,
    k3s: Installation,
    plan: Plan,
    report: Report,
}

/// `ROOT` in a file stands for the root directory.
fn migrate(arguments: &str, files: &[(&str, &str)]) -> Migrated {
    let root = tempfile::tempdir().unwrap();
    let unit = format!("[Service]\nEnvironmentFile=-/env\nExecStart=/usr/local/bin/k3s {arguments}\n");
    for (name, content) in files.iter().chain(&[("etc/systemd/system/k3s.service", unit.as_str())]) {
        let content = content.replace("ROOT", root.path().to_str().unwrap());
        coracle_common::files::write(&root.path().join(name), content.as_bytes(), 0o755).unwrap();
    }
    let (k3s, mut report) = (find_below(root.path(), "Box").unwrap().unwrap(), Report::default());
    let plan = plan_below(root.path(), &k3s, &mut report).unwrap();
    assert!(!below(root.path(), DATA_DIR).exists());
    plan.write().and_then(|()| plan.write()).unwrap();
    Migrated { root, k3s, plan, report }
}

impl Migrated {
    /// What a start reads from the written file.
    fn flag(&self, name: &str) -> String {
        let path = |path| below(self.root.path(), path).display().to_string();
        let arguments = ["-c".to_owned(), path(CONFIG), "-d".to_owned(), path(DATA_DIR)];
        let mut started = Configuration::load(role_of(self.k3s.role), &arguments, &|_| None).unwrap();
        started.check().unwrap();
        assert!(started.notes.is_empty(), "{:?}", started.notes);
        Vec::from_iter(started.flags.get(name).into_iter().flatten().map(|value| value.text.as_str())).join(" ")
    }
}

#[test]
fn settings_have_the_precedence_and_the_defaults_of_k3s() {
    let config = "node-name: File\ntls-san: [a]\ndisable: traefik, kube-proxy\ndatastore-endpoint: postgres://u:hunter2@db\n\
                  cluster-domain: lan\nkube-apiserver-arg: [service-account-issuer-=https://id]\netcd-disable-snapshots: true";
    let kubelet = |field| format!("kind: KubeletConfiguration\n{field}");
    let it = migrate(
        "server --tls-san c -d ROOT/data --with-node-id stray --disable coredns",
        &[
            (K3S_CONFIG, config),
            ("etc/rancher/k3s/config.yaml.d/more.yaml", "tls-san+: b"),
            ("etc/rancher/node/id", "0a1b\n"),
            ("env", "K3S_NODE_NAME=env\nK3S_TOKEN=hunter2\nK3S_NODE_IP=::1\nK3S_KUBECONFIG_MODE=644\nno_proxy=lan"),
            ("data/server/tls/server-ca.key", ""),
            ("data/agent/etc/kubelet.conf.d/00-k3s-defaults.conf", &kubelet("staticPodPath: /x")),
            ("data/agent/etc/kubelet.conf.d/50.conf", &kubelet("maxPods: 200")),
            (
                "data/agent/etc/containerd/config.toml.tmpl",
                "[plugins.cri]\ndevice_ownership_from_security_context = true",
            ),
        ],
    );
    assert!(!it.report.is_blocked() && !it.report.to_string().contains("hunter2"), "{}", it.report);
    for (flag, expected) in [
        ("node-name", "file-0a1b"),
        ("tls-san", "a b c"),
        ("disable", "traefik"),
        ("node-ip", ""),
        ("token", ""),
        ("write-kubeconfig-mode", "644"),
        ("max-pods", "200"),
        ("nonroot-devices", "true"),
        ("seccomp-default", "false"),
        ("container-id-prefix", "containerd"),
        ("anonymous-auth", "false"),
        ("api-audiences", "https://kubernetes.default.svc.lan k3s"),
        ("service-account-issuer", "https://id https://kubernetes.default.svc.lan"),
        ("default-local-storage-path", it.root.path().join("data/storage").to_str().unwrap()),
    ] {
        assert_eq!(it.flag(flag), expected, "{flag}");
    }
    assert_eq!(Vec::from_iter(it.plan.environment().keys()), ["no_proxy"]);
    assert_eq!(it.plan.k3s_token(), Some("hunter2"));
}

#[test]
fn an_agent_keeps_a_seccomp_default_that_it_had() {
    let it = migrate("agent -s https://one:6443 --kubelet-arg seccomp-default", &[]);
    assert_eq!([it.flag("seccomp-default"), it.flag("server"), it.flag("node-name")], ["true", "", "box"]);
    assert_eq!(it.k3s.server.as_deref(), Some("https://one:6443"));
}

#[test]
fn nothing_depends_on_the_directories_of_k3s() {
    let admission = "apiVersion: apiserver.config.k8s.io/v1\nkind: AdmissionConfiguration\nplugins: [{name: PodSecurity, path: ../psa.yaml}]";
    let kept = [
        "server/manifests/a/web.yaml",
        "server/manifests/traefik-config.yaml",
        "server/static/charts/a.tgz",
        "agent/pod-manifests/vip.yaml",
    ];
    let dropped = [
        "server/manifests/traefik.yaml",
        "server/manifests/metrics-server/a.yaml",
        "server/manifests/off.yml",
        "server/manifests/coredns.yaml.skip",
    ];
    let names = Vec::from_iter(kept.iter().chain(&dropped).map(|name| format!("var/lib/rancher/k3s/{name}")));
    let mut files = vec![
        (
            "etc/rancher/k3s/registries.yaml",
            "configs: {'lab:5000': {tls: {ca_file: 'ROOT/etc/rancher/k3s/lab:5000.pem'}}}",
        ),
        ("etc/rancher/k3s/lab:5000.pem", "certificate"),
        ("var/lib/rancher/k3s/server/admission.yaml", admission),
        (
            "var/lib/rancher/k3s/psa.yaml",
            "apiVersion: pod-security.admission.config.k8s.io/v1\nkind: PodSecurityConfiguration",
        ),
        ("var/lib/rancher/credentialprovider/bin/ecr", ""),
    ];
    files.extend(names.iter().map(|name| (name.as_str(), "")));
    let arguments = "server --disable off --etcd-snapshot-dir ROOT/var/lib/rancher/k3s/server/db/snapshots \
                     --kube-apiserver-arg admission-control-config-file=ROOT/var/lib/rancher/k3s/server/admission.yaml";
    let it = migrate(arguments, &files);
    assert!(!it.report.is_blocked(), "{}", it.report);
    let (root, data_dir) = (it.root.path(), below(it.root.path(), DATA_DIR));
    fs::remove_dir_all(root.join("etc/rancher"))
        .and_then(|()| fs::remove_dir_all(root.join("var/lib/rancher")))
        .unwrap();
    assert_eq!(Path::new(&it.flag("snapshot-dir")), data_dir.join("server/snapshots"));
    assert_eq!([kept, dropped].map(|names| names.map(|name| data_dir.join(name).exists())), [[true; 4], [false; 4]]);
    assert!(data_dir.join("credentialprovider/bin/ecr").exists());
    let registries = fs::read_to_string(root.join("etc/coracle/registries.yaml")).unwrap();
    assert_eq!(fs::read_to_string(registries.split('\'').nth(3).unwrap()).unwrap(), "certificate");
}

#[test]
fn what_would_break_the_cluster_or_the_start_blocks() {
    for (file, content, expected) in [
        (K3S_CONFIG, "kube-apiserver-arg: service-account-signing-endpoint=/run/signer", "signing-endpoint"),
        (K3S_CONFIG, "require-supervisor-auth: true", "require-supervisor-auth"),
        (K3S_CONFIG, "docker: true", "docker"),
        (K3S_CONFIG, "flannel-external-ip: true", "flannel-external-ip"),
        (K3S_CONFIG, "kubelet-arg: max-pods=many", "many"),
        (K3S_CONFIG, "node-taint: a=b:Never", "line 1: node-taint"),
        ("var/lib/rancher/k3s/agent/pod-manifests/vip.yaml", "kind: Pod\nspec: 1\nspec: 2", "line 3: duplicate key"),
        ("etc/coracle/config.yaml", "audit: true", "overwrite"),
        ("etc/coracle/registries.yml", "mirrors: {}", "registries.yml is not read"),
    ] {
        let report = migrate("server", &[(file, content)]).report;
        let blocking = Vec::from_iter(report.items().iter().filter(|item| item.verdict == Verdict::Blocks));
        assert!(blocking.len() == 1 && format!("{blocking:?}").contains(expected), "{report}");
    }
}

#[test]
fn skipped_components_are_disabled_by_the_first_server_only() {
    let names = ["coredns", "local-storage", "traefik"];
    let paths = names.map(|name| format!("var/lib/rancher/k3s/server/manifests/{name}.yaml.skip"));
    let mut it = migrate("server --disable-network-policy", &paths.each_ref().map(|path| (path.as_str(), "")));
    assert_eq!(it.flag("disable"), "network-policy traefik coredns local-storage");
    assert_eq!(it.report.items().iter().filter(|item| item.code == "skipped-component").count(), 3);
    let Checked::Server(settings) = it.plan.check().unwrap() else { panic!("no server") };
    assert_eq!(Vec::from_iter(coracle_migrate::seed::Target::of(&settings).disabled), names);
    it.plan.follow_cluster();
    it.plan.write().unwrap();
    assert_eq!(it.flag("disable"), "network-policy");
}

#[test]
fn the_gateway_manifest_is_copied_unless_it_is_packaged() {
    let name = "server/manifests/gateway-api-crd.yaml";
    for (content, is_copied) in
        [("chart: https://k3s/static/charts/gateway-api-crd-1.tgz", false), ("kind: List", true)]
    {
        let it = migrate("server", &[(&format!("var/lib/rancher/k3s/{name}"), content)]);
        assert_eq!(below(it.root.path(), DATA_DIR).join(name).exists(), is_copied);
    }
}

#[test]
fn what_k3s_runs_with_is_named_but_does_not_block() {
    let config =
        "write_kubeconfig_mode: 644\ntls-san: [My_Server, 'https://a.test']\nkube-apiserver-arg: anonymous-auth=true";
    let it = migrate(
        "server --etcd-snapshot-restrictions all --node-external-ip 203.0.113.7",
        &[
            ("env", "AWS_REGION=x"),
            (K3S_CONFIG, config),
            ("etc/rancher/k3s/registries.yaml", "configs: {a.test: {tls: {ca_file: ROOT/gone.crt}}}"),
            ("etc/systemd/system/k3s.service.d/limit.conf", "[Service]\nMemoryMax=2G"),
        ],
    );
    for word in [
        "write_kubeconfig_mode",
        "https://a.test",
        "etcd-snapshot-restrictions",
        "gone.crt",
        "MemoryMax",
        "advertise-address",
        "AWS_REGION",
    ] {
        assert!(!it.report.is_blocked() && it.report.to_string().contains(word), "{word}: {}", it.report);
    }
    assert_eq!([it.flag("tls-san"), it.flag("anonymous-auth")], ["my_server", "true"]);
}

#[test]
fn drop_ins_merge_as_in_the_kubelet_of_k3s() {
    let first = "kind: KubeletConfiguration\nmaxPods: 100\nevictionHard: {memory.available: 200Mi}\nsystemReserved: {cpu: 100m}";
    let second = "kind: KubeletConfiguration\nmaxPods: 200\nsystemReserved: {memory: 64Mi}";
    let it = migrate(
        "server -d ROOT/data",
        &[
            ("data/agent/etc/kubelet.conf.d/10-cli-config.conf", first),
            ("data/agent/etc/kubelet.conf.d/20-cli-config-dir/a.conf", second),
        ],
    );
    assert_eq!(it.flag("max-pods"), "200");
    assert_eq!(it.flag("system-reserved"), "cpu=100m memory=64Mi");
    assert_eq!(it.flag("eviction-hard"), "imagefs.available<5%,memory.available<200Mi,nodefs.available<5%");
}

#[test]
fn the_image_of_helm_is_also_read_from_the_arguments_of_its_controller() {
    let it = migrate("server --helm-controller-arg default-job-image=lan/helm:1", &[]);
    assert_eq!(it.flag("helm-job-image"), "lan/helm:1");
}

#[test]
fn an_agent_disables_what_its_servers_have_disabled() {
    let mut it = migrate("agent -s https://one:6443", &[]);
    it.plan.follow_servers(&K3sNetwork { has_kube_proxy: false, has_network_policy: false, ..K3sNetwork::default() });
    it.plan.write().unwrap();
    assert_eq!(it.flag("disable"), "kube-proxy network-policy");
}

#[test]
fn a_folder_with_the_name_of_a_component_is_the_users() {
    let name = "server/manifests/traefik/config.yaml";
    let it = migrate("server", &[(&format!("var/lib/rancher/k3s/{name}"), "")]);
    assert!(below(it.root.path(), DATA_DIR).join(name).exists());
}

#[test]
fn masquerading_of_ipv6_is_a_difference_unless_k3s_had_it() {
    let ranges = "--cluster-cidr 10.42.0.0/16,fd00:42::/56 --service-cidr 10.43.0.0/16,fd00:43::/112";
    let differs =
        |flags: &str| migrate(&format!("server {flags}"), &[]).report.to_string().contains("node's IPv6 address");
    assert_eq!([differs(ranges), differs(&format!("{ranges} --flannel-ipv6-masq")), differs("")], [true, false, false]);
}
