//! The Secret from which Jobs get the repository. It is part of snapshots, so a restored cluster finds its backups without settings.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use coracle_apimachinery::client::Key;
use coracle_apimachinery::client::error::optional;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, SECRETS};
use coracle_volume_types::Repository;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;

use crate::cluster::{Cluster, Failure, Outcome};
use crate::record::{NAMESPACE, STATE, State};
use crate::refusal::Refusal;
use crate::unclaimed::UNCLAIMED;

pub(crate) const SECRET: &str = "repository";
/// Its keys beside the names of environment variables.
pub(crate) const PASSWORD: &str = "password";
pub(crate) const PREVIOUS_PASSWORD: &str = "previous-password";
pub(crate) const ROOTS: &str = "ca.pem";
const LOCATION: &str = "location";
const OPTIONS: &str = "options";

/// The content of the Secret.
#[derive(Clone, PartialEq)]
pub(crate) struct Access {
    pub repository: Repository,
    /// From before the passphrase has changed, until the current one is known to open the repository.
    pub previous_password: Option<String>,
}

impl Access {
    fn of(secret: Secret) -> Self {
        let texts =
            secret.data.into_iter().flatten().map(|(key, value)| (key, String::from_utf8_lossy(&value.0).into_owned()));
        let mut all = BTreeMap::new();
        all.extend(texts);
        let previous_password = all.remove(PREVIOUS_PASSWORD);
        let [location, password, roots, options] =
            [LOCATION, PASSWORD, ROOTS, OPTIONS].map(|key| all.remove(key).unwrap_or_default());
        let options = options.split_whitespace().map(str::to_owned).collect();
        Self { repository: Repository { location, password, environment: all, options, roots }, previous_password }
    }

    /// The path of a repository that is no bucket.
    pub fn folder(&self) -> Option<&str> {
        Some(self.repository.location.as_str()).filter(|location| location.starts_with('/'))
    }
}

impl Cluster {
    pub async fn stored_access(&self) -> Outcome<Option<Access>> {
        Ok(optional(self.api.get::<Secret>(&SECRETS, &Key::new(NAMESPACE, SECRET)).await)?.map(Access::of))
    }

    /// The configured repository, or else that which the cluster last had.
    pub async fn access(&self) -> Outcome<Access> {
        if !self.settings.is_enabled() {
            return self.stored_access().await?.ok_or(Failure::Refused(Refusal::NotConfigured));
        }
        let host = self.host.clone();
        let read = coracle_tasks::spawn_blocking(move || host.repository()).await;
        self.adopt(read.map_err(|error| Failure::Interrupted(error.to_string()))?.map_err(Refusal::InvalidSettings)?)
            .await
    }

    /// Makes it the repository of the next Jobs.
    pub async fn adopt(&self, repository: Repository) -> Outcome<Access> {
        self.create_namespace().await?;
        let stored = self.stored_access().await?;
        let earlier = stored.clone().filter(|stored| stored.repository.location == repository.location);
        let previous_password = earlier.map(|it| it.previous_password.unwrap_or(it.repository.password));
        let access =
            Access { previous_password: previous_password.filter(|it| *it != repository.password), repository };
        if stored.as_ref() != Some(&access) {
            self.store(&access).await?;
        }
        let location = &access.repository.location;
        let mut needs_listing = false;
        if self.state().await?.location != *location {
            // Until it is listed, no backup is known to be there.
            needs_listing = self.all_volumes().any(|volume| volume.status().outcome.is_some());
            Box::pin(self.record_backups(&[])).await?;
        }
        self.update_state(&|state| {
            if state.location != *location {
                *state = State {
                    location: location.clone(),
                    since: Some(Timestamp::now()),
                    needs_listing,
                    ..State::default()
                };
            }
        })
        .await?;
        Ok(access)
    }

    pub async fn store(&self, Access { repository, previous_password }: &Access) -> Outcome {
        let Repository { location, password, environment, options, roots } = repository;
        let options = options.join(" ");
        let fixed = [(LOCATION, location), (PASSWORD, password), (ROOTS, roots), (OPTIONS, &options)];
        let all = fixed.into_iter().chain(previous_password.iter().map(|text| (PREVIOUS_PASSWORD, text)));
        let all = all.chain(environment.iter().map(|(name, value)| (name.as_str(), value)));
        let data: serde_json::Map<_, _> =
            all.map(|(key, text)| (key.to_owned(), STANDARD.encode(text).into())).collect();
        self.api.apply(&SECRETS, &Key::new(NAMESPACE, SECRET), "", "coracle", json!({"data": data})).await?;
        Ok(())
    }

    /// Removes the credentials once backups are ended on purpose. No claim waits for a backup afterwards.
    pub async fn forget_repository(&self) -> Outcome {
        for (resource, name) in [(&SECRETS, SECRET), (&CONFIG_MAPS, STATE), (&CONFIG_MAPS, UNCLAIMED)] {
            self.api.delete_with(resource, &Key::new(NAMESPACE, name), "", &json!({})).await?;
        }
        Ok(())
    }
}
