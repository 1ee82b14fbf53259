//! Checks the settings of this server's next start against what only the running server knows. Changes nothing.

use std::net::SocketAddr;

use anyhow::ensure;
use coracle_apimachinery::status::Status;
use coracle_common::join::Token;
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::Admin;
use crate::Settings;
use crate::cluster_settings::{self, named::Named};

/// The request of `coracle show-config`, whose binary may be of another release.
#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NextStart {
    named: Named,
    listen: Option<SocketAddr>,
    join_token: Option<String>,
}

impl NextStart {
    /// The part of `settings` that is checked.
    pub fn of(settings: &Settings) -> Self {
        let join_token = settings.token.clone().filter(|_| settings.server.is_some());
        Self { named: settings.named.clone(), listen: Some(settings.listen()), join_token }
    }

    /// 409 if that start would fail.
    pub(super) fn check(&self, admin: &Admin) -> Result<(), Status> {
        self.find_fault(admin).map_err(|error| Status::new(StatusCode::CONFLICT, "Conflict", format!("{error:#}")))
    }

    fn find_fault(&self, Admin { cluster, settings, .. }: &Admin) -> anyhow::Result<()> {
        if let Some(listen) = self.listen.filter(|listen| listen.port() != settings.port) {
            crate::check_port(listen)?;
        }
        let token = self.join_token.as_deref().and_then(|text| Token::parse(text).ok());
        ensure!(
            token.is_none_or(|token| cluster.keyring.keys.current().knows_ca(&token.ca_hash)),
            "--token: it belongs to another cluster; use the one in {}/server/token",
            settings.data_dir.display()
        );
        cluster_settings::check_change(cluster, &settings.data_dir, &self.named)
    }
}
