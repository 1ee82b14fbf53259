//! Flags of the ACME client, which obtains the certificates of Ingresses and Gateways.

use std::path::PathBuf;

use clap::Args;
use coracle_ingress_controller::{AcmeSettings, ExternalAccount, Zone};

use super::node::secret;
use super::settings::Faults;

/// The CA and the account. Whichever server leads uses its own values.
#[derive(Debug, Args)]
#[command(next_help_heading = "Certificates for routes (ACME)")]
pub struct AcmeArgs {
    /// Contact address of the ACME account. Enables certificates for Ingresses and Gateways, and accepts the CA's terms of service;
    /// set it on every server
    #[arg(long, env = "CORACLE_ACME_EMAIL", value_name = "ADDRESS")]
    acme_email: Option<String>,
    /// Directory URL of the ACME server (default: Let's Encrypt)
    #[arg(long, env = "CORACLE_ACME_DIRECTORY", value_name = "URL")]
    acme_directory: Option<String>,
    /// File containing additional CA certificates in PEM, for the connection to a private ACME server
    #[arg(long, env = "CORACLE_ACME_CA_FILE", value_name = "FILE")]
    acme_ca_file: Option<PathBuf>,
    /// Key identifier for external account binding, if the CA requires it
    #[arg(long, env = "CORACLE_ACME_EAB_KID", hide_env_values = true, value_name = "ID", allow_hyphen_values = true)]
    acme_eab_kid: Option<String>,
    /// File containing the HMAC key for external account binding, in base64url
    #[arg(long, env = "CORACLE_ACME_EAB_HMAC_KEY_FILE", value_name = "FILE")]
    acme_eab_hmac_key_file: Option<PathBuf>,
    /// YAML file listing DNS zones, each with its provider for DNS-01 challenges and the namespaces that may use it
    #[arg(long, env = "CORACLE_ACME_DNS_FILE", value_name = "FILE")]
    acme_dns_file: Option<PathBuf>,
}

impl AcmeArgs {
    /// `None` without `--acme-email`.
    pub(super) fn check(&self, faults: &mut Faults) -> Option<AcmeSettings> {
        let Some(email) = self.acme_email.as_deref().filter(|email| !email.is_empty()) else {
            let others = [
                ("directory", self.acme_directory.is_some()),
                ("ca-file", self.acme_ca_file.is_some()),
                ("dns-file", self.acme_dns_file.is_some()),
                ("eab-kid", self.acme_eab_kid.is_some()),
                ("eab-hmac-key-file", self.acme_eab_hmac_key_file.is_some()),
            ];
            let given = others.into_iter().filter(|(_, is_given)| *is_given);
            faults.0.extend(given.map(|(flag, _)| format!("--acme-{flag} has no effect without --acme-email")));
            return None;
        };
        let email = faults.check("acme-email", email, AcmeSettings::parse_email(email));
        let url = self.acme_directory.as_deref().unwrap_or(AcmeSettings::DEFAULT_DIRECTORY);
        // A URL may contain a password.
        let shown = if url.contains('@') { "..." } else { url };
        let directory = faults.check("acme-directory", shown, AcmeSettings::parse_directory(url));
        let roots = self.acme_ca_file.as_ref().and_then(|file| {
            let pem = std::fs::read(file).map_err(|error| error.to_string());
            let roots = pem.map(|pem| coracle_http::tls::certificates(&pem)).and_then(|roots| {
                if roots.is_empty() { Err("expected certificates in PEM".to_owned()) } else { Ok(roots) }
            });
            faults.check("acme-ca-file", &file.to_string_lossy(), roots)
        });
        let external_account = self.external_account(faults);
        let trust = coracle_http::tls::Trust::SystemAnd(roots.unwrap_or_default());
        let zones = self.acme_dns_file.as_ref().and_then(|file| {
            let name = file.to_string_lossy();
            let specs = faults.check("acme-dns-file", &name, coracle_schema::yaml::from_file(file))?;
            faults.check("acme-dns-file", &name, Zone::check(specs))
        });
        Some(AcmeSettings {
            external_account,
            zones: zones.unwrap_or_default(),
            ..AcmeSettings::new(email?, directory?, trust)
        })
    }

    fn external_account(&self, faults: &mut Faults) -> Option<ExternalAccount> {
        match (&self.acme_eab_kid, &self.acme_eab_hmac_key_file) {
            (None, None) => None,
            (Some(id), Some(file)) => {
                let before = faults.0.len();
                let key = secret("acme-eab-hmac-key", None, Some(file), faults).unwrap_or_default();
                if faults.0.len() > before {
                    return None;
                }
                faults.check("acme-eab-hmac-key-file", &file.to_string_lossy(), ExternalAccount::new(id, &key))
            }
            _ => {
                faults.0.push("--acme-eab-kid and --acme-eab-hmac-key-file must be set together".to_owned());
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Flags {
        #[command(flatten)]
        acme: AcmeArgs,
    }

    fn check(flags: &str) -> (Option<AcmeSettings>, String) {
        let mut faults = Faults::default();
        let settings = Flags::parse_from(format!("coracle {flags}").split_whitespace()).acme.check(&mut faults);
        (settings, faults.0.join("\n"))
    }

    #[test]
    fn bad_values_are_refused_and_the_key_is_never_shown() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().display();
        std::fs::write(file.path(), "not base64!\n").unwrap();
        let base = "--acme-email=me@example.com --acme-directory=https://127.0.0.1:1/dir";
        let binding = format!("{base} --acme-eab-kid=k --acme-eab-hmac-key-file={path}");
        for (flags, expected) in [
            ("--acme-directory=https://127.0.0.1:1/dir", "--acme-directory has no effect without --acme-email"),
            ("--acme-email=me", "--acme-email \"me\": expected one address"),
            ("--acme-email=me@example.com --acme-directory=http://127.0.0.1:1/dir", "expected an https URL"),
            (&format!("{base} --acme-ca-file={path}"), "expected certificates in PEM"),
            (&format!("{base} --acme-eab-kid=k"), "must be set together"),
            (&binding, "expected a key in base64url"),
        ] {
            let faults = check(flags).1;
            assert!(faults.contains(expected) && !faults.contains("not base64!"), "{flags}: {faults}");
        }
        for (entry, expected) in [
            ("zone: a.test", "namespaces"),
            ("zone: '*.a.test', namespaces: []", "must be a domain"),
            ("zone: a.test, namespaces: [a], provider: ovh", "must be cloudflare or rfc2136"),
            ("zone: a.test, namespaces: [a], provider: cloudflare", "CF_DNS_API_TOKEN must be set"),
            ("zone: a.test, namespaces: [a], env: {TOKEN: hidden}", "TOKEN is not a setting"),
        ] {
            std::fs::write(file.path(), format!("- {{{entry}}}")).unwrap();
            let faults = check(&format!("{base} --acme-dns-file={path}")).1;
            assert!(faults.contains(expected) && !faults.contains("hidden"), "{entry}: {faults}");
        }
        std::fs::write(file.path(), "AQID\n").unwrap();
        let (settings, faults) = check(&binding);
        let shown = format!("{:?}", settings.unwrap().external_account.unwrap());
        assert_eq!((&*faults, &*shown), ("", "ExternalAccount { id: \"k\", .. }"));
        assert!(check("").0.is_none());
    }
}
