//! A secret that admits servers for a limited time: `<expiry in Unix seconds>.<HMAC of the expiry under the server secret>`.
//!
//! A joining server receives all keys of the cluster. A bootstrap token must not admit one, because anyone who may create a Secret in
//! `kube-system` can make such a token. Only a holder of the server secret can make this one, and a rotation of the tokens ends it.

use jiff::Timestamp;
use ring::hmac;

use crate::bootstrap_token::same;

/// The secret that stands for `permanent` until `expiry`.
pub fn derive(permanent: &str, expiry: Timestamp) -> String {
    let seconds = expiry.as_second();
    let key = hmac::Key::new(hmac::HMAC_SHA256, permanent.as_bytes());
    let tag = hmac::sign(&key, format!("coracle server join until {seconds}").as_bytes());
    format!("{seconds}.{}", hex::encode(tag.as_ref()))
}

/// When `secret` expires, or `None` if it was not derived from `permanent`.
pub fn expiry(permanent: &str, secret: &str) -> Option<Timestamp> {
    let (seconds, _) = secret.split_once('.')?;
    let expiry = Timestamp::from_second(seconds.parse().ok()?).ok()?;
    same(secret, &derive(permanent, expiry)).then_some(expiry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_permanent_secret_sets_the_expiry() {
        let [end, later] = [1000, 2000].map(|seconds| Timestamp::from_second(seconds).unwrap());
        let secret = derive("permanent", end);
        assert_eq!(expiry("permanent", &secret), Some(end));
        assert_eq!(expiry("rotated", &secret), None);
        assert_eq!(expiry("permanent", &secret.replace("1000.", "2000.")), None);
        assert_eq!(expiry("permanent", &derive(&secret, later)), None);
        for malformed in ["", ".", "1000.", "9223372036854775807.00"] {
            assert_eq!(expiry("permanent", malformed), None, "{malformed}");
        }
    }
}
