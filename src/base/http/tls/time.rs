//! The time by which connections inside the cluster verify certificates.

use std::io;
use std::time::SystemTime;

use coracle_apimachinery::clock;
use rustls::CertificateError;
use rustls::pki_types::UnixTime;

/// [`clock::now`] for rustls.
#[derive(Debug)]
pub struct CredentialTime;

impl rustls::time_provider::TimeProvider for CredentialTime {
    fn current_time(&self) -> Option<UnixTime> {
        Some(unix_time(clock::now()))
    }
}

/// Servers renew their certificates long before they expire, so only a wrong clock makes one invalid.
#[derive(Debug, thiserror::Error)]
#[error(
    "the server's certificate is valid {0} {1}, which contradicts this machine's time: one of the two clocks is wrong; \
     run `coracle clock` on both"
)]
pub struct ClocksDiffer(&'static str, jiff::Timestamp);

impl ClocksDiffer {
    /// Whether this is why a handshake with a server of the cluster failed.
    #[must_use]
    pub fn of(error: &io::Error) -> Option<ClocksDiffer> {
        let rustls::Error::InvalidCertificate(cause) = error.get_ref()?.downcast_ref()? else { return None };
        let (relation, limit) = match cause {
            CertificateError::ExpiredContext { not_after, .. } => ("until", not_after),
            CertificateError::NotValidYetContext { not_before, .. } => ("from", not_before),
            _ => return None,
        };
        Some(ClocksDiffer(relation, jiff::Timestamp::from_second(limit.as_secs().try_into().ok()?).ok()?))
    }

    /// Replaces the error of such a handshake, and returns any other unchanged.
    #[must_use]
    pub fn explain(error: io::Error) -> io::Error {
        Self::of(&error).map_or(error, io::Error::other)
    }
}

pub(super) fn unix_time(time: SystemTime) -> UnixTime {
    UnixTime::since_unix_epoch(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}
