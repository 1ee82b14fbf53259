//! The built-in signers: approves the certificate requests of kubelets that may have them, signs what is approved.

use base64::{Engine, engine::general_purpose::STANDARD};
use coracle_apimachinery::client::resource::CERTIFICATE_SIGNING_REQUESTS;
use coracle_apimachinery::client::{Api, Informer, Key, Object};
use coracle_apimachinery::conditions::is_true_json;
use coracle_apimachinery::time::from_epoch;
use coracle_apimachinery::{clock, scan};
use coracle_auth::certificates::{self, CertificateRequest, KUBELET_CLIENT, KUBELET_SERVING};
use coracle_auth::pki::{ClusterKeys, LiveKeys, revocations, sign};
use coracle_auth::{Attributes, Authorizer, UserInfo, node_claims};
use coracle_controller_runtime::{Controller, Next, Queue, Reconcile, ReconcileError, Term, enqueue_self_for};
use futures::future::{BoxFuture, FutureExt};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;

const GROUP: &str = "certificates.k8s.io";
/// The longest and the shortest life of a signed certificate.
const LIFETIME: (Duration, Duration) = (Duration::from_secs(365 * 24 * 60 * 60), Duration::from_secs(600));

/// Starts the controller.
pub fn start(term: &Term, signer: Signer) {
    let queue = Arc::new(Queue::default());
    let requests = term.informers.of(&CERTIFICATE_SIGNING_REQUESTS);
    let subscriptions = vec![enqueue_self_for(&queue, &requests, requester)];
    let api = term.api("certificate-controller");
    let reconcile = Arc::new(Requests { signer, api, requests: requests.clone() });
    let needs = vec![requests];
    term.start(Controller { name: "certificates", queue, concurrency: 4, needs, subscriptions, reconcile });
}

/// The API server writes this field, whatever the client sends.
fn requester(request: &Object) -> Option<String> {
    let name = scan::text(&request.json(), &["spec", "username"])?.into_owned();
    Some(UserInfo { name, ..UserInfo::default() }.owner().0.to_string())
}

struct Requests {
    signer: Signer,
    api: Api,
    requests: Arc<Informer>,
}

impl Reconcile for Requests {
    fn reconcile<'a>(&'a self, key: &'a Key) -> BoxFuture<'a, Result<Next, ReconcileError>> {
        let sync = async move {
            let Some(object) = self.requests.get(key) else { return Ok(Next::Done) };
            let csr: Value = object.decode()?;
            if let Some(step) = self.signer.plan(&csr) {
                let (subresource, csr) = self.signer.carry_out(csr, step);
                self.api.update(&CERTIFICATE_SIGNING_REQUESTS, key, subresource, &csr).await?;
            }
            Ok(Next::Done)
        };
        sync.boxed()
    }
}

/// What certificates are signed with, and who may have one.
pub struct Signer {
    pub keys: LiveKeys,
    pub authorizer: Authorizer,
}

/// What is to be done with one request.
#[derive(Debug, PartialEq)]
enum Step {
    Approve(&'static str),
    Fail(String),
    Sign,
}

fn usages(csr: &Value) -> Vec<&str> {
    csr["spec"]["usages"].as_array().into_iter().flatten().filter_map(Value::as_str).collect()
}

impl Signer {
    fn plan(&self, csr: &Value) -> Option<Step> {
        if csr["status"]["certificate"].as_str().is_some_and(|c| !c.is_empty())
            || is_true_json(csr, "Denied")
            || is_true_json(csr, "Failed")
        {
            return None;
        }
        let signer = csr["spec"]["signerName"].as_str()?;
        if !certificates::is_signed_here(signer) {
            return None;
        }
        let request = CertificateRequest::of(csr);
        if !is_true_json(csr, "Approved") {
            let request = request.ok()?;
            let is_kubelets = signer == KUBELET_CLIENT && certificates::check(signer, &request, &usages(csr)).is_ok();
            return if is_kubelets { self.approval(csr, &request).map(Step::Approve) } else { None };
        }
        let checked = request.and_then(|request| certificates::check(signer, &request, &usages(csr)));
        Some(checked.map_or_else(|error| Step::Fail(error.to_string()), |()| Step::Sign))
    }

    /// Why the kubelet may have its certificate without anybody's approval.
    fn approval(&self, csr: &Value, request: &CertificateRequest) -> Option<&'static str> {
        let mut user = UserInfo::of_spec(&csr["spec"]);
        user.name = csr["spec"]["username"].as_str().unwrap_or("").to_owned();
        let may = |subresource| {
            let attributes = Attributes {
                verb: "create",
                group: GROUP,
                version: "*",
                resource: "certificatesigningrequests",
                subresource,
                is_resource: true,
                ..Attributes::default()
            };
            self.authorizer.authorize_user(&user, &attributes).allowed
        };
        if user.name == request.common_name && may("selfnodeclient") {
            return Some("Auto approving self kubelet client certificate after SubjectAccessReview.");
        }
        may("nodeclient").then_some("Auto approving kubelet client certificate after SubjectAccessReview.")
    }

    /// The changed request, and the subresource through which it is to be written.
    fn carry_out(&self, mut csr: Value, step: Step) -> (&'static str, Value) {
        let now = from_epoch(jiff::Timestamp::now().as_second(), None);
        let add = |csr: &mut Value, kind: &str, reason: &str, message: &str| {
            let condition = json!({ "type": kind, "status": "True", "reason": reason, "message": message,
                "lastUpdateTime": now, "lastTransitionTime": now });
            match csr["status"]["conditions"].as_array_mut() {
                Some(conditions) => conditions.push(condition),
                None => csr["status"]["conditions"] = json!([condition]),
            }
        };
        let subresource = match step {
            Step::Approve(message) => {
                add(&mut csr, "Approved", "AutoApproved", message);
                "approval"
            }
            Step::Fail(message) => {
                add(&mut csr, "Failed", "SignerValidationFailure", &message);
                "status"
            }
            Step::Sign => {
                match self.sign(&csr) {
                    Ok(certificate) => csr["status"]["certificate"] = STANDARD.encode(certificate).into(),
                    Err(message) => add(&mut csr, "Failed", "SignerValidationFailure", &message),
                }
                "status"
            }
        };
        csr["apiVersion"] = "certificates.k8s.io/v1".into();
        csr["kind"] = "CertificateSigningRequest".into();
        (subresource, csr)
    }

    /// A request is no way around a revocation, nor to a new CA for a node that was deleted.
    fn check_node(&self, keys: &ClusterKeys, user: &str) -> Result<(), String> {
        let Some(node) = revocations::node_of(user) else { return Ok(()) };
        if keys.revocations.bars(node) {
            return Err(format!("the node {node:?} is revoked"));
        }
        let store = self.authorizer.objects().store();
        if keys.rotation.is_some()
            && node_claims::was_deleted(store, node).map_err(|status| status.message().to_owned())?
        {
            return Err(node_claims::deleted_message(node));
        }
        Ok(())
    }

    fn sign(&self, csr: &Value) -> Result<String, String> {
        let request = CertificateRequest::of(csr).map_err(|error| error.to_string())?;
        let serving = csr["spec"]["signerName"] == KUBELET_SERVING;
        let keys = self.keys.current();
        let authority = if serving { &keys.server_ca } else { &keys.client_ca };
        let asked = csr["spec"]["expirationSeconds"].as_u64().map(Duration::from_secs);
        let lifetime = asked.unwrap_or(LIFETIME.0).clamp(LIFETIME.1, LIFETIME.0);
        self.check_node(&keys, &request.common_name)?;
        let (validity, marker) =
            (sign::validity(lifetime, clock::now()), keys.revocations.marker(&request.common_name));
        let der = sign::sign_between(authority, &request, &usages(csr), validity, marker)
            .map_err(|error| error.to_string())?;
        Ok(coracle_auth::jwt::pem("CERTIFICATE", &der))
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;
    use coracle_auth::certificates::testing::request_pem;
    use coracle_storage::objects::testing::World;

    #[test]
    fn approved_requests_are_signed_wrong_ones_fail_others_wait() {
        let world = World::new();
        let keys = Arc::new(ClusterKeys::generate(SystemTime::now()).unwrap());
        let authorizer = Authorizer::new(world.objects.store().clone());
        let signer = Signer { keys: keys.into(), authorizer };
        let csr = |signer: &str, usages: Value, approved: bool| {
            let request = STANDARD.encode(request_pem("jane", "dev", &[]).0);
            let conditions = if approved { json!([{ "type": "Approved", "status": "True" }]) } else { json!([]) };
            json!({ "metadata": { "name": "x" }, "status": { "conditions": conditions },
                "spec": { "signerName": signer, "usages": usages, "request": request, "username": "jane" } })
        };
        let client = json!(["client auth", "digital signature"]);
        let name = "kubernetes.io/kube-apiserver-client";
        assert_eq!(signer.plan(&csr(name, client.clone(), false)), None);
        assert_eq!(signer.plan(&csr("example.com/own", client.clone(), true)), None);
        let approved = csr(name, client, true);
        assert_eq!(signer.plan(&approved), Some(Step::Sign));
        assert!(signer.sign(&approved).unwrap().starts_with("-----BEGIN CERTIFICATE-----"));
        let wrong = csr(name, json!(["server auth"]), true);
        assert!(matches!(signer.plan(&wrong), Some(Step::Fail(_))));
        let mut done = approved.clone();
        done["status"]["certificate"] = "x".into();
        assert_eq!(signer.plan(&done), None);
    }

    #[test]
    fn nothing_is_signed_for_a_revoked_node() {
        let mut keys = ClusterKeys::generate(SystemTime::now()).unwrap();
        keys.revoke("a1", None, jiff::Timestamp::now()).unwrap();
        let signer =
            Signer { keys: Arc::new(keys).into(), authorizer: Authorizer::new(World::new().objects.store().clone()) };
        let sign = |user: &str| {
            let request = STANDARD.encode(request_pem(user, "system:nodes", &[]).0);
            signer.sign(
                &json!({ "spec": { "signerName": KUBELET_CLIENT, "usages": ["client auth"], "request": request } }),
            )
        };
        assert!(sign("system:node:a1").unwrap_err().contains("revoked"));
        sign("system:node:a2").unwrap();
    }
}
