//! Flags of the audit log. Names and meaning are those of upstream's API server (`kube-apiserver-arg` of k3s).

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use coracle_apiserver::audit::log::{self, Format};
use coracle_apiserver::audit::policy::{API_VERSION, Policy};
use coracle_apiserver::audit::queue::Mode;
use coracle_apiserver::audit::rotate::Rotation;
use coracle_apiserver::audit::{Settings, webhook};
use coracle_apiserver::routing::deadline;
use coracle_http::kubeconfig::Kubeconfig;

use super::settings::Faults;

/// What is recorded, and where it goes. Any of the first four switches recording on.
#[derive(Debug, Args)]
#[command(next_help_heading = "Audit")]
pub struct AuditArgs {
    /// Record API requests in DATA/server/logs/audit.log, using the built-in policy
    #[arg(long, env = "CORACLE_AUDIT", value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    audit: bool,
    /// File containing an audit.k8s.io/v1 Policy that selects what to record (default: the built-in policy)
    #[arg(long, env = "CORACLE_AUDIT_POLICY_FILE", value_name = "FILE")]
    audit_policy_file: Option<PathBuf>,
    /// File to write audit events to; "-" selects standard output
    #[arg(long, env = "CORACLE_AUDIT_LOG_PATH", value_name = "FILE")]
    audit_log_path: Option<PathBuf>,
    /// Kubeconfig of the webhook that receives audit events
    #[arg(long, env = "CORACLE_AUDIT_WEBHOOK_CONFIG_FILE", value_name = "FILE")]
    audit_webhook_config_file: Option<PathBuf>,
    /// Days to keep rotated audit logs; 0 sets no limit
    #[arg(long, default_value_t = 30, value_name = "DAYS")]
    audit_log_maxage: u32,
    /// Number of rotated audit logs to keep; 0 keeps all
    #[arg(long, default_value_t = 10, value_name = "N")]
    audit_log_maxbackup: usize,
    /// Size in megabytes at which the audit log is rotated
    #[arg(long, default_value_t = 100, value_name = "MB")]
    audit_log_maxsize: u32,
    /// Compress rotated audit logs with gzip
    #[arg(long, value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    audit_log_compress: bool,
    /// Format of the audit log: json, or legacy for one line of text per event
    #[arg(long, value_enum, default_value = "json", value_name = "FORMAT", hide_possible_values = true)]
    audit_log_format: Format,
    /// Write mode of the audit log. batch: requests do not wait, and events are dropped if the disk cannot keep up;
    /// blocking: requests wait until their events are written; blocking-strict: requests also fail if the write fails
    #[arg(long, value_enum, default_value = "batch", value_name = "MODE", hide_possible_values = true)]
    audit_log_mode: Mode,
    /// Delivery mode of the audit webhook: batch, blocking or blocking-strict, as for --audit-log-mode
    #[arg(long, value_enum, default_value = "batch", value_name = "MODE", hide_possible_values = true)]
    audit_webhook_mode: Mode,
    #[command(flatten)]
    details: Details,
}

/// Flags that few need; they are not in the help.
#[derive(Debug, Args)]
struct Details {
    /// API version of the events in the audit log
    #[arg(long = "audit-log-version", hide = true, default_value = API_VERSION, value_parser = [API_VERSION])]
    _log_version: String,
    /// Number of events buffered for the audit log
    #[arg(long, hide = true, default_value_t = 10_000)]
    audit_log_batch_buffer_size: usize,
    /// Truncate oversized events in the audit log
    #[arg(long, hide = true, value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    audit_log_truncate_enabled: bool,
    /// Size in bytes above which an event in the audit log is truncated, if truncation is enabled
    #[arg(long, hide = true, default_value_t = 102_400)]
    audit_log_truncate_max_event_size: usize,
    /// API version of the events sent to the audit webhook
    #[arg(long = "audit-webhook-version", hide = true, default_value = API_VERSION, value_parser = [API_VERSION])]
    _webhook_version: String,
    /// Delay before the first retry of a failed request to the audit webhook
    #[arg(long, hide = true, alias = "audit-webhook-batch-initial-backoff", default_value = "10s")]
    audit_webhook_initial_backoff: String,
    /// Number of events buffered for the audit webhook
    #[arg(long, hide = true, default_value_t = 10_000)]
    audit_webhook_batch_buffer_size: usize,
    /// Maximum number of events in one request to the audit webhook
    #[arg(long, hide = true, default_value_t = 400)]
    audit_webhook_batch_max_size: usize,
    /// Maximum delay before an incomplete batch is sent to the audit webhook
    #[arg(long, hide = true, default_value = "30s")]
    audit_webhook_batch_max_wait: String,
    /// Truncate oversized events sent to the audit webhook
    #[arg(long, hide = true, value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = ArgAction::Set)]
    audit_webhook_truncate_enabled: bool,
    /// Size in bytes above which an event for the audit webhook is truncated, if truncation is enabled
    #[arg(long, hide = true, default_value_t = 102_400)]
    audit_webhook_truncate_max_event_size: usize,
    /// Maximum size in bytes of a batch sent to the audit webhook
    #[arg(long, hide = true, default_value_t = 10_485_760)]
    audit_webhook_truncate_max_batch_size: usize,
}

impl AuditArgs {
    /// Settings of the audit log; none when nothing is to be recorded.
    pub(super) fn check(&self, data_dir: &Path, faults: &mut Faults) -> Option<Settings> {
        let webhook = self.audit_webhook_config_file.as_deref().and_then(|file| self.webhook(file, faults));
        // A policy without a place for its events means the usual place.
        let has_webhook = self.audit_webhook_config_file.is_some();
        let by_default = self.audit || (self.audit_policy_file.is_some() && !has_webhook);
        let given = self.audit_log_path.clone().filter(|path| !path.as_os_str().is_empty());
        let path = given.or_else(|| by_default.then(|| data_dir.join("server/logs/audit.log")));
        if path.is_none() && !has_webhook {
            return None;
        }
        let policy = match &self.audit_policy_file {
            Some(file) => faults.check("audit-policy-file", &file.display().to_string(), Policy::read(file)),
            None => faults.check("audit", "true", Policy::built_in()),
        };
        let log = path.map(|path| self.log(path, faults));
        Some(Settings { policy: policy?, log, webhook })
    }

    fn log(&self, path: PathBuf, faults: &mut Faults) -> log::Settings {
        let details = &self.details;
        let (buffer, size) = (details.audit_log_batch_buffer_size, details.audit_log_truncate_max_event_size);
        positive("audit-log-maxsize", self.audit_log_maxsize as usize, faults);
        positive("audit-log-batch-buffer-size", buffer, faults);
        positive("audit-log-truncate-max-event-size", size, faults);
        log::Settings {
            path: Some(path).filter(|path| path != Path::new("-")),
            rotation: Rotation {
                size_max: u64::from(self.audit_log_maxsize) << 20,
                age_max_days: self.audit_log_maxage,
                backups_max: self.audit_log_maxbackup,
                compress: self.audit_log_compress,
            },
            format: self.audit_log_format,
            mode: self.audit_log_mode,
            buffer,
            event_size_max: details.audit_log_truncate_enabled.then_some(size),
        }
    }

    fn webhook(&self, file: &Path, faults: &mut Faults) -> Option<webhook::Settings> {
        let details = &self.details;
        let mut duration = |flag: &str, text: &str| -> Option<Duration> {
            let expected = "expected a duration such as \"10s\" or \"1m30s\"";
            faults.check(flag, text, deadline::parse(text).ok_or(expected))
        };
        let initial_backoff = duration("audit-webhook-initial-backoff", &details.audit_webhook_initial_backoff);
        let batch_wait = duration("audit-webhook-batch-max-wait", &details.audit_webhook_batch_max_wait);
        let (buffer, batch_max) = (details.audit_webhook_batch_buffer_size, details.audit_webhook_batch_max_size);
        let size = details.audit_webhook_truncate_max_event_size;
        positive("audit-webhook-batch-buffer-size", buffer, faults);
        positive("audit-webhook-batch-max-size", batch_max, faults);
        positive("audit-webhook-truncate-max-event-size", size, faults);
        let kubeconfig = faults.check("audit-webhook-config-file", &file.display().to_string(), Kubeconfig::read(file));
        Some(webhook::Settings {
            kubeconfig: kubeconfig?,
            initial_backoff: initial_backoff?,
            mode: self.audit_webhook_mode,
            buffer,
            batch_max,
            batch_wait: batch_wait?,
            batch_size_max: details.audit_webhook_truncate_max_batch_size,
            event_size_max: details.audit_webhook_truncate_enabled.then_some(size),
        })
    }
}

fn positive(flag: &str, value: usize, faults: &mut Faults) {
    let checked = if value > 0 { Ok(()) } else { Err("expected a positive number") };
    faults.check(flag, &value.to_string(), checked);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::flags::Start;
    use clap::Parser;

    fn parse(flags: &[&str]) -> anyhow::Result<Option<Settings>> {
        let argv = ["coracle", "server", "--node-name=n1", "--data-dir=/d"].iter().chain(flags);
        match Start::try_parse_from(argv)? {
            Start::Server(args) => Ok(crate::configuration::flags::settings::check(*args)?.audit),
            other @ Start::Agent(_) => anyhow::bail!("{other:?}"),
        }
    }

    #[test]
    fn one_flag_is_enough_and_none_records_nothing() {
        assert!(parse(&[]).unwrap().is_none());
        let log = |flags: &[&str]| parse(flags).unwrap().unwrap().log.unwrap();
        assert_eq!(log(&["--audit"]).path.unwrap(), Path::new("/d/server/logs/audit.log"));
        assert_eq!(log(&["--audit-log-path=/x/y.log"]).path.unwrap(), Path::new("/x/y.log"));
        let settings = log(&["--audit-log-path=-", "--audit-log-mode=blocking-strict", "--audit-log-format=legacy"]);
        assert_eq!((settings.path, settings.mode, settings.format), (None, Mode::BlockingStrict, Format::Legacy));
    }

    #[test]
    fn the_help_lists_them_and_no_others_under_their_heading() {
        let command = <Start as clap::CommandFactory>::command();
        let server = command.find_subcommand("server").unwrap();
        for flag in server.get_arguments().filter(|flag| !flag.is_hide_set()) {
            let name = flag.get_long().unwrap();
            assert_eq!(flag.get_help_heading() == Some("Audit"), name.starts_with("audit"), "{name}");
        }
    }

    #[test]
    fn a_broken_file_is_named_with_what_would_do() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name).display().to_string()
        };
        let policy = file("policy.yaml", "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Everything\n");
        let cluster = "clusters: [{name: a, cluster: {server: 'https://h', insecure-skip-tls-verify: true}}]\n\
                       contexts: [{name: a, context: {cluster: a}}]\ncurrent-context: a";
        let webhook = file("webhook.yaml", cluster);
        let flags = [format!("--audit-policy-file={policy}"), format!("--audit-webhook-config-file={webhook}")];
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let text = parse(&[&flags[..], &["--audit-webhook-batch-max-wait=soon"]].concat()).unwrap_err().to_string();
        for part in
            [&policy, "line 4", "one of None, Metadata", &webhook, "certificate-authority", "\"soon\"", "\"1m30s\""]
        {
            assert!(text.contains(part), "{part} is missing in: {text}");
        }
    }
}
