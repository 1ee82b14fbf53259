//! What differs when the binary comes from a package or from `cargo install`, and the installer's choice of a release.

use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use crate::assert_eventually;
use crate::harness::{Server, binary, run};
use crate::install::{Machine, STAND_IN, SYSTEMD};
use crate::web;

/// Runs a script on a machine that has the deb package and nothing else of Coracle; returns what it prints.
fn with_package(machine: &Machine, script: &str) -> String {
    let prepare = r#"set -e
        mount -t tmpfs t /run
        for directory in /usr /etc /opt /var/lib /var/log; do
            mkdir -p /run/upper$directory /run/work$directory
            mount -t overlay -o lowerdir=$directory,upperdir=/run/upper$directory,workdir=/run/work$directory overlay $directory
        done
        rm -f /usr/local/bin/coracle /opt/bin/coracle
        mkdir -p /usr/lib/coracle /usr/lib/systemd/system /etc/init.d /etc/coracle /run/bin
        echo deb >/usr/lib/coracle/packaged
        echo "data-dir: $1" >/etc/coracle/config.yaml
        echo 'ExecStart=/usr/bin/coracle server' >/usr/lib/systemd/system/coracle.service
        printf "command=/usr/bin/coracle\ncommand_args=server\n" >/etc/init.d/coracle
        ln -sf "$0" /usr/bin/coracle
        printf '#!/bin/sh\necho "$@" >>/run/calls\n' >/run/bin/systemctl
        chmod +x /run/bin/systemctl
        PATH=/run/bin:$PATH"#;
    let mut command = machine.host.command("unshare");
    command.args(["--mount", "sh", "-c", &format!("{prepare}\nexec 2>&1\n{script}")]);
    command.arg(binary()).arg(machine.path("data")).arg(concat!(env!("CARGO_MANIFEST_DIR"), "/install.sh"));
    String::from_utf8_lossy(&run(&mut command).stdout).into_owned()
}

#[test]
fn uninstall_and_the_installer_leave_the_files_of_a_package() {
    let machine = Machine::new();
    std::fs::create_dir_all(machine.path("data/server")).unwrap();
    let output = with_package(
        &machine,
        "! INSTALL_CORACLE_SKIP_START=true INSTALL_CORACLE_URL=/nonexistent sh \"$2\"
        rm /usr/bin/coracle
        cp \"$0\" /usr/bin/coracle
        /usr/bin/coracle uninstall --yes
        ls /usr/bin/coracle /usr/lib/systemd/system/coracle.service /etc/init.d/coracle /usr/lib/coracle/packaged
        test ! -e /etc/coracle
        cat /run/calls",
    );
    assert!(output.contains("/usr/bin/coracle belongs to the deb package"), "{output}");
    assert!(output.contains("run `apt-get remove coracle`") && output.contains("disable coracle.service"), "{output}");
    assert!(!machine.path("data").exists());
}

#[test]
fn recover_starts_the_service_of_a_package_in_a_custom_data_directory() {
    // Like the package's service, the stand-in starts a server without flags.
    let script = r#"mount -t tmpfs t /var/lib
        data=$1
        trap '"$0" uninstall --yes --data-dir "$data" || true' EXIT
        wipe() { "$0" uninstall --yes --data-dir "$data"; rm -rf /etc/coracle; }
        recover() { "$0" recover /run/backups --passphrase-file /run/passphrase "$@"; cmp /run/token "$data/server/token"; }
        echo 'case "$*" in "enable --now coracle" | "coracle start") ;; *) exit 0 ;; esac' >>/run/bin/systemctl
        echo "setsid $0 server >>/run/log 2>&1 &" >>/run/bin/systemctl
        ln -s systemctl /run/bin/rc-update
        ln -s systemctl /run/bin/rc-service
        mkdir /run/backups /run/openrc
        echo 'a passphrase of the story' >/run/passphrase
        printf '%s\n' 'disable-agent: true' 'write-kubeconfig: /run/kubeconfig' 'backup-to: /run/backups' \
            'snapshot-passphrase-file: /run/passphrase' >>/etc/coracle/config.yaml
        rc-service coracle start
        timeout 60 sh -c 'until "$0" ready; do sleep 0.2; done' "$0"
        "$0" backup --data-dir "$data"
        cp "$data/server/token" /run/token

        wipe
        recover --data-dir "$data"
        grep -x 'add coracle default' /run/calls

        wipe
        mkdir -p /etc/coracle /run/systemd/system
        echo "data-dir: $data" >/etc/coracle/config.yaml
        recover
        grep -x 'enable --now coracle' /run/calls
        test ! -e /var/lib/coracle"#;
    let output = with_package(&Machine::new(), script);
    assert_eq!(output.matches("The cluster is recovered from /run/backups/").count(), 2, "{output}");
}

#[test]
fn nothing_is_written_beneath_a_disk_of_fstab_that_is_not_mounted() {
    let script = r#"echo '/dev/absent /var/lib/coracle ext4 nofail' >/etc/fstab
        if coracle install --disable-agent; then coracle uninstall --yes; exit 1; fi
        if coracle recover /run/backups; then exit 1; fi
        if timeout 20 coracle server --disable-agent; then exit 1; fi
        test ! -e /var/lib/coracle"#;
    let output = with_package(&Machine::new(), &format!("{WITHOUT_PACKAGE}\n{script}"));
    assert_eq!(output.matches("at /var/lib/coracle, but it is not mounted").count(), 3, "{output}");
}

#[test]
fn purging_the_package_keeps_the_data_and_what_is_mounted() {
    let output = with_package(
        &Machine::new(),
        r#"mount -t tmpfs t /var/lib
        mkdir -p /var/lib/coracle/storage/pvc-1 /etc/coracle/keys /run/keys
        touch /var/lib/coracle/storage/pvc-1/table /run/keys/key
        mount --bind /run/keys /etc/coracle/keys
        . "${2%/*}/.ci/releasing/scripts.sh"
        purge
        umount /etc/coracle/keys
        purge
        ls /var/lib/coracle/storage/pvc-1/table /run/keys/key
        test ! -e /etc/coracle"#,
    );
    assert!(output.contains("/var/lib/coracle was not removed"), "{output}");
}

#[test]
fn a_disk_at_the_default_data_directory_stays_mounted_with_the_files_of_others() {
    let output = with_package(
        &Machine::new(),
        "rm /etc/coracle/config.yaml
        mount -t tmpfs t /var/lib
        mkdir /var/lib/coracle
        mount -t tmpfs disk /var/lib/coracle
        mkdir /var/lib/coracle/server /var/lib/coracle/photos
        /usr/bin/coracle uninstall --yes
        mountpoint -q /var/lib/coracle
        test \"$(ls /var/lib/coracle)\" = photos",
    );
    assert!(output.contains("may hold data or keys: /var/lib/coracle\n"), "{output}");
}

#[test]
fn uninstall_names_the_settings_behind_a_link() {
    let output = with_package(
        &Machine::new(),
        "mv /etc/coracle /run/settings
        ln -s /run/settings /etc/coracle
        /usr/bin/coracle uninstall --yes
        test -s /run/settings/config.yaml",
    );
    assert!(output.contains("may hold data or keys: /run/settings\n"), "{output}");
}

#[test]
fn the_installer_takes_the_place_of_k3s_on_request() {
    let output = with_package(
        &Machine::new(),
        r#"rm -rf /usr/lib/coracle /usr/bin/coracle /etc/init.d/coracle /etc/coracle
        mount -t tmpfs t /var/lib
        ln -s "$0" /usr/local/bin/coracle
        mkdir -p /etc/rancher/k3s /var/lib/rancher/k3s/server/cred
        echo 'cni: none' >/etc/rancher/k3s/config.yaml
        export INSTALL_CORACLE_AS_K3S=true INSTALL_CORACLE_SKIP_DOWNLOAD=true K3S_TOKEN='a$b' INSTALL_K3S_EXEC=--disable-agent
        sh "$2" || rmdir /var/lib/rancher/k3s/server/cred
        touch /usr/local/bin/k3s
        sh "$2" --max-pods=many || rm /usr/local/bin/k3s
        sh "$2" --max-pods=many || test ! -L /var/lib/coracle
        # The signal arrives while the installer reads its configuration from this pipe.
        mkfifo /run/pipe
        /usr/local/bin/coracle install --config=/run/pipe &
        timeout 60 sh -ec 'exec 9>/run/pipe; test -L /etc/coracle; kill $0; while kill -0 $0; do sleep 0.1; done' $!
        wait $! || test -L /etc/coracle || test -L /var/lib/coracle || echo no links after a signal
        trap '/usr/local/bin/coracle uninstall --yes; test -L /usr/local/bin/k3s || test -e /etc/rancher/k3s || echo all gone' EXIT
        sh "$2"
        cat /var/lib/rancher/k3s/server/node-token
        /usr/local/bin/k3s kubectl --kubeconfig /etc/rancher/k3s/k3s.yaml get --raw /livez
        K3S_NODE_NAME=from-k3s /usr/local/bin/k3s show-config server --data-dir /run/other
        mkdir /var/lib/rancher/k3s/server/cred
        /usr/local/bin/coracle uninstall --yes || rmdir /var/lib/rancher/k3s/server/cred"#,
    );
    for part in [
        "k3s is installed here (/var/lib/",
        "k3s is installed here (/usr/local/bin/k3s)",
        "node-name=from-k3s",
        "k3s also has its data",
        "all gone",
        "no links after a signal",
        "warning: ignoring cni: unknown key",
        "::server:a$b\nok",
    ] {
        assert!(output.contains(part), "{part} is missing in: {output}");
    }
}

#[test]
fn an_instance_that_was_uninstalled_with_keep_data_starts_again() {
    let mut server = Server::start(&[]);
    web::deploy(&server);
    let url = format!("http://127.0.0.1:{}/", web::node_port(&server, "web"));
    server.stop();
    let output = server.coracle(&["uninstall", "--keep-data"]);
    assert!(output.contains("kept its data"), "{output}");
    assert_eq!(server.host.leftovers(), "");
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    assert!(!mounts.contains(server.data_dir().to_str().unwrap()), "{mounts}");
    server.start_again();
    assert_eventually!(60, "the example responds again", server.fetch(&url, false));
}

#[test]
fn the_allocator_gets_its_options_without_cargo_configuration() {
    let output = run(Command::new(binary()).arg("version").env("_RJEM_MALLOC_CONF", "confirm_conf:true"));
    let report = String::from_utf8_lossy(&output.stderr);
    assert!(report.lines().any(|line| line.contains("global variable") && line.contains("narenas:2,")), "{report}");
    assert!(report.contains("Set conf value: tcache_ncached_max:") && !report.contains("Invalid"), "{report}");
}

/// The error of the installer on a machine that reports this processor.
fn error_on(machine: &Machine, processor: &str, settings: &[(&str, &str)]) -> String {
    let fake = format!(
        "mkdir -p fake; printf '#!/bin/sh\\n[ $1 = -m ] && echo {processor} || echo Linux\\n' >fake/uname
        chmod +x fake/uname; PATH=$PWD/fake:$PATH exec dash \"$@\""
    );
    machine.install(&["sh", "-c", &fake, "sh"], settings, &[]).unwrap_err()
}

#[test]
fn the_installer_refuses_to_build_on_armv7() {
    let machine = Machine::new();
    std::fs::write(machine.path("Cargo.toml"), "name = \"coracle\"\n").unwrap();
    let error = error_on(&machine, "armv7l", &[("INSTALL_CORACLE_URL", "")]);
    assert!(error.contains("install a release, or run 'tests/cross/build dist armv7'"), "{error}");
}

#[test]
fn s3_credentials_reach_the_service_in_a_file_of_root() {
    let machine = Machine::new();
    machine.publish("1");
    let settings = [
        ("INSTALL_CORACLE_SKIP_SYSTEMD", ""),
        ("INSTALL_CORACLE_SKIP_START", "true"),
        ("AWS_ACCESS_KEY_ID", "hidden-id"),
        ("AWS_UNRELATED", "other"),
    ];
    let args = ["--etcd-s3-secret-key", "hidden/key", "--snapshot-s3-session-token=hidden=", "--etcd-s3"];
    let args =
        [&args[..], &["--alert-url", "https://ntfy.sh/hidden", "--heartbeat-url=https://hc/hidden?a=b"]].concat();
    let shell = [&SYSTEMD[..], &["dash"]].concat();
    let output = machine.install(&shell, &settings, &args).unwrap();
    assert!(output.contains("saving AWS_ACCESS_KEY_ID") && !output.contains("hidden"), "{output}");
    let unit = std::fs::read_to_string(machine.path("systemd/coracle.service")).unwrap();
    assert!(unit.contains(" server '--etcd-s3'") && !unit.contains("hidden"), "{unit}");
    let file = machine.path("systemd/coracle.service.env");
    let saved = std::fs::read_to_string(&file).unwrap();
    for line in [
        r#"AWS_ACCESS_KEY_ID="hidden-id""#,
        r#"CORACLE_ALERT_URL="https://ntfy.sh/hidden""#,
        r#"CORACLE_HEARTBEAT_URL="https://hc/hidden?a=b""#,
        r#"CORACLE_SNAPSHOT_S3_SECRET_KEY="hidden/key""#,
        r#"CORACLE_SNAPSHOT_S3_SESSION_TOKEN="hidden=""#,
    ] {
        assert!(saved.contains(line), "{line}");
    }
    assert!(!saved.contains("AWS_UNRELATED"));
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}

#[test]
fn the_installer_chooses_the_binary_for_the_processor() {
    let machine = Machine::new();
    for (processor, expected) in [
        ("armv7l", "/coracle-linux-armv7.sha256 failed"),
        ("armv8l", "/coracle-linux-armv7.sha256 failed"),
        ("aarch64", "/coracle-linux-arm64.sha256 failed"),
        ("armv6l", "requires ARMv7 or newer"),
        ("riscv64", "supports amd64, arm64 and armv7"),
    ] {
        let error = error_on(&machine, processor, &[]);
        assert!(error.contains(expected), "{processor}: {error}");
    }
}

#[test]
fn the_installer_installs_only_the_requested_version() {
    let machine = Machine::new();
    machine.publish_file(STAND_IN);
    for name in ["v0.2.0", "v0.3.0"] {
        std::os::unix::fs::symlink("www", machine.path(name)).unwrap();
    }
    let template = machine.path("v{version}").display().to_string();
    let install = |version| {
        let source = ("INSTALL_CORACLE_URL", &*template);
        let settings = [source, ("INSTALL_CORACLE_VERSION", version), ("INSTALL_CORACLE_SKIP_START", "true")];
        machine.install(&["busybox", "sh"], &settings, &[])
    };
    for (version, expected) in [
        ("", "also set INSTALL_CORACLE_VERSION"),
        ("latest", "expected a version such as 0.2.0"),
        ("0.1.0", "there is no file"),
        ("0.3.0", "the binary has version 0.2.0, but INSTALL_CORACLE_VERSION is 0.3.0"),
    ] {
        let error = install(version).unwrap_err();
        assert!(error.contains(expected) && !machine.installed(), "{version}: {error}");
    }
    install("v0.2.0").unwrap();
    assert!(machine.installed());
}

/// Turns the machine of [`with_package`] into one that has only the binary, and no service manager.
const WITHOUT_PACKAGE: &str = r#"rm -rf /usr/lib/coracle /usr/bin/coracle /etc/init.d/coracle /etc/coracle
    rm -rf /usr/local/bin/.coracle* /usr/local/bin/coracle* /etc/systemd/system/coracle*
    unset SUDO_USER
    mount -t tmpfs t /var/lib
    ln -s "$0" /usr/local/bin/coracle
    PATH=/usr/local/bin:$PATH
    export INSTALL_CORACLE_SKIP_DOWNLOAD=true"#;

/// Runs a script without a package or a service manager, beside somebody's data in the default directory, which must survive.
/// `refused` expects a refusal of `coracle uninstall`, and `paste` runs the command that it has printed.
fn beside_other_data(script: &str) -> String {
    let prepare = r#"custom="/var/lib/it's mine"
        refused() { if coracle uninstall --yes "$@" 2>/run/refusal; then exit 1; fi; cat /run/refusal; }
        paste() { sh -c "$(grep '^ .* uninstall' /run/refusal) --yes"; }
        no_trace() { test -z "$(ls -A "$1" | grep coracle)"; }
        trap '"$0" uninstall --yes --data-dir "$custom" || true' EXIT
        mkdir -p /var/lib/coracle/server
        touch /var/lib/coracle/server/precious"#;
    let check = r#"test "$(find /var/lib/coracle -type f)" = /var/lib/coracle/server/precious"#;
    with_package(&Machine::new(), &format!("{WITHOUT_PACKAGE}\n{prepare}\n{script}\n{check}"))
}

#[test]
fn uninstall_refuses_to_guess_the_data_directory_and_its_command_works() {
    let output = beside_other_data(
        r#"coracle install --disable-agent --data-dir "$custom"
        refused
        CORACLE_DATA_DIR=/var/lib/coracle coracle uninstall --keep-data
        coracle ready --data-dir "$custom"
        refused --keep-data
        paste
        test ! -e /usr/local/bin/coracle
        test -s "$custom/server/start"

        ln -s "$0" /usr/local/bin/coracle
        mv "$custom" /var/lib/unmounted
        refused
        grep 'That instance is missing' /run/refusal
        mv /var/lib/unmounted "$custom"

        refused
        paste
        test ! -e "$custom"
        test ! -e /etc/coracle
        no_trace /usr/local/bin"#,
    );
    for part in [
        r"need CORACLE_DATA_DIR='/var/lib/it'\''s mine'",
        r"directory '/var/lib/it'\''s mine', not /var/lib/coracle; nothing was",
        "no instance has run in /var/lib/coracle",
    ] {
        assert!(output.contains(part), "{part} is missing in: {output}");
    }
    assert!(!output.contains("on this machine (/var/lib/coracle)"), "{output}");
}

#[test]
fn the_default_directory_stays_guarded_after_the_installed_instance_is_removed() {
    beside_other_data(
        r#"INSTALL_CORACLE_SKIP_START=true coracle install --disable-agent --data-dir "$custom"
        refused
        coracle uninstall --yes --data-dir "$custom"
        refused
        paste
        test ! -e /usr/local/bin/coracle"#,
    );
}

#[test]
fn settings_are_kept_without_a_start_and_a_running_instance_keeps_its_record() {
    let output = beside_other_data(
        r#"prepare() { INSTALL_CORACLE_SKIP_START=true coracle install "$@"; }
        arguments() { tr '\0' ' ' </proc/$(cat "$custom/server/coracle.pid")/cmdline; }
        prepare --disable-agent --data-dir "$custom" --token first-secret --agent-token second-secret --max-pods=50
        coracle install
        grep -q first-secret "$custom/server/token"
        grep -q second-secret "$custom/server/agent-token"
        prepare --max-pods=60
        arguments | grep -e --max-pods=50

        if coracle install --disable-agent --data-dir /var/lib/second; then exit 1; fi
        test ! -e /var/lib/second
        coracle install
        arguments | grep -e --max-pods=60
        coracle uninstall --keep-data --data-dir "$custom"
        custom=/var/lib/second
        coracle install --disable-agent --data-dir $custom"#,
    );
    assert!(output.contains(r"still runs in '/var/lib/it'\''s mine'"), "{output}");
}

#[test]
fn a_machine_that_was_prepared_as_a_server_stays_an_agent() {
    beside_other_data(
        r#"export INSTALL_CORACLE_SKIP_START=true
        coracle install --data-dir "$custom"
        coracle install agent --data-dir "$custom" --server https://127.0.0.1:9 --token secret
        coracle install --max-pods=60
        grep -e --max-pods=60 "$custom/agent/start""#,
    );
}

#[test]
fn uninstall_removes_a_binary_in_another_directory_or_names_it() {
    let script = r#"mkdir /opt/own
        cp "$0" /opt/own/coracle
        export INSTALL_CORACLE_BIN_DIR=/opt/own INSTALL_CORACLE_SKIP_START=true
        /opt/own/coracle install --disable-agent
        /opt/own/coracle uninstall --yes
        test -z "$(ls -A /opt/own)"
        test -L /usr/local/bin/coracle

        cp "$0" /opt/own/coracle
        mkdir /etc/coracle
        /opt/own/coracle install --disable-agent --data-dir /var/lib/custom
        CORACLE_DATA_DIR=/var/lib/custom /opt/own/coracle uninstall --yes
        test -z "$(ls -A /opt/own)"
        test -d /etc/coracle

        cp "$0" /opt/own/coracle
        /opt/own/coracle uninstall --yes"#;
    let output = with_package(&Machine::new(), &format!("{WITHOUT_PACKAGE}\n{script}"));
    assert_eq!(output.matches("no installation records it: /opt/own/coracle\n").count(), 1, "{output}");
}

#[test]
fn uninstall_leaves_the_binaries_that_the_installation_does_not_use() {
    beside_other_data(
        r#"mkdir /opt/own /etc/coracle
        cp "$0" /opt/own/coracle
        export INSTALL_CORACLE_BIN_DIR=/opt/own CORACLE_DATA_DIR="$custom"
        INSTALL_CORACLE_BIN_DIR_READ_ONLY=true /opt/own/coracle install --disable-agent
        /opt/own/coracle uninstall --yes
        test ! -e "$custom"
        test -L /usr/local/bin/coracle
        test -d /etc/coracle

        INSTALL_CORACLE_SKIP_START=true /opt/own/coracle install --disable-agent
        ln /opt/own/coracle /opt/own/coracle-copy
        /opt/own/coracle-copy uninstall --yes
        test "$(ls -A /opt/own)" = coracle-copy"#,
    );
}

#[test]
fn uninstall_reads_the_variables_beside_a_linked_unit() {
    beside_other_data(
        r#"mkdir -p /run/systemd/system /opt/units
        export INSTALL_CORACLE_SYSTEMD_DIR=/opt/units INSTALL_CORACLE_SKIP_START=true
        CORACLE_DATA_DIR=$custom coracle install --disable-agent
        ln -s /opt/units/coracle.service /etc/systemd/system
        coracle uninstall --yes
        no_trace /opt/units"#,
    );
}

#[test]
fn the_next_run_restarts_the_service_of_an_installer_that_was_killed() {
    // The service manager reports a running service, and kills the installer at the call that /run/fatal names.
    let script = r#"data=$1
        trap '"$0" uninstall --yes --data-dir "$data"' EXIT
        INSTALL_CORACLE_SKIP_SYSTEMD=true coracle install --disable-agent --data-dir "$data"
        echo 'if grep -qxF -e "$*" /run/fatal; then kill -9 $PPID; fi' >>/run/bin/systemctl
        ln -s systemctl /run/bin/rc-update
        ln -s systemctl /run/bin/rc-service
        interrupt() { # fatal call, restart, new argument
            echo "$1" >/run/fatal
            coracle install "$3" && exit 1 || test $? = 137
            : >/run/fatal
            : >/run/calls
            coracle install "$3"
            grep -x "$2" /run/calls
            coracle install "$3" | grep 'nothing has changed'
        }
        : >/run/fatal
        mkdir /run/openrc
        coracle install --disable-agent --data-dir "$data"
        interrupt 'add coracle default' 'coracle restart' --tls-san=a
        mkdir -p /run/systemd/system
        coracle install --disable-agent --data-dir "$data"
        interrupt daemon-reload daemon-reload --tls-san=b
        interrupt 'reset-failed coracle' 'restart coracle' --alert-url=https://127.0.0.1:9/api/v2/alerts"#;
    let output = with_package(&Machine::new(), &format!("{WITHOUT_PACKAGE}\n{script}"));
    assert_eq!(output.matches("is already running; nothing has changed").count(), 3, "{output}");
}

#[test]
fn uninstall_finds_a_binary_and_its_service_in_other_directories() {
    let script = r#"rm /usr/local/bin/coracle
        mkdir -p /run/systemd/system /opt/own /opt/units /var/lib/coracle/server
        export INSTALL_CORACLE_BIN_DIR=/opt/own INSTALL_CORACLE_SKIP_START=true
        for units in /etc/systemd/system /usr/local/lib/systemd/system /opt/units; do
            mkdir -p /var/lib/custom/server
            cp "$0" /opt/own/coracle
            INSTALL_CORACLE_SYSTEMD_DIR=$units /opt/own/coracle install --disable-agent --data-dir /var/lib/custom
            test -e $units/coracle.service
            /opt/own/coracle uninstall --yes
            test -d /var/lib/coracle/server
            test ! -e $units/coracle.service
            test -z "$(ls -A /opt/own)"
            test ! -e /run/coracle.needs-restart
        done"#;
    let output = with_package(&Machine::new(), &format!("{WITHOUT_PACKAGE}\n{script}"));
    assert_eq!(output.matches("removed the instance in /var/lib/custom").count(), 3, "{output}");
}

#[test]
fn uninstall_leaves_the_services_of_other_packagers_and_those_that_shadow_its_own() {
    let script = r#"rm /usr/local/bin/coracle
        mkdir -p /run/systemd/system /usr/local/lib/systemd/system /opt/own
        cp "$0" /usr/bin/coracle
        /usr/bin/coracle uninstall --yes
        ls /usr/bin/coracle /usr/lib/systemd/system/coracle.service

        cp "$0" /opt/own/coracle
        echo 'ExecStart=/opt/own/coracle server' >/usr/local/lib/systemd/system/coracle.service
        echo 'ExecStart=/opt/other/coracle server' >/etc/systemd/system/coracle.service
        /opt/own/coracle uninstall --yes
        touch /run/calls
        cat /run/calls"#;
    let output = with_package(&Machine::new(), &format!("{WITHOUT_PACKAGE}\n{script}"));
    assert!(!output.contains("disable"), "{output}");
}

#[test]
fn the_installer_does_not_replace_a_missing_instance_with_other_data() {
    let output = beside_other_data(
        r#"export INSTALL_CORACLE_SKIP_START=true
        coracle install --disable-agent --data-dir "$custom"
        mv "$custom" /var/lib/unmounted
        mkdir "$custom"
        if coracle install; then exit 1; fi
        if coracle install --disable-agent --data-dir "$custom" 2>/run/refusal; then exit 1; fi
        grep 'to start without its data' /run/refusal
        test -z "$(ls -A "$custom")"
        test "$(readlink /usr/local/bin/.coracle.start)" = "$custom/server/start"

        mv /var/lib/coracle /var/lib/aside
        coracle install --disable-agent
        rm -r /var/lib/coracle
        mv /var/lib/aside /var/lib/coracle"#,
    );
    assert!(output.contains("is missing, and /var/lib/coracle holds other data"), "{output}");
    assert!(output.contains("is missing, so this run uses /var/lib/coracle"), "{output}");
}

#[test]
fn another_binary_does_not_guess_the_data_directory_beside_a_running_instance() {
    let output = beside_other_data(
        r#"mkdir /opt/own /etc/coracle
        cp "$0" /opt/own/coracle
        INSTALL_CORACLE_BIN_DIR=/opt/own coracle install --disable-agent --data-dir "$custom"
        if coracle install; then exit 1; fi
        test ! -L /usr/local/bin/.coracle.start
        refused
        test -d /etc/coracle
        paste
        test ! -e "$custom"
        no_trace /opt/own
        if CORACLE_DATA_DIR=$custom coracle uninstall --yes; then exit 1; fi"#,
    );
    for part in ["set INSTALL_CORACLE_BIN_DIR=/opt/own;", "and none in /var/lib/coracle", "does not exist; nothing was"]
    {
        assert!(output.contains(part), "{part} is missing in: {output}");
    }
}

#[test]
fn a_second_node_is_refused_before_anything_is_written() {
    let output = beside_other_data(
        r#"ip link add other type bridge
        ip link set other alias 'coracle-0123abcd bridge'
        if coracle install --data-dir "$custom"; then exit 1; fi
        ip link delete other
        test ! -e "$custom"
        test ! -L /usr/local/bin/.coracle.start"#,
    );
    assert!(output.contains("has its pod network"), "{output}");
}

#[test]
fn a_service_keeps_its_data_directory_until_its_instance_is_stopped() {
    // The stand-in for systemd starts nothing, so the first run provides the process.
    beside_other_data(
        r#"coracle install --disable-agent --data-dir "$custom"
        mkdir -p /run/systemd/system
        export INSTALL_CORACLE_SKIP_START=true
        coracle install --disable-agent --data-dir "$custom"
        if coracle install --data-dir /var/lib/second 2>/run/refusal; then exit 1; fi
        if grep /var/lib/second /etc/systemd/system/coracle.service; then exit 1; fi
        sh -c "$(grep 'still runs' /run/refusal | cut -d '`' -f 2)"
        grep -x 'stop coracle' /run/calls
        coracle install --data-dir /var/lib/second
        grep /var/lib/second /etc/systemd/system/coracle.service

        # The run directory outlasts a stopped service whose data has been moved.
        mkdir -p /var/lib/second /run/coracle/$(printf /var/lib/second | sha256sum | cut -c1-8)
        mv /var/lib/second /var/lib/moved
        coracle install --data-dir /var/lib/moved >/run/printed
        grep 'its pods may still run' /run/printed
        grep /var/lib/moved /etc/systemd/system/coracle.service

        # An upgrade names no directory.
        mv /var/lib/moved /var/lib/unmounted
        if coracle install 2>/run/refusal; then exit 1; fi
        sh -c "$(grep 'not mounted' /run/refusal | cut -d '`' -f 2)"
        coracle install"#,
    );
}

#[test]
fn the_settings_of_a_unit_in_another_directory_are_kept_and_printed_at_its_removal() {
    let output = beside_other_data(
        r#"mkdir -p /run/systemd/system /opt/units
        export INSTALL_CORACLE_SKIP_START=true
        INSTALL_CORACLE_SYSTEMD_DIR=/opt/units coracle install --disable-agent --data-dir /var/lib/custom \
            --alert-url https://127.0.0.1:9/planted/api/v2/alerts
        coracle install --max-pods=60
        test ! -e /etc/systemd/system/coracle.service
        printf 'NOTE="first\nplanted=="\nOTHER=first\\\nplanted==\n' >>/opt/units/coracle.service.env
        printf '%s\n' 'ENDED=x\\' FOLLOWING=1 >>/opt/units/coracle.service.env
        coracle uninstall --keep-data >/run/printed
        cat /run/printed
        grep FOLLOWING /run/printed
        if grep planted /run/printed; then exit 1; fi"#,
    );
    for part in ["  server --data-dir /var/lib/custom --disable-agent ", "--max-pods=60", "CORACLE_ALERT_URL"] {
        let (_, reminder) = output.split_once("give a new installation").unwrap();
        assert!(reminder.contains(part), "{part} is missing in: {output}");
    }
}
