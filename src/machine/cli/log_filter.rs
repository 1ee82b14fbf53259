//! The filter of the log: `--verbose` and `CORACLE_LOG`.
//!
//! Log targets are Rust module paths. Filters in users' service files name the paths of earlier releases, so those remain as aliases.

use coracle_apimachinery::ordering::Order;
use tracing_subscriber::EnvFilter;

/// An alias, and the module that has the same submodules.
const MODULE_ALIASES: &[(&str, &str)] = &[
    ("coracle::admission", "coracle_admission"),
    ("coracle::apiserver::aggregation", "coracle_system_controllers::aggregation"),
    ("coracle::auth", "coracle_auth"),
    ("coracle::auth::legacy_token::controller", "coracle_system_controllers::token_secrets"),
    ("coracle::auth::signer", "coracle_system_controllers::signer"),
    ("coracle::catalog", "coracle_strategy::catalog"),
    ("coracle::cli::configuration", "coracle::configuration"),
    ("coracle::cli::k3s", "coracle::configuration::k3s"),
    ("coracle::component_config", "coracle_auth::component_config"),
    ("coracle::heavy", "coracle_storage::heavy"),
    ("coracle::lock", "coracle_node::lock"),
    ("coracle::metrics", "coracle_node::metrics"),
    ("coracle::node", "coracle_node"),
    ("coracle::process", "coracle_node::process"),
    ("coracle::programs", "coracle_node::programs"),
    ("coracle::scheduler", "coracle_scheduler"),
    ("coracle::server", "coracle_server"),
    ("coracle::server", "coracle_system_controllers"),
    ("coracle::server", "coracle_backup"),
    ("coracle::server::alerts", "coracle_alerts"),
    ("coracle::server::cluster_version", "coracle_upgrade::cluster_version"),
    ("coracle::server::upgrade", "coracle_upgrade"),
    ("coracle::shutdown", "coracle_node::shutdown"),
    ("coracle::storage", "coracle_storage"),
    ("coracle::strategy", "coracle_strategy"),
    ("coracle::webhook", "coracle_webhook"),
    ("coracle_agent::dns", "coracle_common::dns"),
    ("coracle_agent::dns", "coracle_network::dns"),
    ("coracle_agent::files", "coracle_common::files"),
    ("coracle_agent::findings", "coracle_common::findings"),
    ("coracle_agent::grpc", "coracle_common::grpc"),
    ("coracle_agent::huge_pages", "coracle_host::huge_pages"),
    ("coracle_agent::idmap", "coracle_host::idmap"),
    ("coracle_agent::image", "coracle_images"),
    ("coracle_agent::instance", "coracle_common::instance"),
    ("coracle_agent::join", "coracle_common::join"),
    ("coracle_agent::join::generation", "coracle_host::key_generation"),
    ("coracle_agent::kubelet::addresses", "coracle_host::addresses"),
    ("coracle_agent::kubelet::events", "coracle_host::events"),
    ("coracle_agent::kubelet::reads", "coracle_volumes::reads"),
    ("coracle_agent::link", "coracle_common::link"),
    ("coracle_agent::link::dial", "coracle_agent::servers::tunnels"),
    ("coracle_agent::net", "coracle_network"),
    ("coracle_agent::registry", "coracle_images::registry"),
    ("coracle_agent::runtime", "coracle_runtime"),
    ("coracle_agent::servers::name_server", "coracle_common::dns::name_server"),
    ("coracle_agent::servers::resolve", "coracle_common::dns::resolve"),
    ("coracle_agent::tls", "coracle_http::tls"),
    ("coracle_agent::tree", "coracle_host::tree"),
    ("coracle_agent::volume", "coracle_volumes"),
    ("coracle_agent::volume::mounts", "coracle_host::mounts"),
    ("coracle_agent::websocket", "coracle_http::websocket"),
    ("coracle_common::tls", "coracle_http::tls"),
    ("coracle_server", "coracle_backup"),
    ("coracle_server::alerts", "coracle_alerts"),
    ("coracle_server::cluster_version", "coracle_upgrade::cluster_version"),
    ("coracle_server::upgrade", "coracle_upgrade"),
];

/// An alias, and a crate with other submodules: every path below the alias selects the whole crate.
const CRATE_ALIASES: &[(&str, &str)] =
    &[("coracle::apiserver", "coracle_apiserver"), ("coracle_agent::kubelet", "coracle_kubelet")];

/// The filter for a count of `--verbose` and a value of `CORACLE_LOG`, and a warning if that value is invalid.
pub fn build(verbose: u8, variable: &str) -> (EnvFilter, Option<String>) {
    // A target is a prefix, so `coracle` selects every crate of the workspace.
    let default = match verbose {
        0 => "info,openraft=error",
        1 => "info,openraft=error,coracle=debug",
        _ => "debug",
    };
    if variable.trim().is_empty() {
        return (EnvFilter::new(default), None);
    }
    // Any word is a valid target, so a misspelled filter would otherwise hide all warnings. A level in the filter replaces this one.
    match EnvFilter::try_new(format!("warn,{}", expand_aliases(variable))) {
        Ok(filter) => (filter, None),
        Err(error) => {
            let warning = format!(
                "ignoring CORACLE_LOG={variable:?}: {error}; use a filter such as \"info,openraft=error,coracle_scheduler=debug\""
            );
            (EnvFilter::new(default), Some(warning))
        }
    }
}

/// Of two directives for one target the later one applies, so general aliases come first and the user's own directives last.
fn expand_aliases(filter: &str) -> String {
    let directives: Vec<&str> = filter.split(',').map(str::trim).collect();
    let mut parsed: Vec<(&str, &str)> = directives
        .iter()
        .map(|directive| directive.split_at(directive.find(['[', '=']).unwrap_or(directive.len())))
        .collect();
    parsed.order_by_key(|(target, _)| target.len());
    let mut expanded = Vec::new();
    for (target, rest) in parsed {
        expanded.extend(aliased_targets(target).into_iter().map(|path| path + rest));
    }
    expanded.extend(directives.into_iter().map(str::to_owned));
    expanded.join(",")
}

/// The targets that `target` selects only through an alias.
fn aliased_targets(target: &str) -> Vec<String> {
    let mut targets = Vec::new();
    for (aliases, has_same_submodules) in [(MODULE_ALIASES, true), (CRATE_ALIASES, false)] {
        for &(alias, path) in aliases {
            if alias.starts_with(target) {
                targets.push(path.to_owned());
            } else if let Some(submodule) = target.strip_prefix(alias).filter(|rest| rest.starts_with("::")) {
                targets.push([path, if has_same_submodules { submodule } else { "" }].concat());
            }
        }
    }
    targets.retain(|path| !path.starts_with(target));
    targets
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The debug messages that pass the filter, of one from each of several crates.
    fn selected(verbose: u8, variable: &str) -> String {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).with_ansi(false);
        tracing::subscriber::with_default(log.with_env_filter(build(verbose, variable).0).finish(), || {
            tracing::debug!(target: "coracle_apiserver::reading::watch", "watch");
            tracing::debug!(target: "coracle_auth::pki", "pki");
            tracing::debug!(target: "coracle_auth::rbac", "rbac");
            tracing::debug!(target: "coracle_scheduler", "scheduler");
            tracing::debug!(target: "coracle_agent::join", "join");
            tracing::debug!(target: "coracle_kubelet::worker", "worker");
            tracing::debug!(target: "coracle_network::proxy", "proxy");
            tracing::debug!(target: "hyper", "library");
        });
        let written = std::fs::read_to_string(file.path()).unwrap();
        written.lines().filter_map(|line| line.rsplit(' ').next()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_filter_without_a_level_keeps_the_warnings() {
        use tracing::level_filters::LevelFilter;
        let level = |variable| build(0, variable).0.to_string().split(',').find_map(|part| part.parse().ok());
        assert_eq!(level("coracle_schedular=debug"), Some(LevelFilter::WARN));
        assert_eq!(level("error"), Some(LevelFilter::ERROR));
    }

    #[test]
    fn filters_select_code_by_path_or_alias() {
        for (verbose, variable, expected) in [
            (0, "", ""),
            (1, "", "watch pki rbac scheduler join worker proxy"),
            (2, "", "watch pki rbac scheduler join worker proxy library"),
            (2, "info,coracle_scheduler=debug", "scheduler"),
            (0, "info, coracle::scheduler=debug", "scheduler"),
            (0, "coracle::apiserver=debug", "watch"),
            (0, "coracle::apiserver::watch=debug", "watch"),
            (0, "coracle::auth::pki=trace", "pki"),
            (0, "coracle_agent::kubelet=debug", "worker"),
            (0, "coracle_agent::net", "proxy"),
            (0, "coracle_agent=debug", "join worker proxy"),
            (0, "coracle_agent::net=debug,coracle_agent=info", "proxy"),
            (0, "coracle_kubelet=info,coracle_agent=debug", "join proxy"),
            (0, "coracle=debug,coracle_agent=info", "watch pki rbac scheduler"),
            (1, "coracle_auth=loud", "watch pki rbac scheduler join worker proxy"),
        ] {
            assert_eq!(selected(verbose, variable), expected, "{verbose} {variable}");
        }
    }

    #[test]
    fn only_an_invalid_filter_causes_a_warning() {
        let warning = build(0, "coracle::auth=loud").1.unwrap();
        assert!(warning.starts_with("ignoring CORACLE_LOG=\"coracle::auth=loud\": "), "{warning}");
        assert_eq!(build(0, "info,coracle::auth=debug").1, None);
    }

    #[test]
    fn paths_below_the_server_select_alerts_backups_and_upgrades() {
        for server in ["coracle::server", "coracle_server"] {
            for (module, path) in [
                ("", "coracle_alerts"),
                ("::alerts::sender", "coracle_alerts::sender"),
                ("", "coracle_backup"),
                ("", "coracle_upgrade"),
                ("::offsite", "coracle_backup::offsite"),
                ("::upgrade::leader", "coracle_upgrade::leader"),
            ] {
                assert!(aliased_targets(&format!("{server}{module}")).contains(&path.to_owned()), "{server}{module}");
            }
        }
    }
}
