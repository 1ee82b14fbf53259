//! Runs the `sh` blocks of the guide's recovery procedures line by line. Only placeholders and paths are replaced, and the
//! harness stands in for `systemctl` and for the reader who confirms an uninstallation. A line whose comment says "on the machine"
//! runs on the host `NAME`.

use std::path::Path;

use super::{NO_AGENT, agree, key_file, listed, save, write};
use crate::cluster::hosts::{Cluster, Host, Role};
use crate::harness::binary;
use crate::offsite::Storage;

const CHECKOUT: &str = env!("CARGO_MANIFEST_DIR");

/// The blocks below a heading on a page of the guide.
fn blocks(page: &str, heading: &str) -> Vec<String> {
    let text = std::fs::read_to_string(Path::new(CHECKOUT).join("docs/guide").join(page)).unwrap();
    let (_, rest) = text.split_once(&format!("# {heading}\n")).unwrap_or_else(|| panic!("{page} lacks {heading}"));
    let blocks = rest.split("\n##").next().unwrap().split("```sh\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap().to_owned()).collect()
}

/// Runs a script in the host's directory, which has the binary, the installer and `config.yaml`.
fn shell(host: &Host, script: &str) -> String {
    let home = host.data_dir().parent().unwrap().to_owned();
    let prelude = r#"exec 2>&1; mkdir -p bin; touch config.yaml; ln -sf "$0" coracle; ln -sf "$1/install.sh" .
        test -e bin/coracle || ln -s "$0" bin/coracle"#;
    let mut shell = host.command("sh");
    shell.args(["-ec", &format!("{prelude}\n{script}")]).arg(binary().canonicalize().unwrap()).arg(CHECKOUT);
    shell.current_dir(&home).env_clear().env("HOME", &home).env("CORACLE_NODE_NAME", &host.name);
    shell.env("PATH", format!("{}/bin:{}", home.display(), std::env::var("PATH").unwrap()));
    shell.env("CORACLE_DATA_DIR", host.data_dir()).env("CORACLE_CONFIG_FILE", home.join("config.yaml"));
    shell.env("CORACLE_KUBECONFIG_OUTPUT", host.kubeconfig()).env("KUBECONFIG", host.kubeconfig());
    shell.env("INSTALL_CORACLE_BIN_DIR", home.join("bin")).env("INSTALL_CORACLE_SYSTEMD_DIR", home.join("systemd"));
    let output = shell.env("INSTALL_CORACLE_SKIP_SYSTEMD", "true").output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    println!("{}# {script}\n{text}", host.name);
    assert!(output.status.success(), "{script}: {text}");
    text
}

fn follow(cluster: &mut Cluster, host: usize, block: &str, values: &[(&str, &str)]) -> String {
    let (mut output, mut exports) = (String::new(), String::new());
    let block = block.replace("coracle uninstall", "coracle uninstall --yes");
    for (line, comment) in block.lines().map(|line| line.split_once('#').unwrap_or((line, ""))) {
        let fill = |word| values.iter().find(|(placeholder, _)| *placeholder == word).map_or(word, |(_, value)| *value);
        let words: Vec<&str> = line.split_whitespace().map(fill).collect();
        match words[..] {
            [] => {}
            ["systemctl", "stop", "coracle"] if !cluster.hosts[host].runs() => {}
            ["systemctl", "stop", "coracle"] => cluster.hosts[host].stop(),
            ["systemctl", "start", "coracle"] => cluster.start(host),
            ["export", ..] => exports = words.join(" ") + "\n",
            _ if comment.contains("on the machine") => {
                output += &shell(cluster.hosts.iter().find(|host| host.name == fill("NAME")).unwrap(), line);
            }
            _ => {
                let command = words.join(" ").replace("/usr/local/bin/", "bin/");
                output += &shell(&cluster.hosts[host], &format!("{exports}{command}"));
            }
        }
    }
    output
}

/// Empties the files in a directory of the server whose names begin with `prefix`.
fn damage(host: &Host, dir: &str, prefix: &str) {
    let entries = std::fs::read_dir(host.data_dir().join(dir)).unwrap().flatten();
    let files: Vec<_> = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix)).collect();
    assert!(!files.is_empty(), "{dir}/{prefix}");
    files.iter().for_each(|file| std::fs::write(file.path(), "").unwrap());
}

#[test]
fn a_restore_is_undone_with_its_volumes_and_a_damaged_server_is_restored_in_place() {
    let mut cluster = Cluster::of(1, 0, &[]);
    write(&cluster, 0, "early");
    let file = save(&cluster, 0);
    write(&cluster, 0, "late");
    cluster.apply(0, crate::cluster::storage::POD);
    cluster.kubectl(0, &["wait", "pod/p", "--for=condition=Ready", "--timeout=120s"]).unwrap();
    let volume = |cluster: &Cluster| cluster.kubectl(0, &["get", "pvc", "data", "-o", "jsonpath={.spec.volumeName}"]);
    let (name, data_dir) = (volume(&cluster).unwrap(), cluster.hosts[0].data_dir());
    let content = data_dir.join(format!("storage/{name}_default_data/content"));
    std::fs::write(&content, "kept").unwrap();

    let printed = follow(&mut cluster, 0, &blocks("backup.md", "Restore a snapshot")[0], &[("NAME", &file)]);
    agree(&cluster, &[0], &["early"]);
    crate::assert_eventually!(120, "the later pod is removed", {
        std::fs::read_dir(data_dir.join("agent/pods")).unwrap().next().map_or(Ok(()), |pod| Err(format!("{pod:?}")))
    });
    shell(&cluster.hosts[0], printed.lines().find_map(|line| line.strip_prefix("To undo this: ")).unwrap());
    agree(&cluster, &[0], &["early", "late"]);
    assert_eq!((volume(&cluster).unwrap(), std::fs::read(&content).unwrap()), (name, b"kept".to_vec()));
    let kept = listed(&cluster, 0, "before-restore");
    follow(&mut cluster, 0, &blocks("backup.md", "Undo a restore")[0], &[("before-restore-N-TIMESTAMP", &kept)]);
    agree(&cluster, &[0], &["early"]);

    write(&cluster, 0, "last");
    cluster.hosts[0].kill9();
    shell(&cluster.hosts[0], "echo 'tls-san: [' >config.yaml; coracle member list; coracle certificate check");
    let first = listed(&cluster, 0, "on-demand");
    follow(&mut cluster, 0, &blocks("backup.md", "List and delete snapshots")[0], &[("NAME", &first)]);
    assert!(!Path::new(&file).exists());
    damage(&cluster.hosts[0], "server/db", "member");
    damage(&cluster.hosts[0], "server/db/wal", "");
    let saved = listed(&cluster, 0, "pre-upgrade-s1");
    follow(&mut cluster, 0, &blocks("recovery.md", "Restore a damaged server")[0], &[("NAME", &saved)]);
    agree(&cluster, &[0], &["early", "last"]);
}

#[test]
fn a_lost_majority_is_recovered_and_machines_are_removed() {
    let mut cluster = Cluster::of(2, 0, &[]);
    let agent = cluster.add(Role::Agent, &[]);
    cluster.start(agent);
    write(&cluster, 0, "early");
    for host in [1, agent] {
        crate::cluster::agents::node_is(&mut cluster, 0, host, "True");
    }
    follow(&mut cluster, 0, &blocks("add-machines.md", "Remove an agent")[1], &[("NAME", "a1")]);
    cluster.hosts[1].kill9();
    cluster.hosts[0].coracle(&["snapshot", "verify", &save(&cluster, 0)]).unwrap();
    damage(&cluster.hosts[0], "server/db", "member.json");
    let printed = follow(&mut cluster, 0, &blocks("recovery.md", "Recover from a lost quorum")[0], &[]);
    assert!(printed.contains(&listed(&cluster, 0, "before-reset")), "{printed}");
    write(&cluster, 0, "late");
    assert!(shell(&cluster.hosts[1], "! coracle server --cluster-reset").contains("once is enough"));
    cluster.start(1);
    agree(&cluster, &[0, 1], &["early", "late"]);
    cluster.hosts[1].coracle(&["snapshot", "verify", &listed(&cluster, 1, "before-rejoin")]).unwrap();

    let decline = |command: &str| shell(&cluster.hosts[1], &format!("! echo n | script -qec '{command}' /dev/null"));
    assert!(decline("coracle uninstall").contains("no majority (1 of 2 servers)"));
    assert!(decline(&format!("coracle snapshot restore {}", save(&cluster, 1))).contains("[y/N]"));
    follow(&mut cluster, 0, &blocks("add-machines.md", "Remove a server")[0], &[("NAME", "s2")]);
    assert!(!shell(&cluster.hosts[1], "coracle uninstall --yes").contains("majority"));
    agree(&cluster, &[0], &["early", "late"]);
}

#[test]
fn a_backup_is_verified_drilled_and_restored_on_a_new_machine() {
    let mut cluster = Cluster::empty();
    let [old, new] = [(); 2].map(|()| cluster.add(Role::Server, &[NO_AGENT]));
    let storage = Storage::new(&mut cluster);
    let mut flags: Vec<_> = storage.flags().iter().map(|flag| flag.replace("site/one", "shop")).collect();
    flags.push(storage.passphrase_flag());
    cluster.hosts[old].flags.extend(flags.clone());
    cluster.start(old);
    cluster.wait_ready(old);
    write(&cluster, old, "early");
    let (file, key) = (save(&cluster, old), key_file(&cluster));
    let verified = cluster.hosts[old].coracle(&["snapshot", "verify", "s3://backups/shop/"]).unwrap();
    let sealed =
        storage.write("copy.sealed", storage.curl(&cluster, verified.split(' ').next().unwrap(), &[]).unwrap());
    let passphrase = storage.path("passphrase");
    let settings: Vec<_> = flags.iter().map(|flag| flag[2..].split_once('=').unwrap_or((&flag[2..], "true"))).collect();
    let setting = |suffix: &str| settings.iter().find(|(name, _)| name.ends_with(suffix)).unwrap().1;
    let values: [(&str, &str); 7] = [
        ("NAME.snapshot", &file),
        ("cluster.key", &key),
        ("NAME.sealed", &sealed),
        ("passphrase", &passphrase),
        ("HOST", &format!("{} --s3-endpoint-ca {}", setting("endpoint"), setting("endpoint-ca"))),
        ("AWS_ACCESS_KEY_ID=...", &format!("AWS_ACCESS_KEY_ID={}", setting("access-key"))),
        ("AWS_SECRET_ACCESS_KEY=...", &format!("AWS_SECRET_ACCESS_KEY={}", setting("secret-key"))),
    ];
    let without_settings = "export AWS_ACCESS_KEY_ID=... AWS_SECRET_ACCESS_KEY=...
        coracle snapshot restore s3://backups/shop/ --s3-endpoint HOST --passphrase-file passphrase
        coracle snapshot restore NAME.sealed --passphrase-file passphrase
        coracle uninstall";
    follow(&mut cluster, new, without_settings, &values);

    let config: String = settings.iter().map(|(name, value)| format!("{name}: {value}\n")).collect();
    std::fs::write(cluster.hosts[new].data_dir().with_file_name("config.yaml"), config).unwrap();
    let printed = follow(&mut cluster, new, &blocks("backup.md", "Verify a backup")[0], &values);
    assert_eq!(printed.matches("Secrets  1, all readable").count(), 3, "{printed}");
    assert!(!cluster.hosts[new].data_dir().exists());
    let (wrong, mut bytes) = (storage.write("wrong.key", "ab".repeat(32)), std::fs::read(&file).unwrap());
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    for (file, key, why) in [(&file, &wrong, "does not decrypt"), (&storage.write("flipped", bytes), &key, "checksum")]
    {
        let error = cluster.hosts[old].coracle(&["snapshot", "verify", file, "--cluster-key", key]).unwrap_err();
        assert!(error.contains(why), "{error}");
    }
    assert!(follow(&mut cluster, new, &blocks("backup.md", "Practise a restore")[0], &values).contains("secret/early"));

    cluster.hosts[old].kill9();
    let from_file = &blocks("recovery.md", "Restore from a local snapshot")[0];
    assert!(!follow(&mut cluster, new, from_file, &values).contains("drill"));
    agree(&cluster, &[new], &["early"]);
}
