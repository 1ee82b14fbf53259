//! `install.sh`, piped into a shell from a web server as its users do it.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use crate::assert_eventually;
use crate::harness::{Background, Host, binary, output};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/install.sh");
const ARCH: &str = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };

/// For stories about the download: a program of version 0.2.0 that installs itself, and nothing else.
pub const STAND_IN: &[u8] = br#"#!/bin/sh
[ "$1" != version ] || echo '{"version": "0.2.0"}'
[ "$*" != install ] || cp "$0" "$INSTALL_CORACLE_BIN_DIR/coracle"
"#;

/// A machine without Coracle, and a web server beyond it that has a release.
pub struct Machine {
    pub host: Host,
    dir: tempfile::TempDir,
    web: Child,
}

impl Machine {
    pub fn new() -> Machine {
        let host = Host::new();
        let dir = tempfile::Builder::new().prefix("coracle-install-").tempdir().unwrap();
        std::fs::create_dir(dir.path().join("www")).unwrap();
        let mut web = host.outside("busybox");
        web.args(["httpd", "-f", "-p", "8000", "-h"]).arg(dir.path().join("www")).stdin(Stdio::null());
        let machine = Machine { web: web.spawn().unwrap(), dir, host };
        assert_eventually!(60, "the web server listens", {
            output(machine.host.command("curl").args(["-sS", "--max-time", "2", &machine.url()]))
        });
        machine
    }

    fn url(&self) -> String {
        let beyond = self.host.outside_address.clone();
        format!("http://{beyond}:8000/")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Puts a release on the web server: the binary under test, with a few bytes more.
    pub fn publish(&self, more: &str) {
        let mut bytes = std::fs::read(binary()).unwrap();
        bytes.extend_from_slice(more.as_bytes());
        self.publish_file(&bytes);
    }

    /// Puts a release with this program on the web server.
    pub fn publish_file(&self, bytes: &[u8]) {
        let file = self.path("www").join(format!("coracle-linux-{ARCH}"));
        std::fs::write(&file, bytes).unwrap();
        let sum = Command::new("sha256sum").arg(&file).output().unwrap();
        std::fs::write(file.with_extension("sha256"), sum.stdout).unwrap();
    }

    /// `curl … | SHELL -s - ARGS` with settings; its output, or what it complains about.
    pub fn install(&self, shell: &[&str], settings: &[(&str, &str)], args: &[&str]) -> Result<String, String> {
        self.run(&[shell, &["-s", "-"], args].concat(), settings)
    }

    /// The script on standard input of a command, with settings; its output, or what it complains about.
    fn run(&self, line: &[&str], settings: &[(&str, &str)]) -> Result<String, String> {
        let mut command = self.host.command("env");
        command.args(line).current_dir(self.dir.path());
        command.stdin(std::fs::File::open(SCRIPT).unwrap());
        for (name, path) in [
            ("INSTALL_CORACLE_BIN_DIR", "bin"),
            ("INSTALL_CORACLE_SYSTEMD_DIR", "systemd"),
            ("CORACLE_DATA_DIR", "data"),
            ("CORACLE_KUBECONFIG_OUTPUT", "kubeconfig"),
        ] {
            command.env(name, self.path(path));
        }
        command.env("INSTALL_CORACLE_SKIP_SYSTEMD", "true").env("INSTALL_CORACLE_URL", self.url());
        command.env("CORACLE_CONFIG_FILE", "/dev/null").envs(settings.iter().copied());
        output(&mut command)
    }

    fn pid(&self) -> String {
        std::fs::read_to_string(self.path("data/server/coracle.pid")).unwrap().trim().to_owned()
    }

    pub fn installed(&self) -> bool {
        self.path("bin").read_dir().is_ok_and(|mut entries| entries.next().is_some())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.web.kill();
        let _ = self.web.wait();
        crate::run_dir::assert_no_leaks(crate::run_dir::uninstall(&self.path("data")).as_slice());
    }
}

fn inode(path: &Path) -> u64 {
    path.metadata().unwrap().ino()
}

#[test]
fn a_second_run_changes_nothing_and_an_upgrade_restarts() {
    let machine = Machine::new();
    machine.publish("1");
    let server = ["--disable-agent", "--node-label=note=it's a \"$HOME\""];
    let refused = machine.install(&["dash"], &[], &server).unwrap_err();
    assert!(refused.contains(r#"note=it's a \"$HOME\""#), "arguments arrive as they were given: {refused}");
    assert!(!machine.installed());

    let server = ["--disable-agent", "--node-name=given"];
    let first = machine.install(&["busybox", "sh"], &[], &server).unwrap();
    assert!(first.contains("installed") && first.contains("the administrator's kubeconfig is"), "{first}");
    let (pid, binary) = (machine.pid(), inode(&machine.path("bin/coracle")));
    let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap();
    assert!(String::from_utf8_lossy(&command).contains("--node-name=given"));

    let second = machine.install(&["dash"], &[], &server).unwrap();
    assert!(second.contains("nothing has changed"), "{second}");
    assert_eq!((machine.pid(), inode(&machine.path("bin/coracle"))), (pid.clone(), binary));

    machine.publish("2");
    let third = machine.install(&["dash"], &[], &server).unwrap();
    assert!(third.contains("installed") && third.contains("stopping the running server"), "{third}");
    assert_ne!(machine.pid(), pid);
    assert!(std::fs::read(machine.path("bin/coracle")).unwrap().ends_with(b"2"));
    let executable = std::fs::read_link(format!("/proc/{}/exe", machine.pid())).unwrap();
    assert_eq!(executable, machine.path("bin/coracle"));

    // Other settings are applied, whether they are arguments or variables.
    let pid = machine.pid();
    let fourth = machine.install(&["dash"], &[], &[&server[..], &["--tls-san=one.example"]].concat()).unwrap();
    assert!(fourth.contains("stopping the running server"), "{fourth}");
    assert_ne!(machine.pid(), pid);
    let pid = machine.pid();
    let fifth = machine.install(&["busybox", "sh"], &[("CORACLE_TLS_SAN", "two.example")], &server).unwrap();
    assert!(fifth.contains("stopping the running server"), "{fifth}");
    assert_ne!(machine.pid(), pid);
}

#[test]
fn a_download_that_is_not_right_installs_nothing() {
    let machine = Machine::new();
    let missing = machine.install(&["dash"], &[], &[]).unwrap_err();
    assert!(missing.contains(&format!("coracle-linux-{ARCH}.sha256 failed; nothing was installed")), "{missing}");

    machine.publish("1");
    let file = machine.path("www").join(format!("coracle-linux-{ARCH}"));
    std::fs::write(&file, "half of i").unwrap();
    let wrong = machine.install(&["busybox", "sh"], &[], &[]).unwrap_err();
    assert!(wrong.contains("the download's SHA-256 is"), "{wrong}");

    std::fs::remove_file(&file).unwrap();
    let missing = machine.install(&["dash"], &[], &[]).unwrap_err();
    assert!(missing.contains(&format!("coracle-linux-{ARCH} failed; nothing was installed")), "{missing}");

    std::fs::write(file.with_extension("sha256"), "<html>not found</html>").unwrap();
    let page = machine.install(&["dash"], &[], &[]).unwrap_err();
    assert!(page.contains("does not hold a SHA-256 sum"), "{page}");
    assert!(!machine.installed());
}

#[test]
fn what_cannot_work_is_said_before_anything_is_installed() {
    let machine = Machine::new();
    machine.publish("1");
    let url = ("CORACLE_URL", "https://10.0.0.1:6443");
    let no_token = machine.install(&["dash"], &[url], &[]).unwrap_err();
    assert!(no_token.contains("neither CORACLE_TOKEN nor CORACLE_TOKEN_FILE is"), "{no_token}");
    let plain = [("CORACLE_URL", "http://10.0.0.1:6443"), ("CORACLE_TOKEN", "K10x::server:y")];
    let plain = machine.install(&["dash"], &plain, &[]).unwrap_err();
    assert!(plain.contains("expected https://SERVER:6443"), "{plain}");
    let alone = machine.install(&["dash"], &[], &["agent"]).unwrap_err();
    assert!(alone.contains("an agent needs a server to join"), "{alone}");
    let unknown = machine.install(&["dash"], &[], &["sever"]).unwrap_err();
    assert!(unknown.contains("unknown command sever"), "{unknown}");
    let quickstart = machine.install(&["dash"], &[], &["agent", "--quickstart"]).unwrap_err();
    assert!(quickstart.contains("works only for a server"), "{quickstart}");
    let elsewhere = [("INSTALL_CORACLE_SKIP_DOWNLOAD", "true")];
    let nothing = machine.install(&["dash"], &elsewhere, &[]).unwrap_err();
    assert!(nothing.contains("there is no"), "{nothing}");
    assert!(!machine.installed());
}

#[test]
fn a_binary_that_cannot_install_itself_is_refused() {
    let machine = Machine::new();
    machine.publish_file(b"#!/bin/sh\nexit 2\n");
    let error = machine.install(&["dash"], &[], &[]).unwrap_err();
    assert!(error.contains("use the install.sh of its own release"), "{error}");
    assert!(!machine.installed());
}

#[test]
fn a_quick_start_that_gives_up_says_what_stands_in_the_way() {
    let machine = Machine::new();
    machine.publish("1");
    let line = ["dash", SCRIPT, "--quickstart", "--node-taint=reserved=true:NoSchedule"];
    let error = machine.run(&line, &[("INSTALL_CORACLE_TIMEOUT", "10")]).unwrap_err();
    assert!(error.contains("  0/1 nodes are available: 1 node(s) had untolerated taint(s)"), "{error}");
    assert!(error.contains("gave up waiting for 3 pods to be available after 10 s"), "{error}");
}

/// Runs the rest of the line as if systemd ran the machine: it has a `systemctl` that does nothing and says nothing.
pub const SYSTEMD: [&str; 6] = [
    "unshare",
    "--mount",
    "sh",
    "-c",
    "mount -t tmpfs t /run && mkdir -p /run/systemd/system /run/bin && ln -s /bin/true /run/bin/systemctl && PATH=/run/bin:$PATH && exec \"$@\"",
    "sh",
];

#[test]
fn beside_a_k3s_that_runs_or_starts_only_the_binary_is_installed() {
    for (name, state) in [("k3s", "active"), ("k3s-agent", "activating"), ("k3s-node", "active")] {
        let machine = Machine::new();
        machine.publish("1");
        std::fs::create_dir(machine.path("systemd")).unwrap();
        std::fs::write(machine.path(&format!("systemd/{name}.service")), "").unwrap();
        let systemctl = machine.path("systemctl");
        std::fs::write(&systemctl, format!("#!/bin/sh\n[ \"$*\" != 'is-active {name}.service' ] || echo {state}\n"))
            .unwrap();
        std::fs::set_permissions(&systemctl, std::fs::Permissions::from_mode(0o755)).unwrap();
        let shell = SYSTEMD.map(|word| word.replace("/bin/true", systemctl.to_str().unwrap()));
        let shell = Vec::from_iter(shell.iter().map(String::as_str).chain(["dash"]));
        let error = machine.install(&shell, &[("INSTALL_CORACLE_SKIP_SYSTEMD", "")], &[]).unwrap_err();
        assert!(error.contains("migrate --check"), "{name}: {error}");
        assert!(machine.path("bin/coracle").exists() && !machine.path("systemd/coracle.service").exists());
    }
}

#[test]
fn a_token_is_in_a_file_of_root_and_nowhere_else() {
    let machine = Machine::new();
    machine.publish("1");
    let secret = "K10abc::server:secret";
    let settings = |token| {
        [
            ("INSTALL_CORACLE_SKIP_SYSTEMD", ""),
            ("INSTALL_CORACLE_SKIP_START", "true"),
            ("CORACLE_URL", "https://10.0.0.1:6443"),
            ("CORACLE_TOKEN", token),
        ]
    };
    // As older versions of the script left it.
    let unit = machine.path("systemd/coracle-agent.service");
    std::fs::create_dir(machine.path("systemd")).unwrap();
    std::fs::write(&unit, format!("[Service]\nExecStart=/usr/local/bin/coracle agent '--token={secret}'\n")).unwrap();
    let environment = unit.with_extension("service.env");
    std::fs::write(&environment, format!("CORACLE_TOKEN=\"{secret}\"\n")).unwrap();
    let file = machine.path("data/join-token");
    let command =
        format!("ExecStart={} agent '--token-file' '{}'", machine.path("bin/coracle").display(), file.display());
    let check = |said: String, warns: bool| {
        assert_eq!(said.contains("could read the join token"), warns, "{said}");
        let text = std::fs::read_to_string(&unit).unwrap();
        assert!(text.lines().any(|line| line.trim_end() == command), "{text}");
        assert!(!text.contains("secret") && !std::fs::read_to_string(&environment).unwrap().contains("secret"));
        assert_eq!(std::fs::read_to_string(&file).unwrap().trim(), secret);
        assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(file.parent().unwrap().metadata().unwrap().permissions().mode() & 0o777, 0o700);
    };
    let shell = |name| [&SYSTEMD[..], &[name]].concat();
    check(machine.install(&shell("dash"), &settings(secret), &[]).unwrap(), true);
    // An upgrade needs no token; as an argument it ends in the same place.
    check(machine.install(&shell("dash"), &settings(""), &[]).unwrap(), false);
    for args in [&["--token", secret][..], &["-t", secret], &["agent", "--token=K10abc::server:secret"]] {
        std::fs::remove_file(&file).unwrap();
        check(machine.install(&shell("dash"), &settings(""), args).unwrap(), false);
    }
}

#[test]
fn an_agent_that_was_installed_with_the_server_token_does_not_keep_it() {
    let machine = Machine::new();
    machine.publish("1");
    let (data, address) = (machine.path("server"), machine.host.outside_address.clone());
    let mut server = machine.host.outside(binary());
    server.args(["server", "--disable-agent", "--config=/dev/null", "--token=a-planted-secret", "--node-ip", &address]);
    server.arg("--data-dir").arg(&data).arg("--write-kubeconfig").arg(machine.path("server.yaml"));
    let server = Background(server.stderr(Stdio::null()).spawn().unwrap());
    let read = |path: PathBuf| std::fs::read_to_string(path).map_err(|error| error.to_string());
    let agent_token = assert_eventually!(120, "the server has its tokens", read(data.join("server/agent-token")));
    let url = format!("https://{address}:6443");
    for token in [read(data.join("server/node-token")).unwrap().trim(), "a-planted-secret"] {
        let install = || machine.install(&["dash"], &[("CORACLE_URL", &url), ("CORACLE_TOKEN", token)], &[]).unwrap();
        install();
        assert_eventually!(60, "the agent token replaces it", {
            let saved = read(machine.path("data/join-token"))?;
            if saved == agent_token { Ok(()) } else { Err(saved) }
        });
        let repeated = install();
        assert!(repeated.contains("nothing has changed"), "{repeated}");
        let copies = Command::new("grep").args(["-rlsaF", "a-planted-secret"]).arg(machine.path("data")).output();
        assert_eq!(String::from_utf8_lossy(&copies.unwrap().stdout), "");
    }
    for token in ["abcdef.0123456789abcdef", "a-planted-secret"] {
        let settings = [("CORACLE_URL", &*url), ("CORACLE_TOKEN", token), ("INSTALL_CORACLE_SKIP_START", "true")];
        machine.install(&["dash"], &settings, &[]).unwrap();
        assert_eq!(read(machine.path("data/join-token")).unwrap().trim(), token, "a changed token is saved");
    }
    drop(server);
    crate::run_dir::assert_no_leaks(crate::run_dir::uninstall(&data).as_slice());
}

#[test]
fn only_the_pinned_and_signed_release_is_installed() {
    let machine = Machine::new();
    machine.publish_file(STAND_IN);
    let openssl =
        |args: &[&str]| crate::harness::run(Command::new("openssl").args(args).current_dir(machine.dir.path()));
    for name in ["release", "other"] {
        openssl(&["ecparam", "-name", "prime256v1", "-genkey", "-noout", "-out", &format!("{name}.key")]);
        openssl(&["ec", "-in", &format!("{name}.key"), "-pubout", "-out", &format!("{name}.pub")]);
    }
    let release = format!("www/coracle-linux-{ARCH}");
    let sum = std::fs::read_to_string(machine.path(&release).with_extension("sha256")).unwrap();
    let (sum, key) = (&sum[..64], machine.path("release.pub").display().to_string());
    let (zeros, upper) = ("0".repeat(64), sum.to_uppercase());
    let start = ("INSTALL_CORACLE_SKIP_START", "true");
    let install = |shell: &str, setting| machine.install(&shell.split(' ').collect::<Vec<_>>(), &[start, setting], &[]);

    let pinned = install("dash", ("INSTALL_CORACLE_SHA256", &*zeros)).unwrap_err();
    assert!(pinned.contains(&format!("SHA-256 is {sum}, expected 0000")), "{pinned}");
    let short = install("dash", ("INSTALL_CORACLE_SHA256", "abc")).unwrap_err();
    assert!(short.contains("give the 64 hex digits"), "{short}");
    let unsigned = install("dash", ("INSTALL_CORACLE_PUBLIC_KEY", &key)).unwrap_err();
    assert!(unsigned.contains(".sig failed; nothing was installed"), "{unsigned}");
    let sign = |name: &str| openssl(&["dgst", "-sha256", "-sign", name, "-out", &format!("{release}.sig"), &release]);
    sign("other.key");
    let foreign = install("busybox sh", ("INSTALL_CORACLE_PUBLIC_KEY", &key)).unwrap_err();
    assert!(foreign.contains("is not signed with the given public key"), "{foreign}");
    let nonsense = install("dash", ("INSTALL_CORACLE_PUBLIC_KEY", "nonsense")).unwrap_err();
    assert!(nonsense.contains("neither a file nor the text"), "{nonsense}");
    assert!(!machine.installed());

    sign("release.key");
    let text = std::fs::read_to_string(&key).unwrap();
    let line: String = text.lines().filter(|line| !line.starts_with('-')).collect();
    for key in [&key, &text, &line] {
        install("busybox sh", ("INSTALL_CORACLE_PUBLIC_KEY", key)).unwrap();
        assert!(machine.installed());
        std::fs::remove_dir_all(machine.path("bin")).unwrap();
    }
    install("dash", ("INSTALL_CORACLE_SHA256", &*upper)).unwrap();
    // What is there already is held to the same.
    let there = [start, ("INSTALL_CORACLE_SKIP_DOWNLOAD", "true"), ("INSTALL_CORACLE_SHA256", &*zeros)];
    let there = machine.install(&["dash"], &there, &[]).unwrap_err();
    assert!(there.contains("INSTALL_CORACLE_SHA256 is 000"), "{there}");
}

#[test]
fn a_packed_release_is_unpacked_and_verified() {
    for (packer, extension) in [("xz", "xz"), ("gzip", "gz")] {
        let machine = Machine::new();
        let install = || machine.install(&["dash"], &[("INSTALL_CORACLE_SKIP_START", "true")], &[]);
        let file = machine.path("www").join(format!("coracle-linux-{ARCH}"));
        machine.publish_file(STAND_IN);
        std::fs::write(file.with_extension(extension), "damaged").unwrap();
        assert!(install().unwrap_err().contains("nothing was installed") && !machine.installed());

        crate::harness::run(Command::new(packer).arg("-f").arg(&file));
        install().unwrap();
        assert_eq!(std::fs::read(machine.path("bin/coracle")).unwrap(), STAND_IN);
    }
}

#[test]
fn an_error_names_a_secret_setting_as_it_was_given() {
    let machine = Machine::new();
    machine.publish("1");
    let flag = machine.install(&["dash"], &[], &["--alert-url", "nonsense"]).unwrap_err();
    assert!(flag.contains("--alert-url") && !flag.contains("CORACLE_ALERT_URL"), "{flag}");
    let variable = machine.install(&["dash"], &[("CORACLE_ALERT_URL", "nonsense")], &[]).unwrap_err();
    assert!(variable.contains("CORACLE_ALERT_URL"), "{variable}");
    // This is refused before any link to the directories of k3s is made.
    let settings = [("INSTALL_CORACLE_AS_K3S", "true"), ("K3S_URL", "http://10.0.0.1:6443")];
    let of_k3s = machine.install(&["dash"], &settings, &[]).unwrap_err();
    assert!(of_k3s.contains("K3S_URL is 'http://10.0.0.1:6443'"), "{of_k3s}");
}

#[test]
fn a_token_that_was_saved_without_a_restart_is_applied_by_the_next_run() {
    let machine = Machine::new();
    machine.publish("1");
    let install = |token, skip| {
        let settings = [("CORACLE_AGENT_TOKEN", token), ("INSTALL_CORACLE_SKIP_START", skip)];
        machine.install(&["dash"], &settings, &["--disable-agent"]).unwrap()
    };
    install("the-first-secret-of-agents", "");
    let pid = machine.pid();
    install("the-second-secret-of-agents", "true");
    assert_eq!(machine.pid(), pid);
    install("the-second-secret-of-agents", "");
    assert_ne!(machine.pid(), pid);
    let repeated = install("the-second-secret-of-agents", "");
    assert!(repeated.contains("nothing has changed"), "{repeated}");
}
