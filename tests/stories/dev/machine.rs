//! A machine for `coracle dev`: a [`Host`] with a mount namespace, in which every change to `/etc`, `/run` and `/var` can be seen.

use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use coracle_common::instance::Instance;
use serde_json::Value;

use crate::assert_eventually;
use crate::harness::{Background, Host, binary};

/// Its resolver is on loopback, as that of systemd-resolved is. The overlay hides an installation on the real machine.
const SETUP: &str = r#"
cd "$0"
mkdir -m 755 etc etc-work lib log home bin clusters
mount -t tmpfs -o mode=755 run /run
mount -t overlay -o "lowerdir=/etc,upperdir=$0/etc,workdir=$0/etc-work" etc /etc
mount --bind lib /var/lib
mount --bind log /var/log
rm -rf /etc/resolv.conf /etc/coracle
echo nameserver 127.0.0.53 >/etc/resolv.conf
echo 0 >/proc/sys/net/ipv4/ip_forward
echo 0 >/proc/sys/net/ipv4/conf/all/accept_redirects
ln -s "$1" bin/coracle
touch ready
exec sleep infinity
"#;

const NETWORK: &str = r"
ip -o link | cut -d: -f2
ip -4 -o address
ip -4 route show table all
nft --stateless list ruleset
iptables-legacy-save | grep '^-' || true
grep -rs . /proc/sys/net/ipv4/conf /proc/sys/net/ipv4/ip_forward /proc/sys/net/ipv6/conf/*/forwarding | sort
";

const REST: &str = r#"
ss -Hltun | awk '{ print $1, $5 }' | sort
grep -F "$DIR" /proc/self/mountinfo
find /run "$DIR/etc" /var/lib /var/log "$CORACLE_DEV_DIR" "$HOME" -path "$HOME/.kube" -prune -o -print | sort
find "$HOME" -path "$HOME/.kube/*" | sort
pgrep --list-full --full "$CORACLE_DEV_DIR" || true
"#;

/// Dropping it removes its clusters.
pub struct Machine {
    holder: Background,
    dir: tempfile::TempDir,
}

impl Machine {
    pub fn on(host: &Host) -> Machine {
        let dir = tempfile::Builder::new().prefix("coracle-dev-").tempdir().unwrap();
        std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o755)).unwrap();
        let mut command = host.command("unshare");
        command.args(["--mount", "--propagation", "slave", "sh", "-ec", SETUP]).arg(dir.path());
        let holder = Background(command.arg(binary().canonicalize().unwrap()).stdin(Stdio::null()).spawn().unwrap());
        assert_eventually!(60, "the machine's mounts", dir.path().join("ready").metadata().map_err(|e| e.to_string()));
        Machine { holder, dir }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// A root shell, in which `$DIR` is the working directory.
    pub fn command(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--net", "--target", &self.holder.0.id().to_string()]);
        command.args(["sh", "-ec", &format!("cd \"$DIR\"\n{script}")]).stdin(Stdio::null()).env_clear();
        command.env("PATH", format!("{}:{}", self.path("bin").display(), std::env::var("PATH").unwrap()));
        command.env("DIR", self.dir.path()).env("HOME", self.path("home"));
        command.env("CORACLE_DEV_DIR", self.path("clusters")).env("KUBECACHEDIR", self.path("kubectl-cache"));
        command
    }

    /// The script's standard output, or all its output if it fails.
    pub fn try_run(&self, script: &str) -> Result<String, String> {
        let output = self.command(script).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout).trim_end().to_owned();
        if output.status.success() { Ok(printed) } else { Err(printed + &String::from_utf8_lossy(&output.stderr)) }
    }

    #[track_caller]
    pub fn run(&self, script: &str) -> String {
        match self.try_run(script) {
            Ok(printed) => printed,
            Err(printed) => panic!("{script}: {printed}"),
        }
    }

    /// Repeats the script until it succeeds.
    #[track_caller]
    pub fn eventually(&self, script: &str) -> String {
        assert_eventually!(120, script, self.try_run(script))
    }

    #[track_caller]
    pub fn assert_fails(&self, script: &str, expected: &str) {
        let printed = self.try_run(script).expect_err(script);
        assert!(printed.contains(expected), "{script} did not print {expected:?}: {printed}");
    }

    /// `coracle dev ls -o json`.
    pub fn clusters(&self) -> Value {
        serde_json::from_str(&self.run("coracle dev ls -o json")).unwrap()
    }

    /// Links, addresses, routes, firewall rules and settings.
    pub fn network(&self) -> String {
        self.run(NETWORK)
    }

    /// The network, and the sockets, mounts, files and processes.
    pub fn state(&self) -> String {
        self.network() + &self.run(REST)
    }

    /// The folders of a cluster's cgroup that exist.
    pub fn cgroups(&self, cluster: &str) -> Vec<PathBuf> {
        let name = format!("coracle-dev-{}", Instance::of(&self.path("clusters").join(cluster)).id());
        let hierarchies = std::fs::read_dir("/sys/fs/cgroup").unwrap().map(|entry| entry.unwrap().path());
        let folders = hierarchies.chain(["/sys/fs/cgroup".into()]).map(|hierarchy| hierarchy.join(&name));
        folders.filter(|folder| folder.exists()).collect()
    }

    /// A cgroup cannot be removed while it has a process, so this covers those of nodes and pods too.
    #[track_caller]
    pub fn assert_no_trace_of(&self, cluster: &str, before: &str) {
        assert_same(before, &self.state());
        assert_eq!(self.cgroups(cluster), Vec::<PathBuf>::new());
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = self.try_run("coracle dev ls; tail -n 15 clusters/*/*.log clusters/*/nodes/*.log");
            eprintln!("{}", logs.unwrap_or_else(|printed| printed));
        }
        let _ = self.try_run("coracle dev down --all");
    }
}

/// Shows only the lines that differ.
#[track_caller]
pub fn assert_same(before: &str, after: &str) {
    let only_in = |one: &str, other: &str| -> Vec<String> {
        one.lines().filter(|line| !other.lines().any(|it| it == *line)).map(str::to_owned).collect()
    };
    assert!(before == after, "gone: {:#?}\nnew: {:#?}", only_in(before, after), only_in(after, before));
}
