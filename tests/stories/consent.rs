//! What cannot be undone needs a response or `--yes`, and covers only what was shown.

use std::io::{BufReader, Read, Write};
use std::path::Path;
use std::process::Stdio;

use crate::harness::{Host, Server, binary, run};

/// Runs a command on a terminal. `respond` gets the number of each question, from 0. Returns what the terminal has shown.
pub fn on_terminal(host: &Host, arguments: &str, data_dir: &Path, respond: &mut dyn FnMut(usize) -> String) -> String {
    let line = format!("'{}' {arguments} --data-dir '{}'", binary().display(), data_dir.display());
    let mut command = host.command("timeout");
    command.args(["300", "script", "-qc", &line, "/dev/null"]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut script = command.spawn().unwrap();
    let (mut input, mut shown, mut questions) = (script.stdin.take().unwrap(), Vec::new(), 0);
    for byte in BufReader::new(script.stdout.take().unwrap()).bytes() {
        shown.push(byte.unwrap());
        if shown.ends_with(b"[y/N] ") {
            writeln!(input, "{}", respond(questions)).unwrap();
            questions += 1;
        }
    }
    let shown = String::from_utf8(shown).unwrap();
    assert!(script.wait().unwrap().success(), "the command did not end: {shown}");
    shown
}

/// Agrees to the first question after `change`, and declines any other.
fn agree_after(change: impl Fn()) -> impl FnMut(usize) -> String {
    move |question| {
        if question > 0 {
            return "n".to_owned();
        }
        change();
        "y".to_owned()
    }
}

fn fill(folder: &Path, files: &[&str]) {
    for file in files.iter().map(|file| folder.join(file)) {
        std::fs::create_dir_all(file.parent().unwrap()).unwrap();
        std::fs::write(file, "").unwrap();
    }
}

#[test]
fn without_a_terminal_nothing_is_deleted_for_good() {
    let server = Server::start(&["--disable-agent"]);
    let saved = server.coracle(&["snapshot", "save"]);
    let file = Path::new(saved.split(' ').next().unwrap());
    let name = file.file_stem().unwrap().to_str().unwrap();
    let prune = ["snapshot", "prune", "--name=on-demand", "--keep=0"];
    for command in [&["uninstall"][..], &["snapshot", "delete", name], &prune, &["volume", "release", "data"]] {
        let refusal = server.coracle(command);
        assert!(refusal.contains("add --yes"), "{command:?}: {refusal}");
        assert!(file.exists(), "{command:?}");
    }
    let mut respond = agree_after(|| drop(server.coracle(&["snapshot", "save"])));
    let shown = on_terminal(&server.host, &prune.join(" "), &server.data_dir(), &mut respond);
    assert!(shown.contains("The list has changed"), "{shown}");
    assert!(file.exists());
    let shown = on_terminal(&server.host, &prune.join(" "), &server.data_dir(), &mut agree_after(|| {}));
    assert!(shown.contains("2 snapshots deleted"), "{shown}");
}

#[test]
fn a_question_about_snapshots_names_only_what_is_deleted() {
    let server = Server::start(&["--disable-agent"]);
    let [old, new] = [(); 2].map(|()| server.coracle(&["snapshot", "save"]).split(' ').next().unwrap().to_owned());
    let prune = ["snapshot", "prune", "--name=on-demand", "--keep=1"];
    let refusal = server.coracle(&prune);
    assert!(refusal.contains(&old), "{refusal}");
    assert!(!refusal.contains(&new), "{refusal}");
    let refusal = server.coracle(&["snapshot", "delete", &old]);
    assert!(refusal.contains("will be deleted for good:"), "{refusal}");
    let shown = on_terminal(&server.host, &prune.join(" "), &server.data_dir(), &mut agree_after(|| {}));
    assert!(shown.contains(&format!("deleted {old}")), "{shown}");
    let printed = server.coracle(&prune);
    assert!(printed.contains("0 snapshots deleted"), "{printed}");
    assert!(Path::new(&new).exists());
}

#[test]
fn only_a_yes_on_the_terminal_is_consent() {
    let (host, dir) = (Host::new(), tempfile::tempdir().unwrap());
    let files = ["server/coracle.pid", "storage/db/table"];
    fill(dir.path(), &files);
    let mut piped = host.command("sh");
    piped.args(["-c", r#"! yes | "$0" uninstall --data-dir "$1""#]).arg(binary()).arg(dir.path());
    let refusal = String::from_utf8(run(&mut piped).stderr).unwrap();
    assert!(refusal.contains("storage/db\n  To confirm that, add --yes"), "{refusal}");
    let end_of_input = "\u{4}";
    for response in ["", end_of_input, "yesterday"] {
        let shown = on_terminal(&host, "uninstall", dir.path(), &mut |_| response.to_owned());
        assert!(shown.contains("nothing was removed"), "{response:?}: {shown}");
    }
    run(host.command(binary()).args(["uninstall", "--keep-data", "--data-dir"]).arg(dir.path()));
    assert!(dir.path().join(files[1]).exists());
    let shown = on_terminal(&host, "uninstall", dir.path(), &mut |_| "Yes".to_owned());
    assert!(!dir.path().exists(), "{shown}");
}

#[test]
fn a_confirmed_pruning_frees_the_disk_while_s3_is_unusable() {
    let server = Server::start(&["--disable-agent"]);
    let saved = server.coracle(&["snapshot", "save"]);
    let prune = "snapshot prune --name=on-demand --keep=0 --s3";
    let shown = on_terminal(&server.host, prune, &server.data_dir(), &mut agree_after(|| {}));
    assert!(shown.contains("S3 was not changed"), "{shown}");
    assert!(!Path::new(saved.split(' ').next().unwrap()).exists(), "{shown}");
}

#[test]
fn a_volume_that_appears_during_the_question_needs_another_response() {
    for late in ["storage/late/table", "storage/.deleted/2/table"] {
        let (host, dir) = (Host::new(), tempfile::tempdir().unwrap());
        fill(dir.path(), &["server/coracle.pid", "storage/early/table", "storage/.deleted/1/table"]);
        let shown = on_terminal(&host, "uninstall", dir.path(), &mut agree_after(|| fill(dir.path(), &[late])));
        assert!(dir.path().join(late).exists(), "{shown}");
        assert_eq!(shown.matches("storage/early").count(), 2, "{shown}");
    }
}

/// Runs a script in a directory and a mount namespace of its own, whose mounts are shared as under systemd. Returns what it prints.
fn with_own_mounts(script: &str) -> String {
    let (host, dir) = (Host::new(), tempfile::tempdir().unwrap());
    let prepare = r#"exec 2>&1; mount -t tmpfs t "$1"; mount --make-shared "$1"; cd "$1"
        mkdir -p real/server; touch real/server/coracle.pid; ln -s real data"#;
    let mut command = host.command("unshare");
    command.args(["--mount", "sh", "-ec", &format!("{prepare}\n{script}")]).arg(binary().canonicalize().unwrap());
    String::from_utf8(run(command.arg(dir.path())).stdout).unwrap()
}

#[test]
fn uninstall_leaves_the_mounts_of_the_user_and_removes_those_of_pods() {
    for place in ["storage", "storage/pvc-1", "storage/pvc-1/media", "server/snapshots", "agent/containers"] {
        let output = with_own_mounts(&format!(
            r#"subpath=real/agent/pods/1/volume-subpaths/0
            mkdir -p disk real/{place} real/storage/pvc-1 $subpath; touch disk/photo real/server/cluster.key
            mount --rbind real/storage/pvc-1 $subpath
            mount --bind disk real/{place}
            "$0" uninstall --data-dir data || true
            "$0" uninstall --yes --data-dir data
            ls real/{place}/photo disk/photo
            test ! -e real/server/cluster.key
            test ! -e real/agent/pods"#
        ));
        let is_named = |line: &str| line.starts_with("not removed") && line.ends_with(place);
        assert!(output.lines().any(is_named), "{output}");
        let lists_volume = output.split("add --yes").next().unwrap().contains("storage/pvc-1");
        assert_eq!(lists_volume, place == "storage/pvc-1/media", "{output}");
    }
}

#[test]
fn a_reset_of_the_identity_leaves_the_mounts_of_the_user() {
    let output = with_own_mounts(
        r#"mkdir -p disk backup real/server/snapshots/share; echo kept >disk/photo; touch real/server/cluster.key
        mount --bind disk real/server/snapshots/share
        mount -t tmpfs t backup
        mkdir -p real/agent ssd; ln -s "$PWD/ssd" real/server/images
        "$0" reset-identity --backup backup/identity.tar.gz --data-dir data
        grep -q kept real/server/snapshots/share/photo
        test ! -e real/server/cluster.key
        tar -tzf backup/identity.tar.gz"#,
    );
    assert!(output.contains("real/server/snapshots/share\n"), "{output}");
    assert!(output.contains("/ssd\n"), "{output}");
    assert!(output.contains("\nserver/cluster.key\n"), "{output}");
    assert!(!output.contains("photo"), "{output}");
}
