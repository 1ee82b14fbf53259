//! Which settings of the old server a recovered one takes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use coracle_backup::offsite::destination::{Destination, IN_REPOSITORY};
use coracle_backup::offsite::index::ServerSettings;
use coracle_backup::offsite::options::{Key, Options, PASSPHRASE};
use coracle_node::DATA_DIR;
use coracle_schema::text::parse_bool;

use crate::configuration::CONFIG;
use crate::configuration::flags::s3;

/// The values by the name of their flag.
pub(super) type Flags = BTreeMap<String, Vec<String>>;

/// They located the old server and its cluster, or are part of the restored keys.
const SUPERSEDED: &str = "agent-token agent-token-file cluster-reset cluster-reset-restore-path config data-dir \
                          snapshot-passphrase-file token token-file";
/// They describe the old machine, or programs and devices that a new one lacks.
const OF_MACHINE: &str = "container-runtime-endpoint default-runtime fence-watchdog flannel-iface image-service-endpoint \
                          kms-endpoint node-external-dns node-internal-dns node-name provider-id resolv-conf server \
                          with-node-id witness";
/// They apply only if this machine has the address too.
const ADDRESSES: &str = "advertise-address bind-address controller-manager-bind-address kubelet-bind-address \
                         metrics-bind-address node-external-ip node-ip scheduler-bind-address service-proxy-metrics-address";
/// The S3 settings that say how copies are kept. The others say how to reach the service.
const S3_POLICY: [Key; 5] = [Key::Retention, Key::Sse, Key::SseKmsKeyId, Key::StorageClass, Key::Timeout];
const S3_VARIABLES: [(&str, Key); 3] = [
    ("AWS_ACCESS_KEY_ID", Key::AccessKey),
    ("AWS_SECRET_ACCESS_KEY", Key::SecretKey),
    ("AWS_SESSION_TOKEN", Key::SessionToken),
];

/// What the command and this machine contribute.
pub(super) struct Circumstances<'a> {
    pub data_dir: &'a Path,
    /// The folder of the point. `None` for a file that may have been copied anywhere.
    pub destination: Option<Destination>,
    pub s3: &'a Options,
    pub has_address: &'a dyn Fn(IpAddr) -> bool,
}

#[derive(Debug, Default)]
pub(super) struct Adapted {
    /// Those of the old server. A configuration that this machine has already takes precedence.
    pub kept: Flags,
    /// Those of the command, which take precedence over both.
    pub given: Flags,
    /// The flags and variables that are left out, and that the user may want to set anew.
    pub dropped: Vec<String>,
}

pub(super) fn adapt(old: &ServerSettings, now: &Circumstances<'_>) -> Adapted {
    let mut adapted = Adapted::default();
    for (name, values) in &old.flags {
        let is_local = |value: &String| value.split(',').all(|text| address(text).is_some_and(now.has_address));
        if has(OF_MACHINE, name) || (has(ADDRESSES, name) && !values.iter().all(is_local)) {
            adapted.dropped.push(name.clone());
        } else if !has(SUPERSEDED, name) {
            let moved = |value: &String| move_path(old, value.as_ref(), now.data_dir).display().to_string();
            adapted.kept.insert(name.clone(), values.iter().map(moved).collect());
        }
    }
    adapted.dropped.extend(old.variables.keys().filter(|name| name.to_uppercase().ends_with("_PROXY")).cloned());
    if !old.flags.contains_key(&s3::name_of(Key::AccessKey)) {
        for (variable, key) in S3_VARIABLES {
            adapted.kept.extend(old.variables.get(variable).map(|value| (s3::name_of(key), vec![value.clone()])));
        }
    }
    adapted.set_destination(old, now);
    adapted
}

impl Adapted {
    pub fn give(&mut self, name: &str, value: impl ToString) {
        self.kept.remove(name);
        self.given.insert(name.to_owned(), vec![value.to_string()]);
    }

    /// A server that had the parts of `backup-to` keeps them where they can name the destination: its volumes may be elsewhere.
    fn set_destination(&mut self, old: &ServerSettings, now: &Circumstances<'_>) {
        let Some(destination) = &now.destination else { return };
        let had_parts = last(old, "backup-to").is_none_or(|text| Destination::parse(text).is_err());
        if matches!(destination, Destination::S3 { .. }) {
            let policy = S3_POLICY.map(s3::name_of);
            self.kept.retain(|name, _| !name.starts_with(s3::PREFIX) || policy.contains(name));
        }
        for (key, value) in now.s3.values.iter().filter(|(key, _)| !matches!(key, Key::Bucket | Key::Folder)) {
            self.give(&s3::name_of(*key), value);
        }
        match destination {
            Destination::S3 { bucket, folder } if had_parts => {
                self.give(s3::PREFIX, true);
                self.give(&s3::name_of(Key::Bucket), bucket);
                self.give(&s3::name_of(Key::Folder), folder.trim_matches('/'));
            }
            Destination::Folder(folder) if had_parts && folder.ends_with(IN_REPOSITORY) => {
                self.give("volume-backup", folder.parent().unwrap_or(folder).display());
            }
            _ => {
                let is_off = |values: &[String]| values.last().and_then(|text| parse_bool(text)) == Some(false);
                self.kept.retain(|name, values| name != "volume-backup" || is_off(values));
                if matches!(destination, Destination::Folder(_)) {
                    self.kept.retain(|name, _| !name.starts_with(s3::PREFIX));
                }
                self.give("backup-to", destination);
            }
        }
    }
}

/// Turns the keys in the command's environment into settings, unless it has keys as flags.
pub(super) fn adopt_variables(s3: &mut Options) {
    if s3.get(Key::AccessKey).is_none() {
        for (variable, key) in S3_VARIABLES {
            s3.values.extend(s3.environment.get(variable).map(|value| (key, value.trim().to_owned())));
        }
    }
}

/// Which of the snapshot's `servers` a machine replaces: the one with its `host` name, or else the `author` of the point.
pub(super) fn replaced_server<'a>(servers: &[&'a str], host: &str, author: Option<&str>) -> Option<&'a str> {
    let find = |name: &str| servers.iter().copied().find(|server| *server == name);
    match servers {
        [only] => Some(only),
        _ => find(host).or_else(|| find(author?)),
    }
}

/// Otherwise the server token has sealed its copies.
pub(super) fn has_passphrase(old: &ServerSettings) -> bool {
    last(old, "snapshot-passphrase-file").is_some_and(|file| !file.is_empty()) || old.variables.contains_key(PASSPHRASE)
}

pub(super) fn is_witness(old: &ServerSettings) -> bool {
    last(old, "witness").and_then(parse_bool) == Some(true)
}

/// Where a file of the old server's settings belongs. `None` for its configuration, and for the files of settings that are left out.
pub(super) fn place_of(old: &ServerSettings, file: &Path, data_dir: &Path) -> Option<PathBuf> {
    let config = last(old, "config").unwrap_or(CONFIG);
    let left_out = old.flags.iter().filter(|(name, _)| has(SUPERSEDED, name) || has(OF_MACHINE, name));
    let is_left_out = left_out.flat_map(|(_, values)| values).any(|value| Path::new(value) == file);
    let is_config = file == Path::new(config) || file.starts_with(format!("{config}.d"));
    (!is_config && !is_left_out).then(|| move_path(old, file, data_dir))
}

/// A path below the old data directory moves with it.
fn move_path(old: &ServerSettings, path: &Path, data_dir: &Path) -> PathBuf {
    let rest = path.strip_prefix(last(old, "data-dir").unwrap_or(DATA_DIR));
    rest.map_or_else(|_| path.to_owned(), |rest| data_dir.join(rest))
}

fn last<'a>(settings: &'a ServerSettings, name: &str) -> Option<&'a str> {
    settings.flags.get(name)?.last().map(String::as_str)
}

fn has(list: &str, name: &str) -> bool {
    list.split(' ').any(|listed| listed == name)
}

fn address(text: &str) -> Option<IpAddr> {
    text.parse().ok().or_else(|| text.parse().ok().as_ref().map(SocketAddr::ip))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::configuration::flags::Start;
    use crate::configuration::sources::find_flag;

    fn old(line: &str) -> ServerSettings {
        let pairs = line.split(' ').filter_map(|flag| flag.split_once('='));
        let flags = pairs.map(|(name, value)| (name.to_owned(), vec![value.to_owned()])).collect();
        ServerSettings { flags, ..ServerSettings::default() }
    }

    /// The settings as one line, and those that are reported as dropped.
    fn adapted(flags: &str, destination: &str) -> (String, Vec<String>) {
        let s3 = Options { values: [(Key::Endpoint, "new".to_owned())].into(), ..Options::default() };
        let s3 = if destination.starts_with("s3:") { s3 } else { Options::default() };
        let now = Circumstances {
            data_dir: Path::new("/new"),
            destination: Destination::parse(destination).ok(),
            s3: &s3,
            has_address: &|address| address.is_unspecified(),
        };
        let Adapted { kept, given, dropped } = adapt(&old(flags), &now);
        let all = kept.iter().chain(&given).map(|(name, values)| format!("{name}={}", values.join(",")));
        (Vec::from_iter(all).join(" "), dropped)
    }

    #[test]
    fn what_describes_the_old_machine_is_dropped_or_moved() {
        let flags = "audit-log-path=/old/audit bind-address=0.0.0.0 data-dir=/old node-ip=192.0.2.1 server=https://s1 \
                     tls-san=shop token=secret";
        let (settings, dropped) = adapted(flags, "");
        assert_eq!(settings, "audit-log-path=/new/audit bind-address=0.0.0.0 tls-san=shop");
        assert_eq!(dropped, ["node-ip", "server"]);
    }

    #[test]
    fn the_destination_is_the_one_that_was_given_in_the_form_that_the_server_had() {
        let parts =
            "snapshot-s3=true snapshot-s3-bucket=a snapshot-s3-endpoint=old snapshot-s3-sse=AES256 volume-backup=s3";
        for (flags, destination, expected) in [
            ("backup-to=/a", "/b", "backup-to=/b"),
            ("backup-to=s3://a snapshot-s3-secret-key=old", "s3://b/c", "backup-to=s3://b/c/ snapshot-s3-endpoint=new"),
            ("volume-backup=/a", "/b/recovery-points", "volume-backup=/b"),
            (parts, "/b", "backup-to=/b"),
            (
                parts,
                "s3://b/c",
                "snapshot-s3-sse=AES256 volume-backup=s3 snapshot-s3=true snapshot-s3-bucket=b snapshot-s3-endpoint=new \
                 snapshot-s3-folder=c",
            ),
        ] {
            assert_eq!(adapted(flags, destination).0, expected, "{flags} at {destination}");
        }
    }

    #[test]
    fn keys_from_the_environment_never_mix_with_those_of_flags() {
        let environment = S3_VARIABLES.map(|(name, _)| (name.to_owned(), "variable".to_owned())).into();
        let without_flags = Options { environment, ..Options::default() };
        let with_flag = Options { values: [(Key::AccessKey, "flag".to_owned())].into(), ..without_flags.clone() };
        for (mut s3, expected) in [(without_flags, Some("variable")), (with_flag, None)] {
            adopt_variables(&mut s3);
            assert_eq!(s3.get(Key::SecretKey), expected);
        }
    }

    #[test]
    fn the_old_configuration_and_secrets_are_not_unpacked() {
        let old = old("data-dir=/old token-file=/old/join-token");
        let place = |file: &str| place_of(&old, file.as_ref(), "/new".as_ref());
        for file in [CONFIG, "/etc/coracle/config.yaml.d/a.yaml", "/old/join-token"] {
            assert_eq!(place(file), None, "{file}");
        }
        assert_eq!(place("/old/policy.yaml"), Some("/new/policy.yaml".into()));
        assert_eq!(place("/etc/coracle/registries.yaml"), Some("/etc/coracle/registries.yaml".into()));
    }

    #[test]
    fn a_machine_replaces_the_server_of_its_name_or_else_that_of_the_point() {
        assert_eq!(replaced_server(&["s1"], "n3", None), Some("s1"));
        assert_eq!(replaced_server(&["s1", "s2"], "n3", Some("s2")), Some("s2"));
        assert_eq!(replaced_server(&["s1", "s2"], "s1", Some("s2")), Some("s1"));
        assert_eq!(replaced_server(&["s1", "s2"], "n3", None), None);
    }

    #[test]
    fn every_listed_name_is_a_flag() {
        let cli = Start::command();
        for name in [SUPERSEDED, OF_MACHINE, ADDRESSES].iter().flat_map(|list| list.split(' ')) {
            assert!(find_flag(cli.find_subcommand("server").unwrap(), name).is_some(), "{name}");
        }
    }
}
