//! The part of `coracle status` about the expiry of certificates.

use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

/// Less than this left is worth a warning; everything of ours is renewed long before.
const EXPIRY_WARNING: Duration = Duration::from_secs(30 * 24 * 60 * 60);

/// How close a certificate is to its expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertificateState {
    /// Valid beyond the warning period.
    #[serde(rename = "ok")]
    Valid,
    /// Expires within the warning period.
    #[serde(rename = "expires soon")]
    ExpiresSoon,
    /// No longer valid.
    #[serde(rename = "expired")]
    Expired,
}

impl std::fmt::Display for CertificateState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Valid => "ok",
            Self::ExpiresSoon => "expires soon",
            Self::Expired => "expired",
        })
    }
}

/// A certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateView {
    /// What it is for.
    pub name: String,
    /// When it ends.
    pub expires: String,
    /// Seconds until then; negative afterwards.
    pub seconds_left: i64,
    /// How close the expiry is.
    pub state: CertificateState,
}

impl CertificateView {
    /// Of a certificate that ends at `not_after`.
    pub fn new(name: &str, not_after: SystemTime, now: SystemTime) -> CertificateView {
        let seconds_left = match not_after.duration_since(now) {
            Ok(left) => i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
            Err(over) => -i64::try_from(over.duration().as_secs()).unwrap_or(i64::MAX),
        };
        let soon = i64::try_from(EXPIRY_WARNING.as_secs()).unwrap_or(i64::MAX);
        let state = match seconds_left {
            ..=0 => CertificateState::Expired,
            left if left < soon => CertificateState::ExpiresSoon,
            _ => CertificateState::Valid,
        };
        let expires = jiff::Timestamp::try_from(not_after).ok();
        let expires = expires.and_then(|at| jiff::Timestamp::from_second(at.as_second()).ok());
        let expires = expires.map(|at| at.to_string()).unwrap_or_default();
        CertificateView { name: name.to_owned(), expires, seconds_left, state }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_ends_soon_is_told_apart() {
        let now = SystemTime::now();
        let day = Duration::from_secs(86_400);
        let state = |end| CertificateView::new("x", end, now).state;
        for (end, text) in [(now + 31 * day, "ok"), (now + day, "expires soon"), (now - day, "expired")] {
            assert_eq!(state(end).to_string(), text);
            assert_eq!(serde_json::to_value(state(end)).unwrap(), text);
        }
        assert!(CertificateView::new("x", now - day, now).seconds_left < 0);
    }
}
