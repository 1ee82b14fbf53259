//! The flags of alerts and of the heartbeat.

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use coracle_alerts::heartbeat::Heartbeat;
use coracle_alerts::{Format, Receiver};
use coracle_http::tls::{self, Trust};

use super::node::secret;
use super::settings::{Faults, domain_name};

const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_hours(24);

/// Where a server posts lasting problems, and where it reports that the cluster works.
#[derive(Debug, Args)]
#[command(next_help_heading = "Alerts")]
pub struct AlertArgs {
    /// URL of Alertmanager, an ntfy topic or a Slack-compatible hook that is notified when a problem begins and ends; may
    /// contain USER:PASSWORD@ or :TOKEN@. Set it on every server
    #[arg(long, env = "CORACLE_ALERT_URL", value_name = "URL", hide_env_values = true)]
    alert_url: Option<String>,
    /// File containing the alert URL
    #[arg(long, env = "CORACLE_ALERT_URL_FILE", value_name = "FILE")]
    alert_url_file: Option<PathBuf>,
    /// Form of the alerts: alertmanager, ntfy or slack (default: derived from the URL)
    #[arg(long, env = "CORACLE_ALERT_FORMAT", value_name = "FORMAT")]
    alert_format: Option<Format>,
    /// How long a problem must last before it is posted, and be gone before its end is (default: 5m)
    #[arg(long, env = "CORACLE_ALERT_AFTER", value_parser = super::control_plane::positive_duration, value_name = "TIME")]
    alert_after: Option<Duration>,
    /// Name of the cluster in alerts (default: the name of the first server that posts one)
    #[arg(long, env = "CORACLE_ALERT_CLUSTER_NAME", value_name = "NAME")]
    alert_cluster_name: Option<String>,
    /// File containing additional CA certificates in PEM, for the connections to the receivers of alerts and of the heartbeat
    #[arg(long, env = "CORACLE_ALERT_CA_FILE", value_name = "FILE")]
    alert_ca_file: Option<PathBuf>,
    /// Ping URL of Healthchecks or push URL of Uptime Kuma, which is requested while a write commits and a node is Ready. Set it on
    /// every server
    #[arg(long, env = "CORACLE_HEARTBEAT_URL", value_name = "URL", hide_env_values = true)]
    heartbeat_url: Option<String>,
    /// File containing the heartbeat URL
    #[arg(long, env = "CORACLE_HEARTBEAT_URL_FILE", value_name = "FILE")]
    heartbeat_url_file: Option<PathBuf>,
    /// Time between two heartbeats (default: 30s)
    #[arg(long, env = "CORACLE_HEARTBEAT_INTERVAL", value_parser = super::control_plane::positive_duration, value_name = "TIME")]
    heartbeat_interval: Option<Duration>,
}

impl AlertArgs {
    /// Each is `None` without its URL.
    pub(super) fn check(&self, faults: &mut Faults) -> (Option<Receiver>, Option<Heartbeat>) {
        let roots = self.alert_ca_file.as_ref().and_then(|file| {
            let roots = std::fs::read(file).map(|pem| tls::certificates(&pem)).and_then(|roots| {
                if roots.is_empty() { Err(std::io::Error::other("expected certificates in PEM")) } else { Ok(roots) }
            });
            faults.check("alert-ca-file", &file.to_string_lossy(), roots)
        });
        let trust = Trust::SystemAnd(roots.unwrap_or_default());
        (self.check_receiver(trust.clone(), faults), self.check_heartbeat(trust, faults))
    }

    fn check_heartbeat(&self, trust: Trust, faults: &mut Faults) -> Option<Heartbeat> {
        let given = secret("heartbeat-url", self.heartbeat_url.as_deref(), self.heartbeat_url_file.as_deref(), faults);
        let Some(url) = given else {
            if self.heartbeat_url_file.is_some() {
                faults.0.push("--heartbeat-url-file: expected a file that contains the URL".to_owned());
            } else if self.heartbeat_interval.is_some() {
                faults.0.push("--heartbeat-interval has no effect without --heartbeat-url".to_owned());
            }
            return None;
        };
        let mut heartbeat =
            faults.check(&url_flag("heartbeat-url", self.heartbeat_url.as_deref()), "...", Heartbeat::new(&url))?;
        heartbeat.interval = self.heartbeat_interval.unwrap_or(Heartbeat::DEFAULT_INTERVAL);
        if heartbeat.interval > HEARTBEAT_INTERVAL_MAX {
            faults.0.push(format!("--heartbeat-interval {}s: expected 1s to 24h", heartbeat.interval.as_secs()));
        }
        heartbeat.endpoint.trust = trust;
        Some(heartbeat)
    }

    fn check_receiver(&self, trust: Trust, faults: &mut Faults) -> Option<Receiver> {
        let Some(url) = secret("alert-url", self.alert_url.as_deref(), self.alert_url_file.as_deref(), faults) else {
            let has_heartbeat = self.heartbeat_url.is_some() || self.heartbeat_url_file.is_some();
            let others = [
                ("format", self.alert_format.is_some()),
                ("after", self.alert_after.is_some()),
                ("cluster-name", self.alert_cluster_name.is_some()),
                ("ca-file", self.alert_ca_file.is_some() && !has_heartbeat),
            ];
            let given = others.into_iter().filter(|(_, is_given)| *is_given);
            faults.0.extend(given.map(|(flag, _)| format!("--alert-{flag} has no effect without --alert-url")));
            return None;
        };
        if let Some(name) = &self.alert_cluster_name {
            faults.check("alert-cluster-name", name, domain_name(name));
        }
        let mut receiver = faults.check(
            &url_flag("alert-url", self.alert_url.as_deref()),
            "...",
            Receiver::new(&url, self.alert_format),
        )?;
        receiver.after = self.alert_after.unwrap_or(Receiver::DEFAULT_AFTER);
        receiver.cluster_name.clone_from(&self.alert_cluster_name);
        receiver.endpoint.trust = trust;
        Some(receiver)
    }
}

/// The flag from which [`secret`] has taken a URL.
fn url_flag(flag: &str, given: Option<&str>) -> String {
    if given.is_some_and(|url| !url.is_empty()) { flag.to_owned() } else { format!("{flag}-file") }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        alerts: AlertArgs,
    }

    #[test]
    fn bad_values_are_refused_and_the_url_is_never_shown() {
        for (flags, expected) in [
            ("--alert-after=1m", "--alert-after has no effect without --alert-url"),
            ("--alert-url=ntfy.sh/hidden", "expected an http or https URL"),
            ("--alert-url=https://example.com/hidden", "set --alert-format"),
            ("--alert-url=https://ntfy.sh/hidden --alert-cluster-name=<b>", "expected lower case letters"),
            ("--alert-url=https://ntfy.sh/hidden --alert-ca-file=/dev/null", "expected certificates in PEM"),
            ("--heartbeat-url=hc-ping.com/hidden", "such as \"https://hc-ping.com/UUID\""),
            ("--heartbeat-url=http:///hidden", "expected an http or https URL"),
            ("--heartbeat-url-file=/proc/version", "--heartbeat-url-file \"...\""),
            ("--heartbeat-url-file=/dev/null", "expected a file that contains the URL"),
            ("--heartbeat-url=https://hc-ping.com/hidden --heartbeat-interval=25h", "expected 1s to 24h"),
            ("--heartbeat-interval=1m", "--heartbeat-interval has no effect without --heartbeat-url"),
            ("--alert-url-file=/nonexistent", "--alert-url-file \"/nonexistent\""),
        ] {
            let mut faults = Faults::default();
            Flags::parse_from(format!("coracle {flags}").split(' ')).alerts.check(&mut faults);
            let faults = faults.0.join("\n");
            assert!(faults.contains(expected) && !faults.contains("hidden"), "{flags}: {faults}");
        }
    }
}
