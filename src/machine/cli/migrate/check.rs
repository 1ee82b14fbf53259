//! `coracle migrate --check`: the objects of a cluster, and the settings of its machines.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use coracle_apimachinery::json::{text, text_at};
use coracle_migrate::installation::{self, Installation};
use coracle_migrate::network::Ingress;
use coracle_migrate::report::Report;
use coracle_migrate::source::Source;
use coracle_migrate::{check, containers, datastore, images, keys};
use coracle_node::DATA_DIR;
use serde_json::Value;

use super::settings;
use crate::cli::choice::{Effect, Request, choose};
use crate::cli::client::print_line;
use crate::cli::instance::Lookup;
use crate::cli::{check_config, terminal};
use crate::configuration::of_k3s::K3sSettings;
use crate::configuration::{Configuration, Role};

const NODES: &str = "/api/v1/nodes";
/// The annotation in which k3s publishes its command line and configuration file, without secrets.
const NODE_ARGS: &str = "k3s.io/node-args";

/// The flags of the command.
pub struct Options {
    pub kubeconfig: Option<PathBuf>,
    pub json: bool,
    pub allowed_drivers: Vec<String>,
}

/// Prints the report, and fails if something blocks.
///
/// # Errors
/// The cluster or k3s's files cannot be read.
pub async fn run(options: &Options) -> anyhow::Result<ExitCode> {
    let installed = if nix::unistd::geteuid().is_root() { settings::find() } else { Ok(None) };
    let k3s = installed.as_ref().ok().cloned().flatten();
    let mut found = match (k3s, &options.kubeconfig) {
        (Some(k3s), None) if k3s.role == installation::Role::Agent => {
            let mut found = Report::default();
            this_machine(&k3s, &mut found).await?.network().check_ports(Ingress::Undecided, &mut found)?;
            found.differs("not-checked", "Objects", "an agent cannot read them", "run the check on a server too");
            found
        }
        (mut k3s, named) => {
            let path = named.as_deref().or(k3s.as_ref().map(|k3s| k3s.kubeconfig.as_path()));
            let usual = Some(Path::new(settings::K3S_KUBECONFIG)).filter(|path| std::fs::File::open(path).is_ok());
            let path = path.or(usual.filter(|_| std::env::var_os("KUBECONFIG").is_none()));
            let choice = choose(&Request::new(&Lookup::new(None, None), path, None, Effect::Read));
            let paths = choice.and_then(|choice| choice.existing_files());
            if paths.is_err()
                && let Err(error) = installed
            {
                return Err(error);
            }
            let paths =
                paths.ok().context("no cluster was found; run this as root on a k3s server, or add --kubeconfig")?;
            let source = Source::open(&paths).await?;
            // The kubeconfig may be that of another cluster.
            if let Some(own) = k3s.as_ref().filter(|k3s| !paths.contains(&k3s.kubeconfig))
                && source.get(&format!("{NODES}/{}", own.node_name)).await?.is_none()
            {
                k3s = None;
            }
            Box::pin(report(&source, k3s.as_ref(), &options.allowed_drivers)).await?
        }
    };
    if let Err(error) = installed {
        found.blocks("unit", "k3s on this machine", format!("{error:#}"), "correct that, and repeat the check");
    }
    if options.json {
        terminal::print_json(&found)?;
    } else {
        found.to_string().lines().for_each(print_line);
    }
    Ok(if found.is_blocked() { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

/// Runs every check. `k3s` is this machine, if it belongs to the cluster.
///
/// # Errors
/// The cluster or k3s's files cannot be read.
pub async fn report(source: &Source, k3s: Option<&Installation>, allowed_drivers: &[String]) -> anyhow::Result<Report> {
    let mut report = Report::default();
    let mut options = check::Options { allowed_drivers: allowed_drivers.to_vec(), ..check::Options::default() };
    options.data_dirs.insert(coracle_volumes::k3s_paths::DATA_DIR.into());
    if source.version().contains("coracle") {
        report.blocks(
            "version",
            source.version(),
            "this cluster runs Coracle already",
            "see `coracle migrate --status`",
        );
    }
    let mut nodes = source.list(NODES).await?;
    if let Some(k3s) = k3s {
        let plan = this_machine(k3s, &mut report).await?;
        learn(&k3s.node_name, &plan.configuration, &mut options);
        options.data_dirs.insert(k3s.data_dir.clone());
        if k3s.role == installation::Role::Server {
            datastore::check(settings::datastore(k3s)?.as_ref(), &k3s.data_dir, datastore::COPY.as_ref(), &mut report);
        }
        options.network = (k3s.role == installation::Role::Server).then(|| plan.network());
        options.cluster_dns = plan.value("cluster-dns").map(str::to_owned);
        if nodes.extract_if(.., |node| node["metadata"]["name"] == k3s.node_name).count() == 0 && k3s.has_node {
            let remedy = format!("set node-name in {} to the name of this machine's Node", k3s.config.display());
            report.blocks("setting", format!("node-name {}", k3s.node_name), "the cluster has no such Node", remedy);
        }
    }
    let own = options.disabled.clone();
    nodes.iter().try_for_each(|node| other_machine(node, &mut options, &mut report))?;
    if k3s.is_some_and(|k3s| k3s.role == installation::Role::Server) {
        for name in options.disabled.difference(&own).filter(|name| settings::is_cluster_wide(name)) {
            let text = "only another server has it, and the list of the first server counts";
            report.differs("setting", format!("disable {name}"), text, "add it here to keep the component off");
        }
        options.disabled = own;
    }
    let text =
        "containers without a profile run as under k3s; `seccomp-default: true` turns on Coracle's usual default";
    report.unchanged("seccomp", "Seccomp", text);
    Box::pin(check::objects(source, &options, &mut report)).await?;
    if k3s.is_some() {
        options.network.unwrap_or_default().check_ports(check::ingress(&report), &mut report)?;
    }
    Ok(report)
}

/// The checks that need k3s's files.
///
/// # Errors
/// They cannot be read.
pub async fn this_machine(k3s: &Installation, report: &mut Report) -> anyhow::Result<settings::Plan> {
    super::preflight::check(k3s, report);
    if k3s.has_node {
        super::preflight::check_node(k3s, report);
    }
    keys::check(k3s, report);
    containers::check(k3s, report).await;
    coracle_migrate::network::check(&k3s.data_dir, report);
    Box::pin(images::check(k3s, DATA_DIR.as_ref(), report)).await;
    let plan = settings::plan(k3s, report)?;
    report_untested(&k3s.node_name, &plan.configuration, report);
    Ok(plan)
}

/// A machine that cannot follow must be found before the first server has moved.
fn other_machine(node: &Value, options: &mut check::Options, report: &mut Report) -> anyhow::Result<()> {
    let name = text_at(node, "/metadata/name");
    let remedy = "run `coracle migrate --check` there as root";
    report.differs(
        "not-checked",
        format!("Node {name}"),
        "its service, environment and files were not checked",
        remedy,
    );
    let kernel = check_config::kernel(text_at(node, "/status/nodeInfo/kernelVersion"));
    if let Some(lack) = kernel.lack {
        let text = format!("{lack}, and Coracle requires {}", kernel.name);
        report.blocks("machine", format!("Node {name}"), text, kernel.remedy);
    }
    let published = serde_json::from_str::<Vec<String>>(text(&node["metadata"]["annotations"], NODE_ARGS));
    let Some((command, arguments)) = published.as_deref().ok().and_then(<[String]>::split_first) else { return Ok(()) };
    let role = if command == "server" { Role::Server } else { Role::Agent };
    // No file exists below it.
    let configuration = K3sSettings::published(role, arguments)?.translate(Path::new("/dev/null"))?;
    settings::report_notes(&configuration, &format!("Node {name}: "), report);
    if configuration.value("container-runtime-endpoint").is_some() {
        let (subject, text) =
            (format!("Node {name}: --container-runtime-endpoint"), "only pods of k3s's own containerd can move");
        report.blocks("setting", subject, text, "drain the node, remove the setting and restart k3s");
    }
    report_untested(name, &configuration, report);
    learn(name, &configuration, options);
    Ok(())
}

fn report_untested(node: &str, configuration: &Configuration, report: &mut Report) {
    for (name, values) in &configuration.flags {
        values.iter().for_each(|value| check::untested::setting(node, name, &value.text, report));
    }
    configuration.notes.keys().for_each(|name| check::untested::setting(node, name, "", report));
}

/// Takes what the check of objects depends on.
fn learn(node: &str, configuration: &Configuration, options: &mut check::Options) {
    let values = |flag: &str| configuration.flags.get(flag).into_iter().flatten().map(|value| value.text.clone());
    options.disabled.extend(values("disable"));
    options.data_dirs.extend(values("data-dir").map(PathBuf::from).filter(|path| path.is_absolute()));
    if let Some(domain) = values("cluster-domain").next() {
        options.routes.cluster_domain = domain;
    }
    if values("system-reserved").chain(values("kube-reserved")).any(|text| text.contains("memory")) {
        options.nodes_with_reserves.insert(node.to_owned());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_published_settings_of_another_machine_are_checked() {
        let arguments =
            r#"["server","--token","********","--disable","traefik,x","--docker","true","--cluster-domain","lan"]"#;
        let node = serde_json::json!({"metadata": {"name": "two", "annotations": {NODE_ARGS: arguments}}});
        let (mut options, mut report) = (check::Options::default(), Report::default());
        other_machine(&node, &mut options, &mut report).unwrap();
        assert!(report.to_string().contains("Blocks the migration:\n  Node two: --docker [setting]"), "{report}");
        assert_eq!(Vec::from_iter(options.disabled), ["traefik"]);
        assert_eq!(options.routes.cluster_domain, "lan");
    }

    #[test]
    fn untested_settings_are_named() {
        for (flag, expected) in [
            ("--flannel-backend=wireguard-native", Some("WireGuard")),
            ("--flannel-backend=host-gw", Some("host-gw")),
            ("--flannel-backend=none", Some("CNI plug-in")),
            ("--flannel-backend=vxlan", None),
            ("--secrets-encryption", Some("encrypted Secrets")),
            ("--secrets-encryption=false", None),
            ("--kube-apiserver-arg=encryption-provider-config=/a", Some("encrypted Secrets")),
            ("--datastore-endpoint=********", Some("SQL")),
            ("--cluster-cidr=10.42.0.0/16,fd42::/56", Some("IPv6")),
            ("--cluster-cidr=10.52.0.0/16", None),
            ("--disable-kube-proxy", Some("kube-proxy")),
            ("--disable-agent", Some("without an agent")),
            ("--selinux", Some("SELinux")),
        ] {
            let arguments = format!(r#"["server","{flag}"]"#);
            let node = serde_json::json!({"metadata": {"name": "two", "annotations": {NODE_ARGS: arguments}}});
            let mut report = Report::default();
            other_machine(&node, &mut check::Options::default(), &mut report).unwrap();
            let found = report.items().iter().find(|item| item.code == "untested");
            match expected {
                Some(words) => assert!(found.is_some_and(|item| item.text.contains(words)), "{flag}: {report}"),
                None => assert_eq!(found, None, "{flag}"),
            }
        }
    }

    #[test]
    fn an_old_kernel_on_another_machine_blocks() {
        for (release, blocks) in [("5.4.0-216-generic", true), ("5.15.0", false)] {
            let node = serde_json::json!({"status": {"nodeInfo": {"kernelVersion": release}}});
            let mut report = Report::default();
            other_machine(&node, &mut check::Options::default(), &mut report).unwrap();
            assert_eq!(report.is_blocked(), blocks, "{report}");
        }
    }
}
