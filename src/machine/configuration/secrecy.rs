//! Which settings are secret. `show-config`, messages about values and `coracle report` all decide here.

use std::ops::Range;

use coracle_apimachinery::redact::{HIDDEN, in_urls, replace};

/// Parts of a name that suggest a secret. Such a setting is one unless [`CLASSIFIED`] has it.
const SECRET_WORDS: [&str; 6] = ["auth", "credential", "key", "pass", "secret", "token"];

/// Flags, separated by blanks. A test requires every flag here that looks secret or takes a URL.
const CLASSIFIED: [(Secrecy, &str); 4] = [
    (
        Secrecy::Secret,
        "acme-eab-kid agent-token alert-url heartbeat-url snapshot-s3-access-key snapshot-s3-secret-key \
         snapshot-s3-session-token token",
    ),
    (
        Secrecy::SecretFile,
        "acme-eab-hmac-key-file agent-token-file alert-url-file heartbeat-url-file snapshot-passphrase-file token-file",
    ),
    (
        Secrecy::Document,
        "acme-dns-file audit-webhook-config-file authentication-token-webhook-config-file \
         authorization-webhook-config-file image-credential-provider-config private-registry",
    ),
    (
        Secrecy::Public,
        "acme-directory anonymous-auth authentication-config authentication-token-webhook-cache-ttl \
         authentication-token-webhook-version authorization-config authorization-mode \
         authorization-webhook-cache-authorized-ttl authorization-webhook-cache-unauthorized-ttl \
         authorization-webhook-version image-credential-provider-bin-dir legacy-service-account-token-clean-up-period \
         oidc-issuer-url secrets-encryption server service-account-extend-token-expiration service-account-issuer \
         service-account-jwks-uri service-account-max-token-expiration snapshot-s3-config-secret snapshot-s3-proxy \
         snapshot-s3-sse-kms-key-id",
    ),
];

/// What the value of a setting gives away.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Secrecy {
    /// Nothing, except for credentials in a URL.
    Public,
    Secret,
    /// The path of a file whose content is a secret.
    SecretFile,
    /// The path of a file with secrets among its keys.
    Document,
}

/// The secrecy of a flag. That of any other key or variable is guessed from its name.
pub fn of(name: &str) -> Secrecy {
    classified(name).unwrap_or_else(|| {
        let name = name.to_ascii_lowercase();
        match SECRET_WORDS.iter().any(|word| name.contains(word)) {
            false => Secrecy::Public,
            true if name.ends_with("file") => Secrecy::SecretFile,
            true => Secrecy::Secret,
        }
    })
}

fn classified(flag: &str) -> Option<Secrecy> {
    CLASSIFIED.iter().find(|(_, flags)| flags.split(' ').any(|known| known == flag)).map(|(secrecy, _)| *secrecy)
}

/// The value of a flag as it may be printed.
pub fn shown(flag: &str, value: &str) -> String {
    if of(flag) == Secrecy::Secret { HIDDEN.to_owned() } else { replace(value, in_value(value)) }
}

/// As [`in_urls`], for a text that is one value.
pub fn in_value(value: &str) -> Vec<Range<usize>> {
    let mut secrets = in_urls(value);
    // A proxy or an endpoint needs no scheme, and a password in a setting may contain any character.
    let start = value.find("://").map_or(0, |scheme| scheme + 3);
    let end = value.rfind('@').filter(|end| value.get(start..*end).is_some_and(|user| user.contains(':')));
    secrets.extend(end.filter(|end| !value[*end..].starts_with("@sha256:")).map(|end| start..end));
    secrets
}

#[cfg(test)]
mod tests {
    use clap::{Arg, CommandFactory};

    use super::*;
    use crate::configuration::flags::Start;
    use crate::configuration::sources::find_flag;

    fn needs_classification(flag: &Arg) -> bool {
        let name = flag.get_long().unwrap_or_default();
        let placeholders = flag.get_value_names().unwrap_or_default();
        SECRET_WORDS.iter().chain(&["header", "uri", "url"]).any(|word| name.contains(word))
            || placeholders.iter().any(|name| ["KEY", "PASSWORD", "SECRET", "TOKEN", "URL"].contains(&name.as_str()))
            || flag.is_hide_env_values_set()
    }

    #[test]
    fn every_flag_that_looks_secret_is_classified() {
        let cli = Start::command();
        let server = cli.find_subcommand("server").unwrap();
        let suspects = server.get_arguments().filter(|flag| needs_classification(flag)).filter_map(Arg::get_long);
        let missing: Vec<&str> = suspects.filter(|name| classified(name).is_none()).collect();
        assert!(missing.is_empty(), "add these flags to CLASSIFIED: {missing:?}");
        for name in CLASSIFIED.iter().flat_map(|(_, flags)| flags.split(' ')) {
            let flag = find_flag(server, name).unwrap_or_else(|| panic!("there is no flag {name}"));
            let prints_variable = flag.get_env().is_some() && !flag.is_hide_env_values_set();
            assert!(of(name) != Secrecy::Secret || !prints_variable, "--help prints the value of {name}");
        }
    }

    #[test]
    fn values_are_shown_without_secrets() {
        for (flag, value, expected) in [
            ("token", "abc", "<hidden>"),
            ("a-new-password", "abc", "<hidden>"),
            ("token-file", "/etc/token", "/etc/token"),
            ("snapshot-s3-proxy", "http://me:p@ss/w?rd@proxy:3128", "http://<hidden>"),
            ("snapshot-s3-proxy", "me:pass@proxy:3128", "<hidden>@proxy:3128"),
            ("acme-directory", "https://abc@ca/dir?k=v", "https://<hidden>@ca/dir?<hidden>"),
            ("acme-email", "me@example.com", "me@example.com"),
            ("helm-job-image", "helm:3@sha256:00", "helm:3@sha256:00"),
        ] {
            assert_eq!(shown(flag, value), expected);
        }
    }
}
