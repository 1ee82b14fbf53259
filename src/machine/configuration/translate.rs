//! Merged settings become values of our flags, notes on what has no effect, and faults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::Arg;
use coracle_apimachinery::redact::mark_key;
use coracle_schema::text::resembles;
use coracle_server::cluster_settings::named::NONE;
use coracle_server::join::agreement::CLUSTER_COMPONENTS;

use super::file::files_in;
use super::sources::find_flag;
use super::value::{Layer, Origin, Value, is_list};
use super::{Note, Role};
use crate::configuration::flags::node::{ABSENT, MACHINE_COMPONENTS, TRAEFIK};
use crate::configuration::k3s::components::{self, Component};
use crate::configuration::k3s::keys::{self, Key, SERVERS_ONLY};
use crate::configuration::k3s::kubelet_config::Merged;
use crate::configuration::k3s::{Class, Meaning, containerd};

/// Flags that take a list as one text with commas.
const RANGES: [&str; 2] = ["cluster-cidr", "service-cidr"];
/// Keys of k3s for further ports of the API.
const PORTS: [&str; 2] = ["advertise-port", "supervisor-port"];
/// An unknown key with one of these words is an error, however it is spelled.
const PROTECTIVE: [&str; 5] = ["admission", "audit", "auth", "encrypt", "oidc"];
/// Where k3s looks for drop-ins of the kubelet's configuration, below the data folder.
const KUBELET_DROP_INS: &str = "agent/etc/kubelet.conf.d";

/// A bad value.
#[derive(Debug)]
pub struct Fault {
    /// Our flag that it was meant for; `None` if a member of a cluster starts without it in any case.
    pub flag: Option<String>,
    pub text: String,
}

/// The state of a translation.
pub struct Translation<'a> {
    role: Role,
    /// The command whose flags are set.
    command: &'a clap::Command,
    server: &'a clap::Command,
    pub flags: Layer,
    pub notes: BTreeMap<String, Note>,
    pub faults: Vec<Fault>,
    /// Whether the data folder is that of k3s, with the files that it generates.
    pub is_migration: bool,
}

impl<'a> Translation<'a> {
    pub fn new(role: Role, command: &'a clap::Command, server: &'a clap::Command) -> Self {
        Translation {
            role,
            command,
            server,
            flags: Layer::new(),
            notes: BTreeMap::new(),
            faults: Vec::new(),
            is_migration: false,
        }
    }

    /// Translates all settings: our own first, since those of k3s and of components yield to them.
    pub fn run(&mut self, settings: &Layer, data_dir: &Path) {
        for (name, values) in settings {
            if let Some(flag) = find_flag(self.command, name) {
                self.own(flag, values);
            }
        }
        for (name, values) in settings {
            let (None, Some(last)) = (find_flag(self.command, name), values.last()) else { continue };
            match keys::find(name) {
                Some(key) => self.foreign(key, values),
                None if find_flag(self.server, name).is_some() => self.note(last, Class::Moot, SERVERS_ONLY),
                None => self.unknown(name, last),
            }
        }
        for component in &components::ALL {
            let mut values = self.flags.remove(component.key).unwrap_or_default();
            values.retain(|value| !value.text.trim().is_empty());
            self.component(component, &values, data_dir);
        }
        self.disabled(data_dir);
        self.containerd(data_dir);
        // Only a k3s server writes this file. A first start would overwrite its tokens and certificates.
        let path = data_dir.join("server/tls/client-admin.key");
        if self.role == Role::Server && !self.is_migration && path.exists() {
            let value = Value::new("the data directory of k3s", "", Origin::File { path, line: 1 });
            let reason = "set another data-dir, or move the cluster with `coracle migrate`";
            self.note(&value, Class::Misleading, reason);
        }
    }

    /// k3s takes any name in `disable`. One that may mean a component or a manifest is left for the check of the flag.
    fn disabled(&mut self, data_dir: &Path) {
        let manifests = data_dir.join("server/manifests");
        let components = [&CLUSTER_COMPONENTS[..], &MACHINE_COMPONENTS, &[TRAEFIK, NONE, ""]].concat();
        let mut values = self.flags.remove("disable").unwrap_or_default();
        values.retain(|value| {
            let name = value.text.as_str();
            let named = Value { key: format!("disable {name}"), ..value.clone() };
            let is_meant = components.iter().any(|known| name.split(' ').any(|word| resembles(word, known)))
                || crate::configuration::flags::node::is_manifest(data_dir, name);
            if ABSENT.contains(&name) {
                if name != "metrics-server" {
                    self.note(&named, Class::Moot, "Coracle runs no pods for this component");
                }
            } else if !is_meant {
                self.note(&named, Class::Unsupported, "no component has this name; `coracle server --help` lists them");
                return false;
            }
            true
        });
        for name in [TRAEFIK, "coredns", "local-storage"] {
            let path = manifests.join(format!("{name}.yaml.skip"));
            if path.exists() && values.iter().all(|value| value.text != name) {
                let value = Value::new(&format!("skipping {name}"), "", Origin::File { path, line: 1 });
                if !self.is_migration {
                    self.note(&value, Class::Unsupported, "the component is built in; list it in `disable`");
                } else if self.role == Role::Server {
                    // The administrator has edited, replaced or declined the component.
                    let reason =
                        format!("it becomes `disable: {name}`, so what runs today keeps running, and you upgrade it");
                    self.note(&value, Class::Moot, &reason);
                    values.push(Value::new("disable", name, value.origin));
                }
            }
        }
        self.flags.insert("disable".to_owned(), values);
    }

    /// containerd's configuration is the weakest source. As in k3s, it does not apply to an external runtime.
    fn containerd(&mut self, data_dir: &Path) {
        if self.flags.contains_key("container-runtime-endpoint") {
            return;
        }
        if let Some(path) = containerd::handwritten_registry(data_dir) {
            let value = Value::new("certs.d", "", Origin::File { path, line: 1 });
            self.note(&value, Class::Unsupported, containerd::REGISTRIES);
        }
        let paths = containerd::files(data_dir);
        if paths.is_empty() {
            return;
        }
        let settings = containerd::read(&paths).unwrap_or_else(|error| {
            self.faults.push(Fault { flag: None, text: format!("containerd configuration {error}") });
            Vec::new()
        });
        let handlers = self.flags.remove("runtime-handler").unwrap_or_default();
        let stronger: Vec<String> = self.flags.keys().cloned().collect();
        for (meaning, value) in settings {
            match meaning {
                Meaning::Flag(name) if stronger.iter().all(|known| known != name) => self.set_weakly(name, &value),
                Meaning::NoEffect(class, reason) => self.note(&value, class, reason),
                _ => {}
            }
        }
        self.flags.entry("runtime-handler".to_owned()).or_default().extend(handlers);
    }

    /// Records that a setting has no effect. Of several values the gravest counts.
    pub fn note(&mut self, value: &Value, class: Class, reason: &str) {
        if self.notes.get(&value.key).is_none_or(|known| known.class < class) {
            self.notes.insert(value.key.clone(), Note { class, place: value.place(), reason: reason.to_owned() });
        }
    }

    fn own(&mut self, flag: &Arg, values: &[Value]) {
        let (name, Some(last)) = (flag.get_long().unwrap_or_default(), values.last()) else { return };
        let is_repeated_flag = last.origin == Origin::CommandLine;
        let is_dual_stack = |[one, other]: &[Value; 2]| {
            one.text.contains(':') != other.text.contains(':') && !one.text.contains(',') && !other.text.contains(',')
        };
        if is_list(flag) {
            values.iter().for_each(|value| self.set(flag, value));
        } else if RANGES.contains(&name)
            && (!is_repeated_flag || <&[Value; 2]>::try_from(values).is_ok_and(is_dual_stack))
        {
            let texts: Vec<&str> = values.iter().map(|value| value.text.trim()).collect();
            self.set(flag, &last.with_text(&texts.join(",")));
        } else if values.len() > 1 && !is_repeated_flag {
            let text = format!("{}: expected one value, found a list of {}", last.place(), values.len());
            self.faults.push(Fault { flag: Some(name.to_owned()), text });
        } else {
            self.set(flag, last);
        }
    }

    /// Adds a value to a list, or replaces the value of any other flag.
    fn set(&mut self, flag: &Arg, value: &Value) {
        let name = flag.get_long().unwrap_or_default().to_owned();
        match value.for_flag(flag) {
            Ok(values) if values.is_empty() => {}
            Ok(values) if is_list(flag) => self.flags.entry(name).or_default().extend(values),
            Ok(values) => drop(self.flags.insert(name, values)),
            Err(text) => self.faults.push(Fault { flag: (!value.is_dispensable).then_some(name), text }),
        }
    }

    /// The same for a setting that only stands for a flag: that flag's own value wins.
    fn set_weakly(&mut self, name: &str, value: &Value) {
        if let Some(flag) = find_flag(self.command, name).filter(|flag| is_list(flag) || !self.flags.contains_key(name))
        {
            self.set(flag, value);
        }
    }

    fn foreign(&mut self, key: Key, values: &[Value]) {
        let first = if key.takes_value { 0 } else { values.len().saturating_sub(1) };
        for value in values[first..].iter().filter(|value| !value.text.trim().is_empty()) {
            if !key.takes_value {
                match value.boolean() {
                    Ok(false) if !key.row.is_on_by_default() => continue,
                    Ok(_) => {}
                    Err(text) => return self.faults.push(Fault { flag: None, text }),
                }
            }
            match key.row.meaning(&value.text) {
                _ if key.is_for_servers && self.role == Role::Agent => self.note(value, Class::Moot, SERVERS_ONLY),
                _ if PORTS.contains(&key.name) && value.text.trim() == self.listen_port() => {
                    self.note(value, Class::Moot, "it is the same as https-listen-port");
                }
                _ if key.name == "etcd-arg" && value.text.contains("listen-metrics-urls") => self.store_metrics(value),
                _ if self.is_migration
                    && key.name == "helm-controller-arg"
                    && value.text.contains("default-job-image=") =>
                {
                    let image = value.text.split_once('=').map_or("", |(_, image)| image);
                    self.set_weakly("helm-job-image", &value.with_text(image));
                }
                Meaning::Flag(name) => self.set_weakly(name, value),
                // As in k3s, no schedule turns snapshots on again.
                Meaning::Switch(name, "") => drop(self.flags.insert(name.to_owned(), vec![value.with_text("")])),
                Meaning::Switch(name, text) => self.set_weakly(name, &value.with_text(text)),
                Meaning::Component => self.flags.entry(key.name.to_owned()).or_default().push(value.clone()),
                Meaning::NoEffect(class, reason) => self.note(value, class, reason),
            }
        }
    }

    /// A single address may be narrower than the one on which the store's port opens.
    fn store_metrics(&mut self, value: &Value) {
        if value.text.split(['=', ',', ' ']).any(|url| ["http://0.0.0.0:2381", "http://[::]:2381"].contains(&url)) {
            self.set_weakly("etcd-expose-metrics", &value.with_text("true"));
        } else {
            self.note(value, Class::Unsupported, "instead of listen-metrics-urls, etcd-expose-metrics opens port 2381");
        }
    }

    fn listen_port(&self) -> &str {
        let default = || find_flag(self.server, "https-listen-port")?.get_default_values().first()?.to_str();
        let given = self.flags.get("https-listen-port").and_then(|values| values.last());
        given.map(|value| value.text.as_str()).or_else(default).unwrap_or_default()
    }

    /// k3s skips any unknown key. A misspelling stays an error here, since the intended key may protect something.
    fn unknown(&mut self, name: &str, value: &Value) {
        let typed = name.trim_start_matches('-').to_lowercase();
        let likeness = |known: &&str| (strsim::jaro_winkler(&typed, known) * 1e6) as u32;
        let mut known: Vec<&str> = self.server.get_arguments().filter_map(Arg::get_long).collect();
        for key in keys::all() {
            known.push(key.name);
        }
        let meant = known.iter().copied().filter(|known| resembles(name, known)).max_by_key(likeness);
        let nearest = meant.or(known.into_iter().max_by_key(likeness)).unwrap_or_default();
        let command = self.command.get_name();
        let reason = format!("unknown key; the nearest is {nearest:?}, and `coracle {command} --help` lists all keys");
        let is_moot = find_flag(self.server, nearest).is_none()
            && keys::find(nearest).is_some_and(|key| matches!(key.row.meaning(""), Meaning::NoEffect(Class::Moot, _)));
        let is_protective = PROTECTIVE.iter().any(|word| typed.contains(word));
        // k3s runs without a misspelled key already. Any other may be a flag of a later k3s.
        let is_fault = match self.is_migration {
            true => meant.is_none() && is_protective,
            false => (meant.is_some() && !is_moot) || is_protective,
        };
        let reason =
            if self.is_migration && meant.is_none() { "Coracle does not know this key".to_owned() } else { reason };
        if is_fault {
            self.faults.push(Fault { flag: Some(name.to_owned()), text: format!("{}: {reason}", value.place()) });
        } else {
            self.note(value, Class::Unsupported, &reason);
        }
    }

    /// Of several values for one flag the last counts, as in the component; its configuration files come first.
    fn component(&mut self, component: &Component, arguments: &[Value], data_dir: &Path) {
        let mut given: Vec<(String, Value)> = arguments.iter().map(|value| component_flag(component, value)).collect();
        if component.key == "kubelet-arg" {
            given = self.with_kubelet_files(given, data_dir);
        }
        let stronger: Vec<String> = self.flags.keys().cloned().collect();
        for (name, value) in given {
            let flag = match (component.own_flag(&name, self.command), component.meaning(&name, &value.text)) {
                (Some(flag), _) => Some(flag),
                (None, Meaning::Flag(ours)) => find_flag(self.command, ours),
                (None, Meaning::NoEffect(class, reason)) => {
                    self.note(&value, class, reason);
                    None
                }
                (None, Meaning::Switch(..) | Meaning::Component) => None,
            };
            let is_free = |flag: &&Arg| is_list(flag) || !stronger.iter().any(|name| flag.get_long() == Some(name));
            if let Some(flag) = flag.filter(is_free) {
                self.set(flag, &value);
            }
        }
    }

    /// Puts the fields of the kubelet's configuration files in the place of the flags that name them.
    fn with_kubelet_files(&mut self, given: Vec<(String, Value)>, data_dir: &Path) -> Vec<(String, Value)> {
        let (naming, flags): (Vec<_>, Vec<_>) =
            given.into_iter().partition(|(name, _)| name == "config" || name == "config-dir");
        let named =
            |flag: &str| naming.iter().rfind(|(name, _)| name == flag).map(|(_, value)| PathBuf::from(&value.text));
        let mut paths = Vec::from_iter(named("config"));
        if let Some(folder) = named("config-dir") {
            if !folder.is_dir() {
                let text = format!("kubelet-arg config-dir {folder:?}: no such directory");
                self.faults.push(Fault { flag: None, text });
            }
            paths.extend(files_in(&folder, &["conf"]));
        }
        let own = data_dir.join(KUBELET_DROP_INS);
        paths.extend(if self.is_migration { drop_ins_of_k3s(&own) } else { files_in(&own, &["conf"]) });
        paths.retain(|path| !(self.is_migration && path.ends_with("00-k3s-defaults.conf")));
        let mut merged = if self.is_migration { Merged::of_k3s() } else { Merged::default() };
        for path in paths {
            if let Err(error) = merged.apply(&path) {
                self.faults.push(Fault { flag: None, text: format!("kubelet configuration {error}") });
            }
        }
        let fields = merged.into_fields().map(|field| {
            let origin = Origin::File { path: field.path, line: field.line };
            (field.flag, Value { is_dispensable: true, ..Value::new(&field.name, &field.value, origin) })
        });
        fields.chain(flags).collect()
    }
}

/// In the kubelet's order, with subfolders: k3s copies `config-dir` into one.
fn drop_ins_of_k3s(folder: &Path) -> Vec<PathBuf> {
    let mut paths = files_in(folder, &["conf"]);
    let entries = folder.read_dir().into_iter().flatten().flatten();
    for entry in entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())) {
        paths.extend(drop_ins_of_k3s(&entry.path()));
    }
    paths.sort();
    paths
}

/// The name and the value in `[--]NAME[=VALUE]`.
fn component_flag(component: &Component, argument: &Value) -> (String, Value) {
    let text = argument.text.trim().trim_start_matches('-');
    let (name, text) = text.split_once(['=', ' ']).unwrap_or((text, "true"));
    // k3s has `NAME+=VALUE` for adding to its own value; upstream's flags may be written with underscores.
    let name = name.trim_end_matches('+').replace('_', "-");
    let value = Value::new(&format!("{} {}", component.key, mark_key(&name)), text, argument.origin.clone());
    (name, value)
}
