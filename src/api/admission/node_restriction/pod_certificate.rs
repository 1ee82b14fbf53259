//! A node requests certificates only for its own pods, under their true identity, and of the signers that they name.

use coracle_apimachinery::json::{items, text};
use coracle_apimachinery::status::Status;
use coracle_auth::Attributes;
use serde_json::Value;

use super::{Check, Checked};
use crate::pod;

impl Check<'_> {
    pub(super) fn pod_certificate_request(&self) -> Checked {
        let (request, node) = (self.request, self.node);
        if !request.creates() {
            return self.refuse(format_args!("unexpected operation {}", request.operation.name()));
        }
        let spec = &request.object["spec"];
        let (named, key) = (text(spec, "nodeName"), format!("{}/{}", request.namespace, text(spec, "podName")));
        self.require(
            named == node,
            format_args!("PodCertificateRequest.Spec.NodeName={named:?}, which is not the requesting node {node:?}"),
        )?;
        let own = self.named_object("node", "nodes", "", node)?;
        same_uid(&own, text(spec, "nodeUID"), &key, |named, stored| {
            format!("names node UID {named:?}, inconsistent with the running node ({stored:?})")
        })?;
        let pod = self.named_object("pod", "pods", request.namespace, text(spec, "podName"))?;
        same_uid(&pod, text(spec, "podUID"), &key, |named, stored| {
            format!("contains pod UID ({named:?}) which differs from running pod {stored:?}")
        })?;
        self.require(
            pod["spec"]["nodeName"] == node,
            format_args!("pod {key:?} is not running on node {node:?} named in the PodCertificateRequest"),
        )?;
        self.require(!pod::is_mirror(&pod), format_args!("pod {key:?} is a mirror pod"))?;
        let (account, running) = (text(spec, "serviceAccountName"), text(&pod["spec"], "serviceAccountName"));
        self.require(
            account == running,
            format_args!(
                "PodCertificateRequest for pod {key:?} contains serviceAccountName ({account:?}) that differs from running pod ({running:?})"
            ),
        )?;
        let stored = self.named_object("service account", "serviceaccounts", request.namespace, account)?;
        same_uid(&stored, text(spec, "serviceAccountUID"), &key, |named, stored| {
            format!("names service account UID {named:?}, which differs from the running service account ({stored:?})")
        })?;
        let signer = text(spec, "signerName");
        self.require(
            mounts_signer(&pod, signer) || self.is_granted_signer(signer, account),
            format_args!("pod {key:?} does not mount a podCertificate projected volume for signer {signer:?}"),
        )
    }

    fn named_object(&self, what: &str, plural: &str, namespace: &str, name: &str) -> Result<Value, Status> {
        let found: Option<Value> = self.world.get("", plural, namespace, name)?;
        found.ok_or_else(|| {
            let key = if namespace.is_empty() { name.to_owned() } else { format!("{namespace}/{name}") };
            let context = format!("while retrieving {what} {key:?} named in the PodCertificateRequest");
            Status::not_found("", &what.replace(' ', ""), name).prefixed(&context)
        })
    }

    fn is_granted_signer(&self, signer: &str, account: &str) -> bool {
        let request = self.request;
        // In a rule, a slash begins a subresource.
        let resource = signer.replace('/', ":");
        let attributes = Attributes {
            verb: "request-serviceaccounts-podcertificate-signer",
            group: request.group,
            version: request.version,
            resource: &resource,
            namespace: request.namespace,
            name: account,
            is_resource: true,
            ..Attributes::default()
        };
        self.world.authorizer.authorize(request.identity, &attributes).allowed
    }
}

/// Not 403: the node may be behind an object that was created again, so a retry can succeed.
fn same_uid(object: &Value, named: &str, pod: &str, describe: fn(&str, &str) -> String) -> Checked {
    let stored = text(&object["metadata"], "uid");
    if named == stored {
        return Ok(());
    }
    Err(Status::internal(format!("PodCertificateRequest for pod {pod:?} {}", describe(named, stored))))
}

fn mounts_signer(pod: &Value, signer: &str) -> bool {
    let mut sources = items(&pod["spec"]["volumes"]).flat_map(|volume| items(&volume["projected"]["sources"]));
    sources.any(|source| source["podCertificate"]["signerName"] == signer)
}
