//! The filter of the log: `--verbose` and `CORACLE_LOG`.

use tracing_subscriber::EnvFilter;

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
    match EnvFilter::try_new(format!("warn,{}", variable.split(',').map(str::trim).collect::<Vec<_>>().join(","))) {
        Ok(filter) => (filter, None),
        Err(error) => {
            let warning = format!(
                "ignoring CORACLE_LOG={variable:?}: {error}; use a filter such as \"info,openraft=error,coracle_scheduler=debug\""
            );
            (EnvFilter::new(default), Some(warning))
        }
    }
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
    fn filters_select_code_by_path() {
        for (verbose, variable, expected) in [
            (0, "", ""),
            (1, "", "watch pki rbac scheduler join worker proxy"),
            (2, "", "watch pki rbac scheduler join worker proxy library"),
            (2, "info,coracle_scheduler=debug", "scheduler"),
            (0, "info, coracle_scheduler=debug", "scheduler"),
            (0, "coracle_auth::pki=trace", "pki"),
            (0, "coracle=debug,coracle_agent=info", "watch pki rbac scheduler worker proxy"),
            (1, "coracle_auth=loud", "watch pki rbac scheduler join worker proxy"),
        ] {
            assert_eq!(selected(verbose, variable), expected, "{verbose} {variable}");
        }
    }

    #[test]
    fn only_an_invalid_filter_causes_a_warning() {
        let warning = build(0, "coracle_auth=loud").1.unwrap();
        assert!(warning.starts_with("ignoring CORACLE_LOG=\"coracle_auth=loud\": "), "{warning}");
        assert_eq!(build(0, "info,coracle_auth=debug").1, None);
    }
}
