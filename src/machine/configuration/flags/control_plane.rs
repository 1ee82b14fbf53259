//! Flags that tune the API server and the controllers, with upstream's names and meaning.

use std::time::Duration;

use clap::builder::BoolishValueParser;
use clap::{ArgAction, Args};
use coracle_auth::component_config::duration;
use coracle_auth::service_account::TokenPolicy;
use coracle_controllers::{NodeMonitor, TERMINATED_PODS_KEPT};

use super::settings::Faults;

/// The shortest limit that upstream allows for the life of tokens.
const MIN_TOKEN_LIMIT: Duration = Duration::from_secs(3600);

/// How service account tokens are issued.
#[derive(Debug, Args)]
#[command(next_help_heading = "Access")]
pub struct TokenArgs {
    /// Issuer of service account tokens; if repeated, the first issues new tokens and all are accepted (default:
    /// `https://kubernetes.default.svc.DOMAIN`)
    #[arg(long, value_name = "URL")]
    service_account_issuer: Vec<String>,
    /// Token audiences that the API server accepts (default: the issuers)
    #[arg(long, value_delimiter = ',', value_name = "NAME")]
    api_audiences: Vec<String>,
    /// URL of the public keys in the issuer's discovery document (default: this server)
    #[arg(long, value_name = "URL")]
    service_account_jwks_uri: Option<String>,
    /// Maximum lifetime of a requested service account token (default: no limit)
    #[arg(long, value_parser = duration, value_name = "TIME")]
    service_account_max_token_expiration: Option<Duration>,
    /// Extend the lifetime of tokens mounted in pods to one year, for clients that never reload them
    #[arg(long, value_parser = BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "true", action = ArgAction::Set)]
    service_account_extend_token_expiration: bool,
}

impl TokenArgs {
    pub(super) fn check(&self, faults: &mut Faults) -> TokenPolicy {
        let is_url = |text: &str| text.parse::<http::Uri>().is_ok_and(|url| url.scheme().is_some());
        for issuer in self.service_account_issuer.iter().filter(|issuer| issuer.contains(':') && !is_url(issuer)) {
            faults.0.push(format!(
                "--service-account-issuer {issuer:?}: expected a URL such as \"https://id.example.com\""
            ));
        }
        if let Some(uri) =
            self.service_account_jwks_uri.as_ref().filter(|uri| !uri.starts_with("https://") || !is_url(uri))
        {
            faults.0.push(format!("--service-account-jwks-uri {uri:?}: expected an https URL"));
        }
        let limit = self.service_account_max_token_expiration.filter(|limit| !limit.is_zero());
        if limit.is_some_and(|limit| limit < MIN_TOKEN_LIMIT) {
            faults.0.push("--service-account-max-token-expiration: expected 1h or more".to_owned());
        }
        TokenPolicy {
            issuers: self.service_account_issuer.clone(),
            audiences: self.api_audiences.clone(),
            jwks_uri: self.service_account_jwks_uri.clone(),
            max_seconds: limit.and_then(|limit| i64::try_from(limit.as_secs()).ok()),
            is_never_extended: !self.service_account_extend_token_expiration,
        }
    }
}

/// The pace of the controllers.
#[derive(Debug, Args)]
#[command(next_help_heading = "Controllers")]
pub struct ControllerArgs {
    /// Address on which any client reaches the metrics ports 10257 and 10250, unless --metrics-bind-address is set
    #[arg(long, env = "CORACLE_CONTROLLER_MANAGER_BIND_ADDRESS", value_name = "IP")]
    pub controller_manager_bind_address: Option<std::net::IpAddr>,
    /// Address on which any client reaches the metrics ports 10259 and 10250, unless --metrics-bind-address is set
    #[arg(long, env = "CORACLE_SCHEDULER_BIND_ADDRESS", value_name = "IP")]
    pub scheduler_bind_address: Option<std::net::IpAddr>,
    /// Let any client read the store's metrics on port 2381 of this server's address, without a token
    #[arg(long, value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1, require_equals = true, default_missing_value = "true", default_value = "false", action = clap::ArgAction::Set)]
    pub etcd_expose_metrics: bool,
    /// Time without a heartbeat after which a node is NotReady; nodes send one every 10s (default: 50s)
    #[arg(long, value_parser = positive_duration, value_name = "TIME")]
    node_monitor_grace_period: Option<Duration>,
    /// Time allowed for the first heartbeat of a new node (default: 1m)
    #[arg(long, value_parser = positive_duration, value_name = "TIME")]
    node_startup_grace_period: Option<Duration>,
    /// Interval between node health checks (default: 5s)
    #[arg(long, value_parser = positive_duration, value_name = "TIME")]
    node_monitor_period: Option<Duration>,
    /// Number of terminated pods to keep; 0 keeps all
    #[arg(long, default_value_t = TERMINATED_PODS_KEPT.into(), allow_negative_numbers = true, value_name = "N")]
    terminated_pod_gc_threshold: i64,
}

impl ControllerArgs {
    pub(super) fn node_monitor(&self) -> NodeMonitor {
        let default = NodeMonitor::default();
        NodeMonitor {
            period: self.node_monitor_period.unwrap_or(default.period),
            grace: self.node_monitor_grace_period.unwrap_or(default.grace),
            startup_grace: self.node_startup_grace_period.unwrap_or(default.startup_grace),
        }
    }

    pub(super) fn terminated_pods_kept(&self) -> usize {
        usize::try_from(self.terminated_pod_gc_threshold).ok().filter(|kept| *kept > 0).unwrap_or(usize::MAX)
    }
}

/// A duration of a second or more.
pub(super) fn positive_duration(text: &str) -> Result<Duration, &'static str> {
    Some(duration(text)?).filter(|time| time.as_secs() > 0).ok_or("expected a duration of \"1s\" or more")
}
