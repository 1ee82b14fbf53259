//! Runs the `sh` blocks of the README, the quick start and the tutorial unchanged, each page in one shell. A `text` block lists
//! lines that the block before it prints.
//!
//! The two machines are the ends of a [`Host`]'s link. Variables move their files into temporary folders, and shell
//! code replaces `sudo` and `ssh`. `tests/node-add` uses the real programs.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::harness::{Host, binary, run};

const CHECKOUT: &str = env!("CARGO_MANIFEST_DIR");
const SEPARATOR: &str = "--- end of block ---";

/// Precedes a page's commands. `ENTER_SECOND` is the command that enters the second machine's network namespace.
const PRELUDE: &str = r#"
exec 2>&1
cat >"$MACHINES/log-in" <<'END'
log_in() {
    export HOME="$MACHINES/$1" CORACLE_NODE_NAME="$1" CORACLE_CONFIG_FILE=/dev/null
    export CORACLE_DATA_DIR="$HOME/data" CORACLE_KUBECONFIG_OUTPUT="$HOME/kubeconfig"
    export INSTALL_CORACLE_BIN_DIR="$HOME/usr/local/bin" INSTALL_CORACLE_SYSTEMD_DIR="$HOME/systemd"
    export INSTALL_CORACLE_SKIP_SYSTEMD=true PATH="$INSTALL_CORACLE_BIN_DIR:$PATH"
    unset INSTALL_CORACLE_SKIP_DOWNLOAD
    mkdir -p "$INSTALL_CORACLE_BIN_DIR"
}
END
. "$MACHINES/log-in"
export CORACLE_DEV_DIR="$MACHINES/dev" CONTAINERS_STORAGE_CONF="$MACHINES/storage.conf"
cat >"$CONTAINERS_STORAGE_CONF" <<END
[storage]
driver = "vfs"
graphroot = "$MACHINES/buildah"
runroot = "$MACHINES/buildah-run"
END
sudo() {
    case $* in
    # The tests would run themselves.
    tests/run) test -x tests/run ;;
    # Without --data-dir, the command could select an installation of the machine that runs the tests.
    'coracle uninstall') "$@" --yes --data-dir "$CORACLE_DATA_DIR" ;;
    'coracle dashboard') until_link "$@" ;;
    *) "$@" ;;
    esac
}
until_link() {
    "$@" >"$HOME/link" &
    until grep -s 'http://127.0.0.1:' "$HOME/link"; do kill -0 $!; sleep 0.1; done
    kill $!
    wait $! || true
}

log_in one
cat >"$INSTALL_CORACLE_BIN_DIR/ssh" <<'END'
#!/bin/sh -e
shift $(($# - 2))
test "$1" = root@192.0.2.2
. "$MACHINES/log-in"
log_in two
TMPDIR=$HOME exec $ENTER_SECOND sh -c "$2"
END
chmod +x "$INSTALL_CORACLE_BIN_DIR/ssh"
# `images push` must not contact an engine of the machine that runs the tests.
for engine in docker podman; do ln -s /bin/false "$INSTALL_CORACLE_BIN_DIR/$engine"; done
ln -s "$BINARY" "$INSTALL_CORACLE_BIN_DIR/coracle"
export INSTALL_CORACLE_SKIP_DOWNLOAD=true BUILDAH_ISOLATION=chroot
"#;

/// The README assumes that its reader has built an image.
const OWN_IMAGE: &str = r#"
container=$(buildah from scratch)
buildah copy "$container" /bin/busybox /busybox
buildah config --cmd '/busybox sleep 1000' "$container"
buildah commit --rm "$container" app:1
"#;

struct Step<'a> {
    commands: &'a str,
    expected: &'a str,
}

fn steps(page: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        match block.split_once('\n').unwrap() {
            ("sh", commands) => steps.push(Step { commands, expected: "" }),
            ("text", expected) => steps.last_mut().unwrap().expected = expected,
            (language, _) => panic!("a block of {language:?} would not be tested; use sh or text"),
        }
    }
    steps
}

/// The words of a line, without those that differ between runs or releases: ages, pod names and versions.
fn stable_words(line: &str) -> Vec<&str> {
    let is_age = |word: &str| word.starts_with(|c: char| c.is_ascii_digit()) && word.ends_with(['s', 'm']);
    let varies = |word: &str| is_age(word) || word.starts_with("web-") || word.starts_with("v1.");
    line.split_whitespace().map(|word| if varies(word) { "*" } else { word }).collect()
}

/// Two machines with the tutorial's addresses. Dropping them removes their throw-away clusters and both instances.
struct Machines {
    host: Host,
    dir: tempfile::TempDir,
}

impl Machines {
    fn new() -> Machines {
        let host = Host::new();
        let script = "ip -4 address flush dev eth0; ip address add $0/24 dev eth0; ip route replace default dev eth0";
        run(host.command("sh").args(["-ec", script, "192.0.2.1"]));
        run(host.outside("sh").args(["-ec", script, "192.0.2.2"]));
        Machines { host, dir: tempfile::Builder::new().prefix("coracle-tutorial-").tempdir().unwrap() }
    }

    fn first_data_dir(&self) -> PathBuf {
        self.dir.path().join("one/data")
    }

    /// Runs the steps in order, and checks that each prints its expected lines.
    fn follow(&self, steps: &[Step<'_>]) {
        let script: Vec<&str> = steps.iter().map(|step| step.commands).collect();
        let output = self.run(&script.join(&format!("echo '{SEPARATOR}'\n")));

        println!("{output}");
        assert_eq!(output.split(SEPARATOR).count(), steps.len());
        for (step, printed) in steps.iter().zip(output.split(SEPARATOR)) {
            let mut lines = printed.lines().map(stable_words);
            for expected in step.expected.lines() {
                let is_printed = lines.any(|line| line == stable_words(expected));
                assert!(is_printed, "{}did not print {expected:?}:{printed}", step.commands);
            }
        }
    }

    /// The output of a script on the first machine, which must succeed.
    fn run(&self, script: &str) -> String {
        let second = self.host.outside("env");
        let enter: Vec<_> = std::iter::once(second.get_program()).chain(second.get_args()).collect();
        let mut shell = self.host.command("timeout");
        shell.args(["900", "sh", "-ec", &format!("{PRELUDE}{script}")]).current_dir(CHECKOUT).stdin(Stdio::null());
        shell.env_clear().env("PATH", std::env::var_os("PATH").unwrap()).env("MACHINES", self.dir.path());
        shell.env("BINARY", binary().canonicalize().unwrap());
        shell.env("ENTER_SECOND", enter.join(std::ffi::OsStr::new(" ")));
        let output = shell.output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{text}\n{}", output.status);
        text
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        let _ = self
            .host
            .command(binary())
            .args(["dev", "down", "--all", "--dir"])
            .arg(self.dir.path().join("dev"))
            .output();
        for (name, mut coracle) in [("two", self.host.outside(binary())), ("one", self.host.command(binary()))] {
            let _ = coracle
                .args(["uninstall", "--yes", "--data-dir"])
                .arg(self.dir.path().join(name).join("data"))
                .output();
        }
    }
}

fn read(path: &str) -> String {
    std::fs::read_to_string(Path::new(CHECKOUT).join(path)).unwrap()
}

pub fn page() -> String {
    read("docs/guide/tutorial.md")
}

/// Follows a page that begins with an installation and ends with its removal.
fn follow_to_uninstall(path: &str) {
    let page = read(path);
    let mut steps = steps(&page);
    assert!(steps[0].commands.contains("install.sh --quickstart"), "{path} must begin with the installation");
    steps.insert(0, Step { commands: OWN_IMAGE, expected: "" });

    let machines = Machines::new();
    machines.follow(&steps);
    assert!(!machines.first_data_dir().exists(), "{path} must end with `coracle uninstall`");
}

#[test]
fn the_commands_of_the_readme_work_in_their_order() {
    follow_to_uninstall("README.md");
}

#[test]
fn the_commands_of_the_quick_start_print_what_it_shows() {
    follow_to_uninstall("docs/guide/quick-start.md");
}

/// The quick start's Ingress has port 80. A Service gets its address without pods, so the example's images are not needed.
#[test]
fn the_larger_example_gets_an_address_after_the_quick_start() {
    Machines::new().run(
        "./install.sh --quickstart
        coracle kubectl apply -f examples/miniflux.yaml
        coracle kubectl -n news wait service/miniflux --for 'jsonpath={.status.loadBalancer.ingress[0].ip}=192.0.2.1' --timeout 60s",
    );
}

/// The last section needs restic, so a story of `volumes` runs the whole page.
#[test]
fn the_commands_of_the_tutorial_print_what_it_shows() {
    follow(page().split_once("## Back up the volume").unwrap().0, &|_| {});
}

/// `prepare` gets the first machine's data directory before its first start.
pub fn follow(page: &str, prepare: &dyn Fn(&Path)) {
    run(Command::new("buildah").arg("--version"));
    let steps = steps(page);
    assert!(steps.last().is_some_and(|step| !step.expected.is_empty()), "the tutorial must end with a result");

    let first_half = page.split_once("coracle dev down").unwrap().0;
    assert!(!first_half.contains("install.sh"), "the first half must need no installation");
    assert!(!first_half.contains("SECOND"), "the first half must need one machine");

    let machines = Machines::new();
    prepare(&machines.first_data_dir());
    machines.follow(&steps);
}
