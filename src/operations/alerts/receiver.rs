//! Where alerts go, and in which form.

use std::str::FromStr;
use std::time::Duration;

use http::{Method, Uri};

use super::endpoint::{CallError, Endpoint};
use super::message::Payload;
use crate::Settings;

/// The form of the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// Its API v2.
    Alertmanager,
    /// Plain text to a topic.
    Ntfy,
    /// An incoming webhook of Slack, Mattermost or Discord.
    Slack,
}

/// Why the settings are refused. No variant contains the URL.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidReceiver {
    #[error("expected an http or https URL, such as \"https://ntfy.sh/TOPIC\"")]
    Url,
    #[error("expected an http or https URL, such as \"https://hc-ping.com/UUID\"")]
    HeartbeatUrl,
    #[error("expected credentials as USER:PASSWORD@HOST or :TOKEN@HOST, with special characters percent-encoded")]
    Credentials,
    #[error("the URL does not show the kind of receiver; set --alert-format to alertmanager, ntfy or slack")]
    UnknownFormat,
    #[error("expected alertmanager, ntfy or slack")]
    Format,
}

/// The settings of alerts.
#[derive(Clone, Debug)]
pub struct Receiver {
    /// Where they go.
    pub endpoint: Endpoint,
    pub(super) format: Format,
    /// How long a problem must be present to begin, and absent to end.
    pub after: Duration,
    /// What messages call the cluster; a DNS name.
    pub cluster_name: Option<String>,
}

impl FromStr for Format {
    type Err = InvalidReceiver;

    fn from_str(text: &str) -> Result<Self, InvalidReceiver> {
        match text {
            "alertmanager" => Ok(Self::Alertmanager),
            "ntfy" => Ok(Self::Ntfy),
            "slack" => Ok(Self::Slack),
            _ => Err(InvalidReceiver::Format),
        }
    }
}

impl Format {
    fn of(url: &Uri) -> Option<Self> {
        let (host, path) = (url.host()?, url.path().trim_end_matches('/'));
        if path.ends_with("/api/v2/alerts") {
            Some(Self::Alertmanager)
        } else if host.split('.').any(|label| label == "ntfy") {
            Some(Self::Ntfy)
        } else {
            (host == "hooks.slack.com" || path.contains("/hooks/") || path.ends_with("/slack")).then_some(Self::Slack)
        }
    }
}

impl Receiver {
    /// The default of [`Receiver::after`].
    pub const DEFAULT_AFTER: Duration = Duration::from_secs(300);

    /// # Errors
    /// The URL is invalid, or `format` is needed.
    pub fn new(text: &str, format: Option<Format>) -> Result<Self, InvalidReceiver> {
        let endpoint = Endpoint::new(text)?;
        let format = format.or_else(|| Format::of(endpoint.uri())).ok_or(InvalidReceiver::UnknownFormat)?;
        if format == Format::Ntfy && endpoint.uri().path() == "/" {
            return Err(InvalidReceiver::Url);
        }
        Ok(Self { endpoint, format, after: Self::DEFAULT_AFTER, cluster_name: None })
    }

    pub(super) async fn post(&self, settings: &Settings, payload: Payload) -> Result<(), CallError> {
        self.endpoint.call(settings, Method::POST, payload).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_follows_from_the_url_or_is_required() {
        for (url, expected) in [
            ("http://192.0.2.1:9093/api/v2/alerts", Ok(Format::Alertmanager)),
            ("https://ntfy.example.com/slack", Ok(Format::Ntfy)),
            ("https://hooks.slack.com/services/T/B/X", Ok(Format::Slack)),
            ("https://chat.example.com/hooks/x", Ok(Format::Slack)),
            ("https://discord.com/api/webhooks/1/x/slack", Ok(Format::Slack)),
            ("https://discord.com/api/webhooks/1/x", Err(InvalidReceiver::UnknownFormat)),
            ("ntfy.sh/topic", Err(InvalidReceiver::Url)),
            ("ftp://ntfy.sh/topic", Err(InvalidReceiver::Url)),
            ("https://ntfy.sh", Err(InvalidReceiver::Url)),
            ("https://ntfy.sh/a b", Err(InvalidReceiver::Url)),
            ("https://token@ntfy.sh/topic", Err(InvalidReceiver::Credentials)),
            ("https://:a%0Ab@ntfy.sh/topic", Err(InvalidReceiver::Credentials)),
        ] {
            assert_eq!(Receiver::new(url, None).map(|receiver| receiver.format), expected, "{url}");
        }
    }
}
