//! The restic repository of volume backups, from the settings of snapshots.

use std::num::NonZeroU32;

use anyhow::ensure;
use coracle_auth::jwt;
use coracle_http::tls::{self, Trust};
use coracle_volume_types::Repository;
use parking_lot::Mutex;
use ring::pbkdf2;

use super::credentials::Credentials;
use super::destination::VOLUMES;
use super::options::{ACCESS_KEY, Key, SECRET_KEY, SESSION_TOKEN};
use super::secret::Secret;
use super::target::Target;
use super::{Offsite, seal};

/// The salt and the iterations of the password, which the manual gives for plain restic.
const DERIVATION: (&[u8], NonZeroU32) = (b"coracle-volumes", NonZeroU32::new(600_000).unwrap());

impl Offsite {
    /// That in a `folder` of the nodes, or else in the bucket. Blocks.
    ///
    /// # Errors
    /// The settings are invalid or beyond restic.
    pub fn volume_repository(&self, folder: Option<&str>) -> anyhow::Result<Repository> {
        self.repository_with(folder, &self.secret()?)
    }

    pub(super) fn repository_with(&self, folder: Option<&str>, secret: &Secret) -> anyhow::Result<Repository> {
        let (mut repository, roots) = self.describe_repository(folder)?;
        repository.password = password(&secret.text);
        if let Some(Trust::SystemAnd(own)) = roots {
            // restic's option replaces the roots of its image, and those of this machine are the ones that snapshots trust.
            repository.roots =
                own.iter().chain(&tls::system_certificates()).map(|root| jwt::pem("CERTIFICATE", root)).collect();
        }
        Ok(repository)
    }

    /// Checks what [`Offsite::volume_repository`] needs, as far as it is not in a Secret that only a running server can read.
    ///
    /// # Errors
    /// As that.
    pub fn check_volume_repository(&self, folder: Option<&str>) -> anyhow::Result<()> {
        self.passphrase()?.map_or(Ok(()), |text| seal::check_strength(&text))?;
        let is_unreadable = self.server.is_none() && self.configured.secret_name().is_some();
        self.describe_repository(folder.or(is_unreadable.then_some("/"))).map(drop)
    }

    /// Whether the bucket has a repository of volume backups.
    ///
    /// # Errors
    /// The settings are invalid, or the request fails.
    pub async fn has_volume_repository(&self) -> anyhow::Result<bool> {
        Ok(!self.storage()?.objects(&format!("{VOLUMES}/config")).await?.is_empty())
    }

    /// Without its password and its roots.
    fn describe_repository(&self, folder: Option<&str>) -> anyhow::Result<(Repository, Option<Trust>)> {
        let mut repository = Repository { location: folder.unwrap_or_default().to_owned(), ..Repository::default() };
        if folder.is_some() {
            return Ok((repository, None));
        }
        let options = self.options()?;
        let Target { endpoint, is_virtual_hosted, bucket, folder, credentials, trust, .. } = Target::new(&options)?;
        ensure!(
            options.get(Key::Sse).or(options.get(Key::SseKmsKeyId)).is_none(),
            "volume backups cannot request snapshot-s3-sse; use the bucket's default encryption instead"
        );
        let service = if is_virtual_hosted { endpoint.replacen(&format!("://{bucket}."), "://", 1) } else { endpoint };
        // Without a region, restic asks Amazon for that of the bucket.
        let service = if options.get(Key::Region).is_none() {
            service.replace("//s3.us-east-1.amazonaws.com", "//s3.amazonaws.com")
        } else {
            service
        };
        repository.location = format!("s3:{service}/{bucket}/{folder}{VOLUMES}");
        repository.options.push(format!("s3.bucket-lookup={}", if is_virtual_hosted { "dns" } else { "path" }));
        for (key, name) in [(Key::Region, "region"), (Key::StorageClass, "storage-class")] {
            repository.options.extend(options.get(key).map(|value| format!("s3.{name}={value}")));
        }
        let mut variables = Vec::new();
        if let Credentials::Static { access_key, secret_key, session_token } = credentials {
            variables.extend([
                (ACCESS_KEY, Some(access_key)),
                (SECRET_KEY, Some(secret_key)),
                (SESSION_TOKEN, session_token),
            ]);
        }
        for name in ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"] {
            let inherited = || std::env::var(name).or_else(|_| std::env::var(name.to_lowercase())).ok();
            let fixed = |url: &str| (url != "none" && name != "NO_PROXY").then(|| url.to_owned());
            variables.push((name, options.get(Key::Proxy).map_or_else(inherited, fixed)));
        }
        repository
            .environment
            .extend(variables.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))));
        Ok((repository, service.starts_with("https:").then_some(trust)))
    }
}

/// Every node with a volume gets it, and must not learn the passphrase, which also opens the cluster's keys. It is spelled as
/// `openssl kdf` prints it.
fn password(passphrase: &str) -> String {
    static LAST: Mutex<Option<(String, String)>> = Mutex::new(None);
    let mut last = LAST.lock();
    if let Some((_, password)) = last.as_ref().filter(|(known, _)| known == passphrase) {
        return password.clone();
    }
    let mut key = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, DERIVATION.1, DERIVATION.0, passphrase.as_bytes(), &mut key);
    let password = key.map(|byte| format!("{byte:02X}")).join(":");
    last.insert((passphrase.to_owned(), password)).1.clone()
}

#[cfg(test)]
mod tests {
    use super::super::options::{Options, PASSPHRASE};
    use super::*;

    fn repository(values: &[(Key, &str)], passphrase: &str) -> anyhow::Result<Repository> {
        let given = [(Key::Bucket, "backups"), (Key::AccessKey, "a"), (Key::SecretKey, "s"), (Key::Proxy, "none")];
        let values = given.iter().chain(values).map(|(key, text)| (*key, (*text).to_owned())).collect();
        let options = Options { values, ..Options::default() }
            .with_environment(|name| (name == PASSPHRASE).then(|| passphrase.to_owned()));
        Offsite::without_server(options, Options::default(), "/dev/null".into()).volume_repository(None)
    }

    #[test]
    fn the_repository_lies_beside_the_snapshots_and_has_the_documented_password() {
        let local = repository(&[(Key::Endpoint, "http://nas:9000"), (Key::Folder, "shop")], "twelve letters").unwrap();
        assert_eq!((local.location.as_str(), local.roots.as_str()), ("s3:http://nas:9000/backups/shop/volumes", ""));
        assert_eq!(
            local.password,
            "32:20:6F:F4:FF:D9:51:6B:3B:C1:22:FB:01:93:04:04:F9:5A:3E:84:65:08:87:F9:05:F8:4C:AB:F5:6B:C9:B3"
        );
        assert_eq!(local.environment.keys().collect::<Vec<_>>(), [ACCESS_KEY, SECRET_KEY]);
        assert_eq!(repository(&[], "twelve letters").unwrap().location, "s3:https://s3.amazonaws.com/backups/volumes");
        let amazon =
            repository(&[(Key::Region, "eu-west-1"), (Key::StorageClass, "STANDARD_IA")], "twelve letters").unwrap();
        assert_eq!(amazon.location, "s3:https://s3.eu-west-1.amazonaws.com/backups/volumes");
        assert_eq!(amazon.options, ["s3.bucket-lookup=dns", "s3.region=eu-west-1", "s3.storage-class=STANDARD_IA"]);
    }

    #[test]
    fn what_restic_cannot_do_is_refused() {
        for (values, passphrase, cause) in [
            (&[][..], "short", "fewer than 12"),
            (&[(Key::Sse, "AES256")], "twelve letters", "default encryption"),
            (&[(Key::StorageClass, "GLACIER")], "twelve letters", "use GLACIER_IR"),
        ] {
            assert!(repository(values, passphrase).err().unwrap().to_string().contains(cause));
        }
    }
}
