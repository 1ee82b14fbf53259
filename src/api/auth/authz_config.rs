//! Upstream's `AuthorizationConfiguration` (KEP-3221): which authorizers are asked, in which order.

use serde_json::Value;

use super::webhooks::access::AccessWebhook;
use crate::component_config::{API_VERSIONS, Section};

/// The kind of the document.
pub const KIND: &str = "AuthorizationConfiguration";
/// The types of authorizers. There is no `AlwaysAllow`: nothing switches authorization off.
pub const TYPES: [&str; 3] = ["Node", "RBAC", "Webhook"];

/// One authorizer.
pub(crate) enum Mode {
    Node,
    Rbac,
    Webhook(Box<AccessWebhook>),
}

/// A checked configuration.
pub struct AuthorizationConfig(pub(crate) Vec<Mode>);

impl AuthorizationConfig {
    /// Checks a document and reads the kubeconfigs that it names.
    ///
    /// # Errors
    /// The first field that is wrong.
    pub fn parse(document: &Value) -> Result<AuthorizationConfig, String> {
        let list = Section::document(document, &API_VERSIONS, KIND, &["authorizers"])?.get("authorizers");
        let (mut modes, mut names) = (Vec::new(), Vec::new());
        let items = list.items()?;
        for item in &items {
            let (ty, name) = (item.get("type").one_of(&TYPES)?, item.get("name").required()?);
            item.only(if ty == "Webhook" { &["type", "name", "webhook"] } else { &["type", "name"] })?;
            item.get("name").require(!names.contains(&name), "duplicate")?;
            names.push(name);
            modes.push(match ty {
                "Node" => Mode::Node,
                "RBAC" => Mode::Rbac,
                _ => Mode::Webhook(Box::new(AccessWebhook::parse(name, &item.get("webhook"))?)),
            });
        }
        let once = |ty: &str| items.iter().filter(|item| item.value["type"] == ty).count() == 1;
        list.require(
            once("Node") && once("RBAC"),
            "expected Node and RBAC once each: nodes and controllers need them",
        )?;
        Ok(AuthorizationConfig(modes))
    }
}
