use std::time::Duration;

use coracle_server::Settings;

use super::*;

/// A folder with a configuration file and a data folder.
struct Machine(tempfile::TempDir);

impl Machine {
    fn with(config: &str) -> Machine {
        let machine = Machine(tempfile::tempdir().unwrap());
        machine.write("config.yaml", config);
        machine
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.0.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    fn load(&self, role: Role, flags: &[&str], variables: &[(&str, &str)]) -> Result<(Configuration, Checked), String> {
        let dir = self.0.path().display().to_string();
        let mut arguments = vec![format!("--config={dir}/config.yaml"), format!("--data-dir={dir}/data")];
        arguments.extend(flags.iter().map(ToString::to_string));
        let environment =
            |name: &str| variables.iter().find(|(known, _)| *known == name).map(|(_, text)| text.to_string());
        let load = || {
            let mut configuration = Configuration::load(role, &arguments, &environment)?;
            configuration.check().map(|checked| (configuration, checked))
        };
        load().map_err(|error| error.to_string().replace(&format!("{dir}/"), ""))
    }

    fn server(&self, flags: &[&str], variables: &[(&str, &str)]) -> Result<Settings, String> {
        match self.load(Role::Server, flags, variables)?.1 {
            Checked::Server(settings) => Ok(*settings),
            Checked::Agent(_) => panic!("an agent"),
        }
    }

    fn findings(&self, role: Role) -> Result<Vec<String>, String> {
        let findings = Findings::default();
        self.load(role, &[], &[])?.0.report(&findings);
        Ok(findings.list().into_iter().map(|finding| finding.what).collect())
    }
}

fn server(config: &str) -> Result<Settings, String> {
    Machine::with(config).server(&[], &[])
}

#[test]
fn flags_win_over_the_environment_that_over_drop_ins_and_those_over_the_file() {
    let machine =
        Machine::with("node-name: file\nnode-label: [a=1, b=2]\nhttps-listen-port: 7443\ndisable-agent: true\n");
    machine.write("config.yaml.d/10.YML", "node-name: dropin\n");
    machine.write("config.yaml.d/20.yaml.bak", "node-name: backup\n");
    let settings = machine.server(&[], &[("CORACLE_NODE_NAME", ""), ("CORACLE_MAX_PODS", "")]).unwrap();
    assert_eq!(
        (&*settings.node.name, settings.node.labels.len(), settings.port, settings.agent),
        ("dropin", 2, 7443, false)
    );
    let variables = [("CORACLE_NODE_NAME", "variable"), ("CORACLE_DISABLE_AGENT", "Off")];
    let settings = machine.server(&[], &variables).unwrap();
    assert_eq!((&*settings.node.name, settings.agent), ("variable", true));
    let settings = machine.server(&["--node-name", "flag", "--node-label", "c=3"], &variables).unwrap();
    assert_eq!((&*settings.node.name, settings.node.labels), ("flag", vec![("c".to_owned(), "3".to_owned())]));
}

#[test]
fn booleans_have_all_spellings_in_every_source_and_no_others() {
    for (text, on) in
        [("no", false), ("off", false), ("0", false), ("False", false), ("YES", true), ("1", true), ("t", true)]
    {
        let (empty, flag) = (Machine::with(""), format!("--disable-network-policy={text}"));
        for settings in [
            server(&format!("disable-network-policy: {text}")),
            server(&format!("disable-network-policy: \"{text}\"")),
            empty.server(&[&flag], &[]),
            empty.server(&[], &[("CORACLE_DISABLE_NETWORK_POLICY", text)]),
        ] {
            assert_eq!(settings.unwrap().node.network_policy, !on, "{text}");
        }
    }
    let text = server("\ndisable-network-policy: maybe").unwrap_err();
    assert!(text.contains("config.yaml: line 2: disable-network-policy \"maybe\": expected true or false"), "{text}");
    let machine = Machine::with("disable-network-policy: true\ndisable: [servicelb]\ncluster-reset: false");
    let settings = machine.server(&["--disable-network-policy=false", "--disable-kube-proxy"], &[]).unwrap();
    assert!(
        settings.node.network_policy && !settings.node.service_proxy && !settings.service_lb && !settings.cluster_reset
    );
}

#[test]
fn modes_and_tokens_are_read_as_they_are_spelled() {
    for (text, mode) in [("644", 0o644), ("0644", 0o644), ("\"0644\"", 0o644), ("0o640", 0o640), ("'0o600'", 0o600)] {
        assert_eq!(server(&format!("write-kubeconfig-mode: {text}")).unwrap().kubeconfig_mode, mode, "{text}");
    }
    for token in ["0123", "1e5", "0x1F", "1_000", "12345678901234567890123", "no", "1.10"] {
        assert_eq!(server(&format!("token: {token}")).unwrap().token.as_deref(), Some(token));
    }
    assert_eq!(server("max-pods: 1_000").unwrap().node.max_pods, 1000);
}

#[test]
fn lists_have_all_forms() {
    let machine = Machine::with(
        "tls-san: a.test, b.test,\ncluster-cidr:\n- 10.52.0.0/16\n- fd52::/56\nservice-cidr: 10.53.0.0/16, fd53::/112\n\
         disable:\n#- servicelb\nnode-label: [a=1]\nnode-taint: ''\nnode-ip:\nservice-node-port-range: 0-32767\nt: secret\n---\n",
    );
    machine.write("config.yaml.d/1.yaml", "tls-san+: c.test\nnode-label: []\n");
    machine.write("config.yaml.d/2.yml", "tls-san+: [d.test]\nnode-label+: [b=2]\n");
    let settings = machine.server(&[], &[]).unwrap();
    assert_eq!(settings.tls_san, ["a.test", "b.test", "c.test", "d.test"]);
    assert_eq!((settings.cluster_cidr.len(), settings.service_cidr.len(), settings.node_ports), (2, 2, 1..=32767));
    assert_eq!((settings.node.labels, settings.token.as_deref()), (vec![("b".into(), "2".into())], Some("secret")));
    let ranges =
        |second: &str| machine.server(&["--cluster-cidr=10.1.0.0/16", second], &[]).map(|all| all.cluster_cidr);
    assert_eq!(ranges("--cluster-cidr=fd01::/56").unwrap().len(), 2);
    assert_eq!(ranges("--cluster-cidr=10.2.0.0/16,fd02::/56").unwrap()[0].to_string(), "10.2.0.0/16");
}

#[test]
fn the_command_line_has_the_forms_of_k3s() {
    let machine = Machine::with("");
    let flags = ["-token", "a", "-v", "2", "-o/k", "-i=192.0.2.1", "--kubelet-arg", "--max-pods=7", "-vv", "--debug"];
    let (configuration, _) = machine.load(Role::Server, &flags, &[]).unwrap();
    assert_eq!(configuration.node_args().unwrap().verbose, 2);
    let settings = machine.server(&flags, &[]).unwrap();
    assert_eq!((settings.token.as_deref(), settings.kubeconfig.to_str()), (Some("a"), Some("/k")));
    assert_eq!((settings.node.ips.len(), settings.node.max_pods), (1, 7));
    for flags in [&["--token", "--selinux"][..], &["--nonsense"], &["--snapshotter"], &["stray"]] {
        let text = machine.server(flags, &[]).unwrap_err();
        assert!(text.contains(flags[0]), "{text}");
    }
}

#[test]
fn faults_name_file_line_key_and_what_would_do() {
    let text = server(
        "node-nmae: x\nnode-name: [a, b]\nnode-label: {a: b}\nmax-pods: many\nnode-ip: [192.0.2.1,\n  eth0]\n\
         kube-apiserver-arg: [event-ttl=5]\naudit-log-mode: fast",
    );
    let text = text.unwrap_err();
    for part in [
        "config.yaml: line 1: node-nmae: unknown key; the nearest is \"node-name\"",
        "line 2: node-name: expected one value",
        "line 3: node-label: expected a value or a list of values",
        "line 4: max-pods \"many\": expected a whole number",
        "line 6: node-ip \"eth0\": expected an IP address",
        "line 7: kube-apiserver-arg event-ttl \"5\": expected a duration",
        "line 8: audit-log-mode \"fast\": expected one of",
    ] {
        assert!(text.contains(part), "{part} is missing in: {text}");
    }
    let machine = Machine::with("tls-san:\n- '-'\n- a.test\n");
    let text = machine.server(&["--node-taint=x"], &[("CORACLE_CLUSTER_DOMAIN", "X")]).unwrap_err();
    for part in ["config.yaml: line 2: tls-san \"-\": expected", "CORACLE_CLUSTER_DOMAIN \"X\"", "--node-taint \"x\""] {
        assert!(text.contains(part), "{part} is missing in: {text}");
    }
    let text = machine.server(&["--config=/nonexistent/config.yaml"], &[]).unwrap_err();
    assert!(text.contains("read configuration /nonexistent/config.yaml"), "{text}");
}

#[test]
fn a_configuration_of_k3s_works_and_what_has_no_effect_is_known() {
    let machine = Machine::with(
        "cluster-init: true\nrootless: false\nsnapshotter: overlayfs\ndisable: [traefik, servicelb]\nembedded-registry: true\n\
         kubelet-arg: [max-pods=250, sync-frequency=1m]\netcd-snapshot-retention: 7\netcd-snapshot-name: nightly\n\
         kube-apiserver-arg: [service-account-issuer=https://id.test, event-ttl=2h]\n\
         kube-controller-arg: node-monitor-grace-period=20s\nkube-controller-manager-arg: terminated-pod-gc-threshold=10\n\
         kube-scheduler-arg: [bind-address=0.0.0.0, secure-port=1]\n",
    );
    let (configuration, _) = machine.load(Role::Server, &[], &[]).unwrap();
    let notes: Vec<_> = configuration.notes.iter().map(|(name, note)| format!("{name}: {:?}", note.class)).collect();
    let expected = [
        "cluster-init: Moot",
        "embedded-registry: Unsupported",
        "kube-scheduler-arg secure-port: Unsupported",
        "kubelet-arg sync-frequency: Moot",
        "snapshotter: Moot",
    ];
    assert_eq!(notes, expected);
    assert_eq!(machine.findings(Role::Server).unwrap().len(), 2);
    let settings = machine.server(&[], &[]).unwrap();
    assert_eq!((settings.node.max_pods, settings.snapshots.retention, &*settings.snapshots.name), (250, 7, "nightly"));
    assert!(settings.node.metrics.scheduler.is_some());
    assert_eq!((settings.node_monitor.grace, settings.terminated_pods_kept), (Duration::from_secs(20), 10));
    assert_eq!((settings.event_ttl.as_secs(), &*settings.access.tokens.issuers[0]), (7200, "https://id.test"));
}

#[test]
fn a_misleading_setting_stops_a_first_start_and_is_a_finding_on_a_member() {
    let machine =
        Machine::with("datastore-endpoint: postgres://user:hunter2@db\nwrite-kubeconfig-group: no-such-group\n");
    let text = machine.findings(Role::Server).unwrap_err();
    assert!(text.contains("line 1: datastore-endpoint: not supported") && !text.contains("hunter2"), "{text}");
    machine.write("data/server/db/wal/1", "");
    machine.write("config.yaml.d/1.yaml", "kubelet-arg: config=/nonexistent\nwith-node-id: true\nnode-name: n1");
    let findings = machine.findings(Role::Server).unwrap().join("\n");
    for part in
        ["datastore-endpoint is not supported", "line 2: write-kubeconfig-group \"no-such-group\"", "/nonexistent"]
    {
        assert!(findings.contains(part) && !findings.contains("hunter2"), "{part} is missing in: {findings}");
    }
    assert_eq!(machine.server(&[], &[]).unwrap().node.name, "n1");
    assert!(machine.server(&["--kube-apiserver-arg=anonymous-auth=flase"], &[]).is_err());
}

#[test]
fn the_s3_keys_of_k3s_are_settings_in_every_source() {
    use coracle_backup::offsite::options::Key;
    let machine = Machine::with("etcd-s3: true\netcd-s3-bucket: file\netcd-s3-folder: 007\netcd-s3-access-key: a\n");
    let variables = [("CORACLE_ETCD_S3_BUCKET", "variable"), ("CORACLE_SNAPSHOT_S3_SECRET_KEY", "hunter2")];
    let settings = machine.server(&["--etcd-s3-insecure", "--etcd-s3-timeout", "1m"], &variables).unwrap();
    let s3 = &settings.snapshots.s3;
    let values =
        [Key::Bucket, Key::Folder, Key::SecretKey, Key::Insecure, Key::Timeout].map(|key| s3.get(key).unwrap());
    assert_eq!((s3.is_enabled(), values), (true, ["variable", "007", "hunter2", "true", "1m"]));
    assert!(!format!("{settings:?}").contains("hunter2"));
    assert!(!machine.server(&["--etcd-s3=false"], &[]).unwrap().snapshots.s3.is_enabled());
    assert!(machine.load(Role::Agent, &["--etcd-s3", "--etcd-s3-bucket", "b"], &[]).is_ok());
}

#[test]
fn flagz_gets_values_and_defaults_but_no_secret() {
    let machine = Machine::with("etcd-s3-secret-key: hunter2\nnode-name: n1\n");
    let flags = machine.load(Role::Server, &[], &[]).unwrap().0.shown_flags();
    assert_eq!(
        [&flags["node-name"], &flags["snapshot-s3-secret-key"], &flags["https-listen-port"]],
        ["n1", "<hidden>", "6443"]
    );
}

#[test]
fn invalid_s3_settings_stop_only_a_first_start_that_uses_them() {
    let invalid = "etcd-s3-skip-ssl-verify: true\netcd-s3-timeout: soon\netcd-s3-proxy: ftp://u:hunter2@p\n";
    let machine = Machine::with(invalid);
    let (configuration, _) = machine.load(Role::Server, &[], &[]).unwrap();
    assert_eq!(configuration.notes.values().filter(|note| note.class == Class::Moot).count(), 3);
    let text = machine.server(&["--etcd-s3"], &[]).unwrap_err();
    for part in ["line 1: etcd-s3-skip-ssl-verify: not supported", "endpoint-ca", "line 2: etcd-s3-timeout \"soon\""] {
        assert!(text.contains(part) && !text.contains("hunter2"), "{part} is missing in: {text}");
    }
    machine.write("data/server/db/wal/1", "");
    machine.write("config.yaml.d/1.yaml", "etcd-s3: true\netcd-s3-insecure: maybe\netcd-s3-bucket: [a, b]\n");
    assert!(machine.server(&[], &[]).unwrap().snapshots.s3.check().is_err());
}

#[test]
fn an_agent_ignores_the_keys_of_servers() {
    let machine = Machine::with(
        "tls-san: [a]\ncluster-cidr: nonsense\ndatastore-endpoint: x\netcd-s3: true\netcd-snapshot-dir: /x\nno-flannel: true\n\
         kube-apiserver-arg: [a=b]\nkube-controller-manager-arg: [a=b]\netcd-disable-snapshots: true\nmax-pods: 9\n",
    );
    let (configuration, checked) = machine.load(Role::Agent, &[], &[]).unwrap();
    assert!(matches!(checked, Checked::Agent(settings) if settings.node.max_pods == 9));
    assert_eq!(configuration.notes.values().filter(|note| note.class == Class::Moot).count(), 9);
    assert!(machine.load(Role::Agent, &["--docker"], &[]).is_err());
}

#[test]
fn an_agent_refuses_a_label_that_no_node_may_set() {
    let machine = Machine::with("node-label: [node-role.kubernetes.io/worker=true, disk=ssd]");
    let text = machine.findings(Role::Agent).unwrap_err();
    assert!(
        text.contains("node-label \"node-role.kubernetes.io/worker=true\"") && text.contains("kubectl label"),
        "{text}"
    );
    machine.write("data/agent/client.pem", "");
    assert_eq!(machine.findings(Role::Agent).unwrap().len(), 1);
    let (_, checked) = machine.load(Role::Agent, &[], &[]).unwrap();
    assert!(
        matches!(checked, Checked::Agent(settings) if settings.node.labels == [("disk".to_owned(), "ssd".to_owned())])
    );
}

#[test]
fn the_kubelets_configuration_files_yield_to_its_flags() {
    let machine = Machine::with("");
    let head = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
    let fields = "maxPods: 5\nimageGCHighThresholdPercent: 95\nevictionHard: {memory.available: 1Mi}\ncpuCFSQuota: true\n\
                  registerWithTaints: [{key: a, effect: NoSchedule}]\ncpuManagerPolicy: static\nimageMinimumGCAge: 1h\n";
    let flag = format!("--kubelet-arg=config={}", machine.write("kubelet.yaml", &format!("{head}{fields}")));
    machine.write("data/agent/etc/kubelet.conf.d/10.conf", &format!("{head}maxPods: 6\n"));
    let node = machine.server(&[&flag], &[]).unwrap().node;
    assert_eq!((node.max_pods, node.images.collection.high, node.taints.len()), (6, 95, 1));
    assert_eq!(
        (node.eviction, node.images.collection.minimum_age.as_secs()),
        ("memory.available<1Mi".parse().unwrap(), 3600)
    );
    let (configuration, checked) = machine.load(Role::Agent, &["--kubelet-arg=max-pods=7", &flag], &[]).unwrap();
    assert!(matches!(checked, Checked::Agent(settings) if settings.node.max_pods == 7));
    let notes: Vec<_> = configuration.notes.iter().map(|(name, note)| (name.as_str(), note.class)).collect();
    assert_eq!(notes, [("cpuCFSQuota", Class::Moot), ("cpuManagerPolicy", Class::Unsupported)]);
}

#[test]
fn swap_and_single_process_kills_are_set_as_for_the_kubelet() {
    use coracle_kubelet::node::reserves::SwapBehavior::{LimitedSwap, NoSwap};
    let settings = |fields: &str, flags: &[&str]| {
        let machine = Machine::with("");
        machine.write("data/agent/etc/kubelet.conf.d/1.conf", &format!("kind: KubeletConfiguration\n{fields}"));
        let reserves = machine.server(flags, &[]).map(|settings| settings.node.reserves);
        reserves.map(|reserves| (reserves.swap_behavior, reserves.single_process_oom_kill))
    };
    assert_eq!(settings("memorySwap: {}", &[]).unwrap(), (NoSwap, None));
    let fields = "memorySwap: {swapBehavior: LimitedSwap}\nsingleProcessOOMKill: true";
    assert_eq!(settings(fields, &[]).unwrap(), (LimitedSwap, Some(true)));
    let flags = ["--memory-swap=NoSwap", "--kubelet-arg=single-process-oom-kill=false"];
    assert_eq!(settings(fields, &flags).unwrap(), (NoSwap, Some(false)));
    let refusal = settings("memorySwap: {swapBehavior: UnlimitedSwap}", &[]).unwrap_err();
    assert!(refusal.contains("expected NoSwap or LimitedSwap"), "{refusal}");
}

/// A machine with one drop-in of the kubelet for each text.
fn with_drop_ins(texts: &[&str]) -> Machine {
    let machine = Machine::with("");
    for (index, fields) in texts.iter().enumerate() {
        let name = format!("data/agent/etc/kubelet.conf.d/{index}.conf");
        machine.write(&name, &format!("kind: KubeletConfiguration\n{fields}"));
    }
    machine
}

#[test]
fn a_drop_in_of_the_kubelet_is_a_merge_patch() {
    use coracle_kubelet::node::reserves::SwapBehavior::{LimitedSwap, NoSwap};
    let first = "memorySwap: {swapBehavior: LimitedSwap}\ncrashLoopBackOff: {maxContainerRestartPeriod: 20s}\nmaxPods: 5\n\
                 evictionHard: {memory.available: 1Mi, pid.available: 5%}";
    let after = |second: &str| with_drop_ins(&[first, second]).server(&[], &[]).unwrap().node;
    for (second, expected) in [
        ("memorySwap: {}\ncrashLoopBackOff: {}", (LimitedSwap, 20, 5)),
        ("memorySwap: null\ncrashLoopBackOff: null\nmaxPods: null", (NoSwap, 300, 110)),
        ("memorySwap: {swapBehavior: null}\ncrashLoopBackOff: {maxContainerRestartPeriod: null}", (NoSwap, 300, 5)),
        ("memorySwap: {swapBehavior: ''}", (NoSwap, 20, 5)),
    ] {
        let node = after(second);
        let found = (node.reserves.swap_behavior, node.max_restart_delay.as_secs(), node.max_pods);
        assert_eq!(found, expected, "{second}");
    }
    for (second, expected) in [
        ("evictionHard: {}", "memory.available<1Mi,pid.available<5%"),
        ("evictionHard: {nodefs.available: 1Gi, pid.available: null}", "memory.available<1Mi,nodefs.available<1Gi"),
    ] {
        assert_eq!(after(second).eviction, expected.parse().unwrap(), "{second}");
    }
    let flag = "--kubelet-arg=memory-swap=swapBehavior=NoSwap";
    assert_eq!(with_drop_ins(&[first]).server(&[flag], &[]).unwrap().node.reserves.swap_behavior, NoSwap);
}

#[test]
fn a_zero_in_the_kubelets_configuration_selects_the_default_where_it_does_upstream() {
    let zeros = "imageMinimumGCAge: 0s\nmaxPods: 0\nimageGCLowThresholdPercent: 0\nnodeLeaseDurationSeconds: 0\n\
                 cpuManagerPolicy: ''\naddress: ''\ncontainerLogMaxSize: ''\ncontainerRuntimeEndpoint: ''\npodLogsDir: ''";
    let machine = with_drop_ins(&["imageMinimumGCAge: 1h\nmaxPods: 5", zeros]);
    let node = machine.server(&[], &[]).unwrap().node;
    assert_eq!(node.images.collection.minimum_age, Duration::from_secs(120));
    assert_eq!(node.max_pods, 110);
    assert_eq!(node.images.collection.low, 0);
    assert_eq!(machine.findings(Role::Server).unwrap(), [""; 0]);
    for flag in ["--minimum-image-ttl-duration=0s", "--kubelet-arg=minimum-image-ttl-duration=0s"] {
        assert_eq!(machine.server(&[flag], &[]).unwrap().node.images.collection.minimum_age, Duration::ZERO);
    }
}

#[test]
fn the_age_of_images_and_the_restart_delay_are_set_as_for_the_kubelet() {
    let seconds = |fields: &str, flags: &[&str]| {
        let machine = Machine::with("");
        machine.write("data/agent/etc/kubelet.conf.d/1.conf", &format!("kind: KubeletConfiguration\n{fields}"));
        let node = machine.server(flags, &[])?.node;
        assert_eq!(machine.findings(Role::Server).unwrap(), [""; 0]);
        Ok::<_, String>((node.images.collection.maximum_age.map(|age| age.as_secs()), node.max_restart_delay.as_secs()))
    };
    assert_eq!(seconds("crashLoopBackOff: {}\nimageMaximumGCAge: 0s", &[]).unwrap(), (None, 300));
    let fields = "imageMaximumGCAge: 1h\ncrashLoopBackOff: {maxContainerRestartPeriod: 1s}\n\
                  featureGates: {ImageMaximumGCAge: true, KubeletCrashLoopBackOffMax: true, SystemdWatchdog: true}";
    assert_eq!(seconds(fields, &[]).unwrap(), (Some(3600), 1));
    let flags = ["--kubelet-arg=image-maximum-gc-age=3m", "--max-container-restart-period=30s"];
    assert_eq!(seconds(fields, &flags).unwrap(), (Some(180), 30));
    for (fields, expected) in [
        ("crashLoopBackOff: {maxContainerRestartPeriod: 301s}", "from 1s to 5m"),
        ("crashLoopBackOff: {maxContainerRestartPeriod: 999ms}", "from 1s to 5m"),
        ("imageMaximumGCAge: 2m", "more than the 2m0s"),
        ("imageMaximumGCAge: -1h", "expected a duration"),
    ] {
        let refusal = seconds(fields, &[]).unwrap_err();
        assert!(refusal.contains(expected), "{fields}: {refusal}");
    }
}

#[test]
fn a_member_starts_with_an_image_age_that_an_earlier_release_ignored() {
    let machine = Machine::with("kubelet-arg: [image-maximum-gc-age=1m, max-container-restart-period=1h]");
    machine.write("data/server/db/wal/1", "");
    assert_eq!(machine.findings(Role::Server).unwrap().len(), 2);
    assert_eq!(machine.server(&[], &[]).unwrap().node.images.collection.maximum_age, None);
}

#[test]
fn a_member_starts_without_bad_fields_of_the_kubelets_configuration() {
    let machine = Machine::with("supervisor-port: 6443\ndatastore-endpoint: sqlite:///db\n");
    assert_eq!(machine.findings(Role::Server).unwrap(), [""; 0]);
    machine.write(
        "data/agent/etc/kubelet.conf.d/1.conf",
        "kind: KubeletConfiguration\nmaxPods: x\nevictionHard: {a: 1}\n",
    );
    machine.write("config.yaml", "kube-proxy-arg: [proxy-mode: ipvs]");
    assert!(machine.findings(Role::Server).unwrap_err().contains("1.conf: line 2: maxPods \"x\""));
    machine.write("data/server/db/wal/1", "");
    assert_eq!(machine.findings(Role::Server).unwrap().len(), 3);
}

#[test]
fn dispensable_settings_are_flags() {
    let cli = Start::command();
    let missing = DISPENSABLE.iter().filter(|name| find_flag(subcommand(&cli, Role::Server).unwrap(), name).is_none());
    assert_eq!(missing.count(), 0);
}

#[test]
fn forms_of_public_configurations_work_or_are_refused_before_the_start() {
    let machine = Machine::with("disable: [flannel, ccm]\ntls-san: [k3s_server]\n");
    let settings =
        machine.server(&["--cluster-init", "true", "--disable-agent", "false", "--node-name", "n"], &[]).unwrap();
    assert!(settings.agent && settings.node.name == "n");
    assert!(server("kubelet-arg: [node-ip=0.0.0.0]").unwrap().node.ips.is_empty());
    assert!(server("write-kubeconfig-mode: 420").err().unwrap().contains("write the mode in octal"));
    assert!(server("token: two words").err().unwrap().contains("a secret must not contain whitespace"));
}

#[test]
fn an_unknown_name_is_a_finding_unless_it_is_a_misspelling() {
    let machine =
        Machine::with("disable-servicelb: true\netcd: {a: b}\ncluster_init: true\ndisable: [klipper, servicelb]");
    machine.write("data/server/manifests/traefik.yaml.skip", "");
    assert_eq!(machine.findings(Role::Server).unwrap().len(), 5);
    assert!(!machine.server(&[], &[]).unwrap().service_lb);
    for key in ["tls-sans", "secret-encryption", "encrypt-secrets", "Bind_Address", "tokn", "kube-apiserver-args"] {
        assert!(server(&format!("{key}: x")).unwrap_err().contains("unknown key"), "{key}");
    }
    machine.write("data/server/manifests/app.yaml", "");
    assert_eq!(machine.server(&["--disable=app,traefik"], &[]).unwrap().disabled_manifests, ["app"]);
    for flag in ["--disable=treafik", "--disable=traefik servicelb"] {
        assert!(machine.server(&[flag], &[]).unwrap_err().contains("no such component"), "{flag}");
    }
}

const TEMPLATE: &str = r#"{{ template "base" . }}
[plugins."io.containerd.grpc.v1.cri"]
  device_ownership_from_security_context = true
  cni = { bin_dir = "/nix/store/cni", conf_dir = "/etc/net.d" }
[plugins."io.containerd.grpc.v1.cri".containerd]
  default_runtime_name = "nvidia"
  runtimes.nvidia.runtime_type = "io.containerd.runc.v2"
  runtimes.nvidia.options = { BinaryName = "/opt/nvidia", SystemdCgroup = {{ .SystemdCgroup }} }
  runtimes.sandboxed.runtime_type = "io.containerd.runsc.v1"
  runtimes.kata.runtime_type = "io.containerd.kata.v2"
"#;

#[test]
fn containerds_template_configures_the_runtime_and_yields_to_flags() {
    let machine = Machine::with("");
    machine.write("data/agent/etc/containerd/config.toml.tmpl", TEMPLATE);
    let handlers = |flags: &[&str]| {
        let found = machine.server(flags, &[]).unwrap().node.runtime.handlers;
        format!("{} {:?}", found.default, found.programs)
    };
    assert_eq!(handlers(&[]), r#"nvidia {"nvidia": "/opt/nvidia", "sandboxed": "runsc"}"#);
    let flags = ["--default-runtime=crun", "--runtime-handler=nvidia=/n"];
    assert_eq!(handlers(&flags), r#"crun {"nvidia": "/n", "sandboxed": "runsc"}"#);
    assert_eq!(handlers(&["--container-runtime-endpoint=/socket"]), " {}");
    let node = machine.server(&[], &[]).unwrap().node;
    assert!(node.nonroot_devices && node.cni.conf_dirs == [PathBuf::from("/etc/net.d")]);
    assert_eq!(node.cni.bin_dirs[..2], ["/nix/store/cni", "/opt/cni/bin"].map(PathBuf::from));
    let findings = machine.findings(Role::Agent).unwrap();
    assert!(findings.len() == 1 && findings[0].contains("line 10: containerd.runtimes.kata"), "{findings:?}");

    machine.write("data/agent/etc/containerd/config-v3.toml.tmpl", "imports = ['more/*.toml']");
    let table = "[plugins.'io.containerd.cri.v1.runtime'.containerd]";
    machine
        .write("data/agent/etc/containerd/more/1.toml", &format!("{table}\nruntimes.runc.options.BinaryName = 'crun'"));
    assert_eq!(handlers(&[]), r#"runc {"runc": "crun"}"#);
    machine.write(
        "data/agent/etc/containerd/config-v3.toml.d/1.toml",
        &format!("{table}\ndefault_runtime_name = 'youki'"),
    );
    assert_eq!(handlers(&[]), r#"youki {"runc": "crun"}"#);
}

#[test]
fn a_machine_that_has_run_follows_the_conventions_of_k3s() {
    let machine = Machine::with("kubelet-arg: [max-pods=7]");
    machine.write("data/agent/etc/containerd/config.toml.tmpl", TEMPLATE);
    machine.write("data/server/admin.kubeconfig", "");
    let node = machine.server(&["--kubelet-arg=v=1"], &[]).unwrap().node;
    assert_eq!((node.runtime.handlers.default.as_str(), node.max_pods, node.local_api_port), ("nvidia", 7, None));
}

#[test]
fn a_prepared_ca_is_accepted_and_the_files_of_k3s_are_not_overwritten() {
    let machine = Machine::with("");
    machine.write("data/server/tls/server-ca.key", "");
    assert!(machine.server(&[], &[]).is_ok());
    machine.write("data/server/tls/client-admin.key", "");
    assert!(machine.server(&[], &[]).unwrap_err().contains("the data directory of k3s: not supported"));
}

#[test]
fn a_member_starts_with_bad_metrics_settings_that_earlier_releases_skipped() {
    let machine = Machine::with("etcd-expose-metrics: maybe\nkube-proxy-arg: ['metrics-bind-address=:10249']");
    machine.write("data/server/db/wal/1", "");
    assert_eq!(machine.findings(Role::Server).unwrap().len(), 2);
}

#[test]
fn files_and_variables_of_k3s_without_effect_are_reported() {
    let machine = Machine::with("");
    machine.write("data/agent/etc/containerd/certs.d/a.test/hosts.toml", "# File generated by k3s. DO NOT EDIT.");
    assert_eq!(machine.findings(Role::Server).unwrap(), [""; 0]);
    machine.write("data/agent/etc/containerd/certs.d/b.test/hosts.toml", "server = 'http://b.test'");
    machine.write(
        "data/agent/etc/kubelet.conf.d/1.conf",
        "kind: KubeletConfiguration\nmergeDefaultEvictionSettings: true",
    );
    let notes = machine.load(Role::Server, &[], &[("K3S_URL", "https://a.test")]).unwrap().0.notes;
    assert_eq!(notes["server"].place, "K3S_URL");
    for key in ["server", "certs.d", "mergeDefaultEvictionSettings"] {
        assert_eq!(notes[key].class, Class::Unsupported);
    }
}

#[test]
fn etcds_metrics_url_opens_the_port_or_is_reported() {
    for (address, expected) in [("0.0.0.0:2381", (true, 0)), ("0.0.0.0:9000", (false, 1))] {
        let machine = Machine::with(&format!("etcd-arg: ['--listen-metrics-urls=http://{address}', a=b]"));
        let is_open = machine.server(&[], &[]).unwrap().node.metrics.has_store;
        assert_eq!((is_open, machine.findings(Role::Server).unwrap().len()), expected);
    }
}

#[test]
fn the_listing_has_each_value_with_its_source_and_no_secret() {
    let machine =
        Machine::with("node-label: [a=1]\netcd-s3-secret-key: s3cr3t\nkubelet-arg: max-pods=50\ndisable: ''\n");
    machine.write("config.yaml.d/1.yaml", "node-label+: [b=2]\n");
    let (flags, variables) = (["--cluster-secret=s3cr3t"], [("CORACLE_NODE_NAME", "n1")]);
    let values = machine.load(Role::Server, &flags, &variables).unwrap().0.values().join("\n");
    let expected = "\
config: config.yaml (flag)
data-dir: data (flag)
disable: \"\" (file config.yaml, line 4)
max-pods: 50 (file config.yaml, line 3, as kubelet-arg max-pods)
node-label: a=1 (file config.yaml, line 1)
node-label: b=2 (drop-in config.yaml.d/1.yaml, line 1)
node-name: n1 (environment variable CORACLE_NODE_NAME)
snapshot-s3-secret-key: <hidden> (file config.yaml, line 2, as etcd-s3-secret-key)
token: <hidden> (flag, as cluster-secret)";
    assert_eq!(values.replace(&format!("{}/", machine.0.path().display()), ""), expected);
}

#[test]
fn an_empty_schedule_disables_volume_backups() {
    let machine = Machine::with("");
    assert!(machine.server(&[], &[]).unwrap().volumes.schedule.is_some());
    for settings in [
        machine.server(&["--volume-backup-schedule-cron="], &[]),
        machine.server(&[], &[("CORACLE_VOLUME_BACKUP_SCHEDULE_CRON", "")]),
        server("volume-backup-schedule-cron: ''"),
    ] {
        assert_eq!(settings.unwrap().volumes.schedule, None);
    }
}

#[test]
fn a_certain_mistake_stops_a_first_start_and_is_a_finding_of_a_member() {
    for (config, expected) in [
        ("snapshot-dir: ~/snapshots", "line 1: snapshot-dir \"~/snapshots\": ~ and variables are not expanded"),
        ("write-kubeconfig: /home/$USER/config", "not expanded"),
        ("snapshot-dir: \u{201c}/srv\u{201d}", "quotation marks"),
        ("tls-san: a\ntls-san: b", "line 1: tls-san: the file sets this key again"),
        ("etcd-snapshot-dir: /a\nsnapshot-dir: /b", "sets this key again"),
        ("max-pods: 5\n---\naudit: true", "line 3: found a second document"),
        ("node-name: !secret name", "line 1: node-name: YAML drops a word that begins with !"),
        ("tls-san:\n- #a.test", "line 2: tls-san: it has no value"),
        ("token-file: DIR/empty", "the file is empty"),
        ("agent-token-file: DIR/empty", "the file is empty"),
        ("token: K10abc", "line 1: token: the token is malformed"),
        ("server: https://127.0.0.1:1\ntoken: two words", "line 2: token: the token is malformed"),
        ("private-registry: DIR/registries.yaml", "registries.yml is not read"),
    ] {
        let machine = Machine::with("");
        machine.write("config.yaml", &config.replace("DIR", machine.0.path().to_str().unwrap()));
        machine.write("empty", "\u{feff} \r\n");
        machine.write("registries.yml", "mirrors: {}");
        let error = machine.findings(Role::Server).unwrap_err();
        assert!(error.contains(expected), "{error}");
        machine.write("data/server/db/wal/0", "");
        let findings = machine.findings(Role::Server).unwrap();
        assert!(matches!(&findings[..], [one] if one.contains(expected)), "{findings:?}");
    }
}

#[test]
fn a_possible_mistake_is_a_finding() {
    for (file, content, expected) in [
        ("config.yaml", "snapshot-dir: snapshots", "below the working directory"),
        ("config.yaml", "token: a-secret-of-my-own\ntoken-file: DIR/empty", "it is not used"),
        ("config.yaml", "volume-backup-schedule-cron: 0 3 * * *", "without volume-backup"),
        ("config.yaml", "volume-backup-keep-last: 3", "without volume-backup"),
        ("config.yaml.d/10-audit.conf", "audit: true", "10-audit.conf is not read"),
        ("config.d/audit.yaml", "audit: true", "config.d is not read"),
    ] {
        let machine = Machine::with("");
        machine.write(file, &content.replace("DIR", machine.0.path().to_str().unwrap()));
        machine.write("empty", "");
        machine.write("config.yaml.d/old.yaml.bak", "audit: true");
        let findings = machine.findings(Role::Server).unwrap();
        assert!(matches!(&findings[..], [one] if one.contains(expected)), "{content}: {findings:?}");
    }
}

#[test]
fn a_token_that_is_not_what_it_seems_is_a_finding_without_its_text() {
    let doubts = |token: &str| {
        let machine = Machine::with(&format!("token: {token}"));
        machine.write("data/server/db/wal/0", "");
        machine.load(Role::Server, &[], &[]).unwrap().0.doubts
    };
    for token in ["${SECRET}", "$SECRET", "$(SECRET)", "'{{SECRET}}'", "!SECRET", "&SECRET", "#SECRET"] {
        let found = doubts(token).concat();
        assert!(found.contains("line 1: token: "), "{token}: {found}");
        assert!(!found.contains("SECRET"), "{found}");
    }
    for token in ["'!secret'", "&anchor secret", "$ecret", "# none", "''"] {
        assert_eq!(doubts(token), [""; 0], "{token}");
    }
}

#[test]
fn a_misnamed_configuration_file_is_noticed() {
    for name in ["config.yml", "Config.yaml", "config.yaml.txt"] {
        let machine = Machine::with("");
        let config = machine.0.path().join("config.yaml");
        let certainties = || Vec::from_iter(doubts::of_file_name(&config).iter().map(|doubt| doubt.is_certain));
        let misnamed = machine.write(name, "audit: true");
        assert_eq!(certainties(), [false], "{name}");
        std::fs::remove_file(&config).unwrap();
        assert_eq!(certainties(), [true], "{name}");
        std::os::unix::fs::symlink(&misnamed, &config).unwrap();
        assert!(certainties().is_empty(), "{name}");
        std::fs::remove_file(&misnamed).unwrap();
        assert_eq!(certainties(), [true], "the link is broken");
    }
}

#[test]
fn a_misnamed_variable_is_noticed() {
    let cli = Start::command();
    let server = subcommand(&cli, Role::Server).unwrap();
    let doubt = |name: &str| doubts::of_variable(server, &format!("CORACLE_{name}")).map(|doubt| doubt.text);
    for (name, meant) in
        [("SERVER", "URL"), ("DATADIR", "DATA_DIR"), ("CONFIG", "CONFIG_FILE"), ("TLS_SANS", "TLS_SAN")]
    {
        assert!(doubt(name).unwrap().ends_with(meant), "{name}");
    }
    for name in ["URL", "LOG", "ETCD_SNAPSHOT_DIR", "SNAPSHOT_PASSPHRASE"] {
        assert_eq!(doubt(name), None);
    }
}

#[test]
fn a_file_of_another_program_is_no_certain_mistake() {
    for name in ["registries", "registries.conf", "registries.json"] {
        let machine = Machine::with("");
        machine.write(name, "");
        let found = doubts::of_file_name(&machine.0.path().join("registries.yaml"));
        assert!(matches!(&found[..], [one] if !one.is_certain), "{name}: {found:?}");
    }
}

#[test]
fn the_search_for_mistakes_leaves_a_token_in_its_pipe() {
    let (reader, mut writer) = std::io::pipe().unwrap();
    std::io::Write::write_all(&mut writer, b"secret").unwrap();
    drop(writer);
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&reader));
    let file = value::Value::new("token-file", path.as_str(), value::Origin::CommandLine);
    let flags = value::Layer::from([("token-file".to_owned(), vec![file])]);
    let cli = Start::command();
    doubts::find(subcommand(&cli, Role::Server).unwrap(), &flags, &[], &|_| None);
    assert_eq!(std::io::read_to_string(reader).unwrap(), "secret");
}
