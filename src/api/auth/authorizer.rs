//! The one question everything asks before it acts: may this caller do that?

use super::authz_config::{AuthorizationConfig, Mode};
use super::node::{self, NodeGraph};
use super::rbac::{self, RbacIndex, Rules, Verdict};
use super::routes;
use super::{Attributes, Decision, Identity, UserInfo, identity, impersonation};
use coracle_common::routes::{Callers, Entrance};
use coracle_storage::live::Live;
use coracle_storage::objects::{ObjectError, Objects};
use coracle_store::Store;
use coracle_tasks::fair::Lane;
use coracle_webhook::Dialer;
use parking_lot::{RwLock, RwLockReadGuard};
use std::sync::Arc;

/// The `system:node` rules apply to kubelets without a binding, as upstream's node authorizer has them built in.
const NODE_ROLE: &str = "system:node";
/// Threads that may wait for webhooks at once.
const MAX_BLOCKED: usize = 24;

/// Node authorizer and RBAC, or the configured chain; the first that allows or denies decides. Cheap to clone.
#[derive(Clone)]
pub struct Authorizer {
    inner: Arc<Inner>,
}

struct Inner {
    objects: Objects,
    rbac: Live<RbacIndex>,
    graph: Live<NodeGraph>,
    /// None unless there are webhooks: Node and RBAC only allow, so their own order changes nothing.
    chain: RwLock<Option<(Arc<AuthorizationConfig>, Dialer)>>,
    blocked: Lane,
}

impl Authorizer {
    /// Reads what it decides by from `store`; needs no task.
    pub fn new(store: Store) -> Authorizer {
        let rbac = Live::new(store.clone(), rbac::index::PREFIX);
        let graph = Live::new(store.clone(), node::PREFIX);
        let (chain, blocked) = (RwLock::default(), Lane::new(MAX_BLOCKED));
        Authorizer { inner: Arc::new(Inner { objects: Objects::new(store), rbac, graph, chain, blocked }) }
    }

    /// Replaces the chain, for all clones.
    pub fn configure(&self, config: Arc<AuthorizationConfig>, dialer: Dialer) {
        let has_webhooks = config.0.iter().any(|mode| matches!(mode, Mode::Webhook(_)));
        *self.inner.chain.write() = has_webhooks.then_some((config, dialer));
    }

    /// Whether webhooks take part, whose rules cannot be listed.
    pub fn has_webhooks(&self) -> bool {
        self.inner.chain.read().is_some()
    }

    /// Decides one request. Sees every write that was acknowledged before the call; when the store cannot be read the answer is no.
    pub async fn decide(&self, user: &UserInfo, attributes: &Attributes<'_>) -> Decision {
        let decision = self.by_authorizers(user, attributes).await;
        if !decision.allowed || attributes.is_resource || !routes::is_own(attributes.path) {
            return decision;
        }
        // The row binds a constrained impersonator too. Without a row, administrators go on to a 404.
        let method = impersonation::underlying_verb(attributes.verb);
        let callers = routes::callers(Entrance::Api, method, attributes.path).unwrap_or(Callers::Administrators);
        let is_included = Box::pin(routes::includes_user(callers, self, user, attributes)).await;
        if is_included { decision } else { Decision::deny(callers.refusal()) }
    }

    /// Whether the user may do everything with every resource.
    pub async fn is_administrator(&self, user: &UserInfo) -> bool {
        let all = Attributes { verb: "*", group: "*", version: "*", resource: "*", ..Attributes::default() };
        self.by_authorizers(user, &Attributes { is_resource: true, ..all }).await.allowed
    }

    async fn by_authorizers(&self, user: &UserInfo, attributes: &Attributes<'_>) -> Decision {
        if user.as_node().is_some() {
            Box::pin(self.inner.graph.prepare()).await;
        }
        match self.chain_for(user) {
            None => self.built_in(user, attributes),
            Some((config, dialer)) => Box::pin(self.by_chain(&config, &dialer, user, attributes)).await,
        }
    }

    /// [`Authorizer::decide`] where nothing can be awaited, as in CEL. Blocks a thread, but no async worker, while a webhook is called.
    pub fn authorize(&self, caller: &Identity, attributes: &Attributes<'_>) -> Decision {
        self.authorize_user(caller.user(), attributes)
    }

    /// The same for a user that is only asked about.
    pub fn authorize_user(&self, user: &UserInfo, attributes: &Attributes<'_>) -> Decision {
        let Some((config, dialer)) = self.chain_for(user) else { return self.built_in(user, attributes) };
        let decision = std::pin::pin!(self.by_chain(&config, &dialer, user, attributes));
        coracle_storage::heavy::block_on(&self.inner.blocked, user.owner(), decision)
            .unwrap_or_else(|| Decision::deny("too many requests are waiting for authorization webhooks"))
    }

    /// No webhook can lock the administrator out.
    fn chain_for(&self, user: &UserInfo) -> Option<(Arc<AuthorizationConfig>, Dialer)> {
        if user.in_group(identity::SYSTEM_MASTERS) { None } else { self.inner.chain.read().clone() }
    }

    fn built_in(&self, user: &UserInfo, attributes: &Attributes<'_>) -> Decision {
        if user.in_group(identity::SYSTEM_MASTERS) {
            return Decision { allowed: true, ..Decision::default() };
        }
        let by_node = self.by_node(user, attributes).unwrap_or_else(unreadable);
        by_node.or_else(|| self.by_rbac(user, attributes).unwrap_or_else(unreadable))
    }

    async fn by_chain(
        &self,
        config: &AuthorizationConfig,
        dialer: &Dialer,
        user: &UserInfo,
        attributes: &Attributes<'_>,
    ) -> Decision {
        let mut decision = Decision::default();
        for mode in &config.0 {
            let next = match mode {
                Mode::Node => self.by_node(user, attributes).unwrap_or_else(unreadable),
                Mode::Rbac => self.by_rbac(user, attributes).unwrap_or_else(unreadable),
                Mode::Webhook(webhook) => webhook.authorize(user, attributes, dialer).await,
            };
            decision = decision.or_else(|| next);
            if decision.allowed || decision.denied {
                break;
            }
        }
        decision
    }

    fn by_node(&self, user: &UserInfo, attributes: &Attributes<'_>) -> Result<Decision, ObjectError> {
        let Some(name) = user.as_node() else { return Ok(Decision::default()) };
        let (rbac, graph) = (self.rbac()?, self.inner.graph.read()?);
        let rules = rbac.role_rules("ClusterRole", NODE_ROLE, "").map(|rules| rules.as_slice()).unwrap_or_default();
        node::authorize(&graph, &self.inner.objects, rules, name, attributes)
    }

    fn by_rbac(&self, user: &UserInfo, attributes: &Attributes<'_>) -> Result<Decision, ObjectError> {
        Ok(match self.rbac()?.authorize(user, attributes) {
            Verdict::Allowed(reason) => Decision { allowed: true, denied: false, reason },
            Verdict::NoOpinion(reason) => Decision { reason, ..Decision::default() },
        })
    }

    /// The objects that decisions are made by.
    pub fn objects(&self) -> &Objects {
        &self.inner.objects
    }

    /// The keys of the pods bound to a node, and the revision that this holds for.
    pub fn pod_keys(&self, node: &str) -> Result<(Vec<bytes::Bytes>, u64), ObjectError> {
        let (graph, revision) = self.inner.graph.read_with_revision()?;
        Ok((graph.pod_keys(node), revision))
    }

    /// `namespace/name` of the Secrets that the pods of a node name.
    pub fn pod_secrets(&self, node: &str) -> Result<Vec<String>, ObjectError> {
        Ok(self.inner.graph.read()?.secrets(node).into_iter().collect())
    }

    /// Roles and bindings, as of now.
    pub fn rbac(&self) -> Result<RwLockReadGuard<'_, RbacIndex>, ObjectError> {
        self.inner.rbac.read()
    }

    /// Every RBAC rule that applies to `user` in `namespace`, and what could not be resolved.
    pub fn rules_for(&self, user: &UserInfo, namespace: &str) -> Result<(Vec<Rules>, Vec<String>), ObjectError> {
        Ok(self.rbac()?.rules_for(user, namespace))
    }
}

fn unreadable(error: ObjectError) -> Decision {
    tracing::error!(%error, "authorization could not read the store");
    Decision::deny("the authorizer could not read its rules")
}

#[cfg(test)]
mod tests {
    use super::*;
    use coracle_storage::objects::testing::World;
    use serde_json::json;

    #[test]
    fn masters_may_all_nodes_their_part_others_what_is_bound() {
        let mut world = World::new();
        let authorizer = Authorizer::new(world.objects.store().clone());
        let get = Attributes {
            verb: "get",
            resource: "secrets",
            namespace: "a",
            name: "s",
            is_resource: true,
            ..Attributes::default()
        };
        assert!(authorizer.authorize(&Identity::apiserver(), &get).allowed);
        let node = Identity::node("n1");
        let refused = authorizer.authorize(&node, &get);
        assert_eq!(refused.reason, "no relationship found between node 'n1' and this object");
        let spec = json!({ "nodeName": "n1", "imagePullSecrets": [{ "name": "s" }] });
        world.put("", "pods", json!({ "metadata": { "namespace": "a", "name": "p" }, "spec": spec }));
        assert!(authorizer.authorize(&node, &get).allowed);
        // The name alone makes no node: the group must be there too.
        let impostor = Identity::in_process("system:node:n1", &[]);
        assert!(!authorizer.authorize(&impostor, &get).allowed);
    }
}
