//! Why a node cannot get an image.
//!
//! A pod's status and its events have only upstream's fields, so the reason travels as a phrase of the message. Whoever words a
//! message inserts a [`PullFailure`], and the diagnosis reads it back. The phrases are a protocol: nodes of the previous release
//! write them too.

use std::fmt;

/// The beginning of the event about a failed pull, as in upstream.
pub const EVENT_PREFIX: &str = "Failed to pull image";
/// Separates the response of a loopback registry from that of the cluster, which was asked for the same digest.
pub const AS_PUSHED: &str = "; as a pushed image: ";

/// A reason that has a remedy of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PullFailure {
    NotBuiltIn,
    /// The cluster has refused a pushed image to the node itself, whose rights a static pod has.
    NodeDenied,
    /// The cluster has refused a pushed image.
    PodDenied,
    NotPushed,
    RateLimited,
    NoPlatform,
    UntrustedCertificate,
    Unauthorized,
    NotFound,
}

impl PullFailure {
    /// In the order of their precedence, since one message may have several phrases.
    const ALL: [Self; 9] = [
        Self::NotBuiltIn,
        Self::NodeDenied,
        Self::PodDenied,
        Self::NotPushed,
        Self::RateLimited,
        Self::NoPlatform,
        Self::UntrustedCertificate,
        Self::Unauthorized,
        Self::NotFound,
    ];

    /// The reason in a node's message. `names` are the forms in which it may quote the image, whose name can contain any word.
    pub fn find(message: &str, names: &[String]) -> Option<Self> {
        let own = message.split_once(AS_PUSHED).map_or(message, |(own, _)| own);
        let text = names.iter().fold(own.to_ascii_lowercase(), |text, name| text.replace(name.as_str(), ""));
        Self::ALL.into_iter().find(|failure| {
            text.contains(failure.phrase()) || failure.foreign_words().iter().any(|word| text.contains(word))
        })
    }

    fn phrase(self) -> &'static str {
        match self {
            Self::NotBuiltIn => "no such built-in image",
            Self::NodeDenied => "static pods and pulls without a pod have the rights of the node",
            Self::PodDenied => "denied by the cluster",
            Self::NotPushed => "not found in the cluster",
            Self::RateLimited => "too many requests",
            Self::NoPlatform => "no match for platform",
            Self::UntrustedCertificate => "certificate",
            Self::Unauthorized => "pull access denied",
            Self::NotFound => "not found",
        }
    }

    /// What registries and CRI runtimes write instead.
    fn foreign_words(self) -> &'static [&'static str] {
        match self {
            Self::NotBuiltIn | Self::NodeDenied | Self::PodDenied | Self::NotPushed => &[],
            Self::RateLimited => &["toomanyrequests"],
            Self::NoPlatform => &["for platform", "specified platform", "no image found in"],
            Self::UntrustedCertificate => &["x509"],
            Self::Unauthorized => &["denied", "authoriz"],
            Self::NotFound => &["manifest unknown"],
        }
    }
}

impl fmt::Display for PullFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.phrase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_is_read_as_it_was_written() {
        for failure in PullFailure::ALL {
            assert_eq!(PullFailure::find(&format!("{EVENT_PREFIX} \"app\": {failure}: more"), &[]), Some(failure));
        }
    }

    #[test]
    fn the_words_of_registries_and_runtimes_are_recognized() {
        for (message, failure) in [
            ("unexpected status from GET /v2/app: 429 Too Many Requests", Some(PullFailure::RateLimited)),
            ("tls: failed to verify: x509: unknown authority", Some(PullFailure::UntrustedCertificate)),
            ("no match for platform in manifest: not found", Some(PullFailure::NoPlatform)),
            ("failed to authorize: 403 Forbidden", Some(PullFailure::Unauthorized)),
            ("connection refused", None),
        ] {
            assert_eq!(PullFailure::find(message, &[]), failure, "{message}");
        }
    }

    #[test]
    fn neither_the_name_nor_the_second_response_is_the_reason() {
        let message = format!("GET /v2/x509-exporter: connection refused{AS_PUSHED}{}", PullFailure::NotPushed);
        assert_eq!(PullFailure::find(&message, &["/x509-exporter".to_owned()]), None);
    }
}
