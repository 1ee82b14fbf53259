use super::*;

const UNIT: &str = "etc/systemd/system/k3s.service";

/// A content that begins with `->` is the target of a link.
fn machine(files: &[(&str, &str)]) -> tempfile::TempDir {
    let root = tempfile::tempdir().unwrap();
    for (name, content) in files {
        let path = root.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        match content.strip_prefix("->") {
            Some(target) => std::os::unix::fs::symlink(target, path).unwrap(),
            None => std::fs::write(path, content).unwrap(),
        }
    }
    root
}

fn found(files: &[(&str, &str)]) -> Result<Option<Launch>, InstallationError> {
    find(machine(files).path(), "box.example")
}

#[test]
fn a_unit_has_quoted_arguments_on_continued_lines() {
    let unit = "[Service]\nEnvironment=A=unit \"B=x y\"\nEnvironmentFile=-/etc/default/%N\nEnvironmentFile=-/none\n\
                ExecStart=/opt/bin/k3s \\\n  server \\\n\t'--tls-san' \\\n# '--docker' \\\n\t'it'\\''s 5%%' \\\n\nUser=root\n";
    let variables = "A='a\\b'\nexport C=1\n D = x\\&y \"z\"\n";
    let files = [(UNIT, unit), ("etc/default/k3s", variables), ("opt/bin/k3s-killall.sh", ""), ("opt/bin/k3s", "")];
    let k3s = found(&files).unwrap().unwrap();
    assert_eq!((k3s.role, k3s.scripts.len(), k3s.service.environment_files.len()), (Role::Server, 1, 1));
    assert_eq!(k3s.arguments, ["--tls-san", "it's 5%"]);
    assert_eq!(Vec::from_iter(k3s.environment.values()), ["a\\b", "x y", "x&y \"z\""]);
}

#[test]
fn a_drop_in_replaces_the_command_of_a_service_with_any_name() {
    let drop_in = "[Service]\nEnvironment='MORE=-i 10.0.0.1' N=1\nExecStart=\n\
                   ExecStart=k3s -d /data agent $MORE $UNSET --node-name=%l-${N} -t a$$b";
    let files = [
        ("usr/lib/systemd/system/edge.service", "[Service]\nExecStart=/usr/bin/k3s server"),
        ("etc/systemd/system/edge.service.d/10.conf", drop_in),
        ("etc/systemd/system/forward.service", "[Service]\nExecStart=/usr/bin/k3s kubectl logs server"),
        (UNIT, "->/dev/null"),
    ];
    let k3s = found(&files).unwrap().unwrap();
    assert_eq!((k3s.role, k3s.service.name.as_str()), (Role::Agent, "edge"));
    assert_eq!(k3s.arguments, ["-d", "/data", "-i", "10.0.0.1", "--node-name=box-1", "-t", "a$b"]);
}

#[test]
fn of_several_services_the_enabled_one_counts() {
    let files = [
        (UNIT, "[Service]\nExecStart=/bin/sh -c 'k3s server -i $(address)'"),
        ("etc/systemd/system/k3s-node.service", "[Service]\nExecStart=/usr/bin/k3s agent"),
        ("etc/systemd/system/multi-user.target.wants/k3s-node.service", "->../k3s-node.service"),
    ];
    assert!(found(&[]).unwrap().is_none());
    assert!(matches!(found(&files[..1]), Err(InstallationError::Opaque(_))));
    assert!(matches!(found(&files[..2]), Err(InstallationError::Several(_))));
    assert_eq!(found(&files).unwrap().unwrap().role, Role::Agent);
}

#[test]
fn an_init_script_is_read_without_running_it() {
    let script = "# it's k3s\ncommand=\"/usr/bin/k3s\"\ncommand_args=\"${MODE:-server} \\\n\t'--a=b<1 \\\"c' $K3S_OPTS\n >>/log 2>&1\"\n\
                  set -o allexport\nif [ -f /etc/k3s.env ]; then . /etc/$RC_SVCNAME.env; fi\nset +o allexport\n";
    let with = |options| {
        found(&[("etc/init.d/k3s", script), ("etc/conf.d/k3s", options), ("etc/k3s.env", "K3S_TOKEN='a$b'\n")])
    };
    let k3s = with("K3S_OPTS=\"-i ::1\" # note\nexport NO_PROXY=lan").unwrap().unwrap();
    assert_eq!(k3s.arguments, ["--a=b<1 \"c", "-i", "::1"]);
    assert_eq!(Vec::from_iter(k3s.environment.values()), ["a$b", "lan"]);
    assert!(matches!(with("K3S_OPTS=\"-i $(address)\""), Err(InstallationError::Opaque(_))));
}

#[test]
fn an_unknown_command_at_the_stop_of_k3s_blocks() {
    let unit = "[Unit]\nRequiresMountsFor=/data\nAfter=network-online.target a.mount\nWants=network-online.target\n\
                [Service]\nExecStartPre=-/sbin/modprobe overlay\n\
                ExecStop=-/bin/k3s-killall.sh\nExecStopPost=/bin/clean";
    let (root, mut report) = (machine(&[(UNIT, unit)]), Report::default());
    systemd::check(&systemd::services(root.path())[0], &["/bin/k3s-killall.sh".into()], &mut report).unwrap();
    let subjects = Vec::from_iter(report.items().iter().map(|item| item.subject.as_str()));
    assert_eq!(subjects, ["ExecStopPost of k3s.service", "RequiresMountsFor of k3s.service", "After of k3s.service"]);
    assert!(report.is_blocked());
}

#[test]
fn a_service_that_stops_with_k3s_blocks_if_it_runs_a_command_then() {
    for (lines, expected) in [
        ("After=k3s.service", (0, false)),
        ("PartOf=k3s.service", (1, false)),
        ("Requires=a k3s.service\n[Service]\nExecStop=/drain", (1, true)),
    ] {
        let root = machine(&[
            (UNIT, ""),
            ("etc/systemd/system/other.service", &format!("[Unit]\n{lines}")),
            ("etc/systemd/system/multi-user.target.wants/other.service", "->../other.service"),
        ]);
        let mut report = Report::default();
        systemd::check_dependents(root.path(), &systemd::services(root.path())[0], &mut report);
        assert_eq!((report.items().len(), report.is_blocked()), expected, "{lines}");
    }
}
