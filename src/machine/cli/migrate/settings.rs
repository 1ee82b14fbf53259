//! Finds k3s on this machine, and derives Coracle's configuration from its settings.

mod files;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::Context;
use coracle_common::files::write_durably;
use coracle_migrate::datastore::Datastore;
use coracle_migrate::installation::{self, Installation, Launch};
use coracle_migrate::network::K3sNetwork;
use coracle_migrate::report::Report;
use coracle_migrate::switch::files::share_disk;
use coracle_node::DATA_DIR;
use coracle_schema::text;
use coracle_server::join::agreement::CLUSTER_COMPONENTS;
use coracle_volumes::k3s_paths;

use self::files::Files;
use crate::configuration::CONFIG;
use crate::configuration::flags::node;
use crate::configuration::flags::node::TRAEFIK;
use crate::configuration::flags::settings::is_tls_san;
use crate::configuration::k3s::Class;
use crate::configuration::of_k3s::K3sSettings;
use crate::configuration::value::{Layer, Origin, Value};
use crate::configuration::{Checked, Configuration, Role, doubts};

/// The default path of k3s's kubeconfig.
pub(super) const K3S_KUBECONFIG: &str = "/etc/rancher/k3s/k3s.yaml";
/// The first line of the configuration file, by which a repeated migration recognizes it.
const HEADER: &str = "# Written by `coracle migrate` from the settings of k3s.\n";
/// Flags about k3s's own files and membership.
const OMITTED: &str = "agent-token agent-token-file cluster-reset cluster-reset-restore-path config data-dir server token \
    token-file with-node-id";
/// Unsupported settings without which nodes lose each other, clients their access, or static pods their source.
const ESSENTIAL: &str = "client-ca-file flannel-conf flannel-external-ip pod-manifest-path service-account-key-file \
    service-account-signing-endpoint service-account-signing-key-file staticPodPath tls-cert-file";

/// What Coracle gets from the settings of k3s.
pub struct Plan {
    root: PathBuf,
    /// With the paths of the originals, so that it can be checked before anything is written.
    pub(super) configuration: Configuration,
    /// With the paths of the copies.
    flags: Layer,
    token: Option<String>,
    environment: BTreeMap<String, String>,
    files: Files,
}

/// k3s on this machine.
///
/// # Errors
/// Several services run it, or its files cannot be read.
pub fn find() -> anyhow::Result<Option<Installation>> {
    find_below(Path::new("/"), &node::host_name()?)
}

fn find_below(root: &Path, host_name: &str) -> anyhow::Result<Option<Installation>> {
    let Some(launch) = installation::find(root, host_name)? else { return Ok(None) };
    let Launch { role, service, binary, arguments, environment, scripts } = launch;
    let settings =
        K3sSettings::read(role_of(role), &arguments, &environment, root.join("etc/rancher/k3s/config.yaml"))?;
    let data_dir = settings.value("data-dir").map_or_else(|| below(root, k3s_paths::DATA_DIR), |path| root.join(path));
    let configuration = settings.translate(&data_dir)?;
    let value = |flag: &str| configuration.value(flag).map(|value| value.text.clone());
    let path = |flag: &str, default: PathBuf| value(flag).map_or(default, |path| root.join(path));
    let mut node_name = value("node-name").as_deref().unwrap_or(host_name).to_lowercase();
    let has_node = value("disable-agent").is_none_or(|on| on != "true");
    if has_node && value("with-node-id").is_some_and(|on| on == "true") {
        node_name = format!("{node_name}-{}", text::read_trimmed(&root.join("etc/rancher/node/id"))?);
    }
    Ok(Some(Installation {
        kubelet_root: path("kubelet-root-dir", root.join("var/lib/kubelet")),
        storage_dir: path("default-local-storage-path", data_dir.join("storage")),
        kubeconfig: path("write-kubeconfig", below(root, K3S_KUBECONFIG)),
        port: value("https-listen-port").map_or(Ok(6443), |port| port.parse()).context("k3s's https-listen-port")?,
        server: value("server"),
        runtime_endpoint: value("container-runtime-endpoint"),
        config: settings.config,
        role,
        service,
        binary,
        arguments,
        environment,
        data_dir,
        node_name,
        has_node,
        scripts,
    }))
}

/// The datastore of a server, unless it is external.
///
/// # Errors
/// A file of k3s cannot be read.
pub fn datastore(k3s: &Installation) -> anyhow::Result<Option<Datastore>> {
    let settings = K3sSettings::read(role_of(k3s.role), &k3s.arguments, &k3s.environment, k3s.config.clone())?;
    Ok(Datastore::locate(&k3s.data_dir, settings.value("datastore-endpoint")))
}

/// Translates and checks the settings. Nothing is written.
///
/// # Errors
/// A file of k3s cannot be read.
pub fn plan(k3s: &Installation, report: &mut Report) -> anyhow::Result<Plan> {
    plan_below(Path::new("/"), k3s, report)
}

fn plan_below(root: &Path, k3s: &Installation, report: &mut Report) -> anyhow::Result<Plan> {
    installation::check(root, k3s, report)?;
    let settings = K3sSettings::read(role_of(k3s.role), &k3s.arguments, &k3s.environment, k3s.config.clone())?;
    let mut configuration = settings.translate(&k3s.data_dir)?;
    configuration.flags.entry("tls-san".to_owned()).or_default().retain_mut(|name| {
        name.text.make_ascii_lowercase();
        let is_valid = is_tls_san(&name.text);
        if !is_valid {
            let text = format!("{:?} is left out: it is neither a DNS name nor an address", name.text);
            report.differs("setting", name.place(), text, "write it without scheme and port");
        }
        is_valid
    });
    configuration.flags.retain(|name, values| !values.is_empty() && !is_among(OMITTED, name));
    let storage = k3s.storage_dir.display().to_string();
    for (name, text) in [("node-name", &k3s.node_name), ("default-local-storage-path", &storage)] {
        configuration.flags.insert(name.to_owned(), vec![Value::new(name, text, Origin::CommandLine)]);
    }
    let is_server = k3s.role == installation::Role::Server;
    for name in coracle_migrate::keys::serving_names(&k3s.data_dir).iter().filter(|_| is_server) {
        let names = configuration.flags.entry("tls-san".to_owned()).or_default();
        if names.iter().all(|known| known.text != *name) {
            names.push(Value::new("tls-san", name, Origin::CommandLine));
        }
    }
    let unconfined = vec![Value::new("seccomp-default", "false", Origin::CommandLine)];
    configuration.flags.entry("seccomp-default".to_owned()).or_insert(unconfined);
    let prefix = vec![Value::new("container-id-prefix", "containerd", Origin::CommandLine)];
    configuration.flags.entry("container-id-prefix".to_owned()).or_insert(prefix);
    if is_server && !configuration.flags.contains_key("authentication-config") {
        let off = vec![Value::new("anonymous-auth", "false", Origin::CommandLine)];
        configuration.flags.entry("anonymous-auth".to_owned()).or_insert(off);
    }
    let mut flags = configuration.flags.clone();
    let files = Files::collect(root, k3s, &settings.disabled(), &mut flags, report)?;
    let mut environment = k3s.environment.clone();
    environment.retain(|name, _| Configuration::reads_variable(name) || name == "TZ" || name.starts_with("SSL_CERT_"));
    for name in k3s.environment.keys().filter(|name| !name.starts_with("K3S_") && !environment.contains_key(*name)) {
        let remedy = "if it is still needed, add it to Coracle's unit with `systemctl edit`";
        report.differs("setting", format!("variable {name}"), "Coracle's service does not get it", remedy);
    }
    let in_file = || text::read_trimmed(settings.value("token-file")?.as_ref()).ok();
    let token = in_file().or(settings.value("token").map(str::to_owned));
    let plan = Plan { root: root.to_owned(), configuration, flags, token, environment, files };
    plan.report(k3s, report);
    Ok(plan)
}

impl Plan {
    /// Writes the configuration file and the copies of k3s's files. It can be repeated.
    ///
    /// # Errors
    /// A file cannot be read or written.
    pub fn write(&self) -> anyhow::Result<()> {
        let mut content = HEADER.to_owned();
        for (name, values) in &self.flags {
            // JSON is YAML, and needs no rules for quoting.
            let value = match &values[..] {
                [only] => serde_json::Value::from(only.text.as_str()),
                all => all.iter().map(|value| value.text.as_str()).collect(),
            };
            content += &format!("{name}: {value}\n");
        }
        let path = below(&self.root, CONFIG);
        write_durably(&path, content.as_bytes(), 0o600).with_context(|| format!("write {}", path.display()))?;
        self.files.write()
    }

    /// For a machine that joins. Its list of components would replace the one for which the objects were converted.
    pub fn follow_cluster(&mut self) {
        self.flags.retain(|name, values| {
            values.retain(|it| name != "disable" || !is_cluster_wide(&it.text));
            !values.is_empty()
        });
    }

    /// For an agent. That of k3s takes these settings from its servers, but Coracle reads them on each machine.
    pub fn follow_servers(&mut self, network: &K3sNetwork) {
        for (name, is_on) in [("kube-proxy", network.has_kube_proxy), ("network-policy", network.has_network_policy)] {
            if !is_on {
                let value = Value::new("disable", name, Origin::CommandLine);
                self.flags.entry("disable".to_owned()).or_default().push(value);
            }
        }
    }

    /// The variables for Coracle's service.
    pub fn environment(&self) -> &BTreeMap<String, String> {
        &self.environment
    }

    /// The last value of one of Coracle's flags.
    pub fn value(&self, flag: &str) -> Option<&str> {
        Some(&self.flags.get(flag)?.last()?.text)
    }

    /// The token that k3s is configured with. It is not written.
    pub fn k3s_token(&self) -> Option<&str> {
        self.token.as_deref()
    }

    /// The network of the cluster, if this is a server.
    pub fn network(&self) -> K3sNetwork {
        let default = K3sNetwork::default();
        let ranges =
            |flag: &str| self.value(flag)?.split(',').map(|it| it.trim().parse().ok()).collect::<Option<Vec<_>>>();
        let has = |name: &str| self.flags.get("disable").into_iter().flatten().all(|value| value.text != name);
        K3sNetwork {
            cluster_cidrs: ranges("cluster-cidr").unwrap_or(default.cluster_cidrs),
            service_cidrs: ranges("service-cidr").unwrap_or(default.service_cidrs),
            has_flannel: self.value("flannel-backend") != Some("none"),
            is_host_gw: self.value("flannel-backend") == Some("host-gw"),
            has_kube_proxy: has("kube-proxy"),
            has_network_policy: has("network-policy"),
            ..default
        }
    }

    /// The settings that Coracle would start with.
    ///
    /// # Errors
    /// Every fault in one message.
    pub fn check(&self) -> anyhow::Result<Checked> {
        let (mut configuration, data_dir) = (self.configuration.clone(), below(&self.root, DATA_DIR));
        let data_dir = Value::new("data-dir", &data_dir.to_string_lossy(), Origin::CommandLine);
        configuration.flags.insert(data_dir.key.clone(), vec![data_dir]);
        configuration.check()
    }

    fn report(&self, k3s: &Installation, report: &mut Report) {
        let names: Vec<&str> = self.flags.keys().chain(self.environment.keys()).map(String::as_str).collect();
        report.unchanged("setting", "Settings", names.join(", "));
        report_notes(&self.configuration, "", report);
        let refusal = self.check().err().map(|error| format!("{error:#}")).unwrap_or_default();
        let refusals = refusal.lines().map(str::trim).filter(|line| !line.is_empty() && !line.ends_with(':'));
        for fault in self.configuration.dropped.iter().map(String::as_str).chain(refusals) {
            let remedy = format!(
                "correct it in k3s's settings; {} may also have keys that only Coracle knows",
                k3s.config.display()
            );
            report.blocks("setting", "Settings", fault, remedy);
        }
        if self.value("snapshot-s3") == Some("true") && self.value("snapshot-passphrase-file").is_none() {
            let text = "the token does not restore Coracle's snapshots on a new machine";
            report.differs("setting", "etcd-s3", text, "add snapshot-passphrase-file; see docs/backup.md");
        }
        if k3s.role == installation::Role::Server {
            self.report_defaults(report);
        }
        let config = below(&self.root, CONFIG);
        // These would stop the first start. `config.yaml` will exist by then, so its neighbours do not.
        for doubt in doubts::of_file_name(&config.with_file_name("registries.yaml")) {
            if doubt.is_certain {
                report.blocks("file", "registries.yaml", doubt.text, "move it elsewhere until the migration has ended");
            }
        }
        if !text::read(&config).is_ok_and(|content| content.starts_with(HEADER)) {
            for path in [config.with_file_name("registries.yaml"), config].iter().filter(|path| path.exists()) {
                report.blocks("file", path.display(), "the migration would overwrite it", "move it elsewhere");
            }
        }
        if k3s.data_dir != below(&self.root, k3s_paths::DATA_DIR)
            || !share_disk(&k3s.data_dir, &below(&self.root, DATA_DIR))
        {
            let text = format!("volumes stay there, but Coracle keeps its state and images in {DATA_DIR}");
            let remedy = format!("if that disk is too small or too slow, first mount another at {DATA_DIR}");
            report.differs("setting", format!("data-dir {}", k3s.data_dir.display()), text, remedy);
        }
    }

    /// Reports what changes for a server that does not have a setting.
    fn report_defaults(&self, report: &mut Report) {
        if self.value("node-external-ip").is_some() && self.value("advertise-address").is_none() {
            let text = "k3s advertises node-external-ip, and Coracle the node's own address";
            report.differs(
                "setting",
                "advertise-address",
                text,
                "nodes try both; set it if other clients of the endpoints reach only the external one",
            );
        }
        let network = self.network();
        let has_ipv6 = network.has_flannel && network.cluster_cidrs.iter().any(|range| range.addr().is_ipv6());
        if has_ipv6 && !self.configuration.notes.contains_key("flannel-ipv6-masq") {
            let text = "pods reach other networks from their node's IPv6 address, instead of their own";
            report.differs("setting", "flannel-ipv6-masq", text, "admit the nodes' addresses there");
        }
    }
}

/// Reports the settings without effect. `prefix` names the machine, if it is another.
pub(super) fn report_notes(configuration: &Configuration, prefix: &str, report: &mut Report) {
    for (key, note) in &configuration.notes {
        let subject = format!("{prefix}{}", note.place);
        match note.class {
            Class::Moot if key.starts_with("skipping ") => {
                let file = format!("{}.yaml.skip", key.trim_start_matches("skipping "));
                let remedy = "to get the built-in component, delete the file; only those of the first server count";
                report.differs("skipped-component", file, &note.reason, remedy);
            }
            Class::Moot => report.unchanged("setting-not-needed", subject, format!("not needed: {}", note.reason)),
            _ if key == "datastore-endpoint" => report.differs(
                "setting",
                subject,
                "the state moves into Coracle's own store, which needs a majority of the servers",
                "keep the database until --finish, and back up with `coracle snapshot`; only three servers survive the loss of one",
            ),
            Class::Unsupported if !key.split(' ').any(|word| is_among(ESSENTIAL, word)) => {
                let remedy = "make sure that nothing depends on it; see docs/coming-from-k3s.md";
                report.differs("setting", subject, format!("it is left out: {}", note.reason), remedy);
            }
            _ => report.blocks("setting", subject, &note.reason, "make the cluster work without it, remove it and restart k3s"),
        }
    }
}

/// Whether a name in `disable` applies to all machines.
pub(super) fn is_cluster_wide(component: &str) -> bool {
    component == TRAEFIK || CLUSTER_COMPONENTS.contains(&component)
}

fn is_among(names: &str, name: &str) -> bool {
    names.split(' ').any(|known| known == name)
}

fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

fn role_of(role: installation::Role) -> Role {
    match role {
        installation::Role::Server => Role::Server,
        installation::Role::Agent => Role::Agent,
    }
}
