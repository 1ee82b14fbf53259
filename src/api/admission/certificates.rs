//! CertificateApproval, CertificateSigning, ClusterTrustBundleAttest, CertificateSubjectRestriction; and who asked, which only
//! the server says.

use super::{Request, World};
use coracle_apimachinery::status::Status;
use coracle_auth::certificates::{CertificateRequest, KUBE_APISERVER_CLIENT, check_client_subject};
use coracle_auth::{Attributes, Authorizer, Identity};

const GROUP: &str = "certificates.k8s.io";
const RESOURCE: &str = "certificatesigningrequests";

/// Writes the caller into a new request, whatever it claims; keeps the spec of an existing one.
pub fn mutate(request: &mut Request<'_>) {
    if request.group != GROUP || request.resource != RESOURCE {
        return;
    }
    if request.creates() && request.object["spec"].is_object() {
        let user = request.identity.user().to_value();
        let spec = &mut request.object["spec"];
        for field in ["username", "uid", "groups", "extra"] {
            match user.get(field) {
                Some(value) => spec[field] = value.clone(),
                None => drop(spec.as_object_mut().and_then(|spec| spec.remove(field))),
            }
        }
    } else if let (true, Some(old)) = (request.updates(), request.old) {
        request.object["spec"] = old["spec"].clone();
    }
}

pub fn validate(world: &World, request: &Request<'_>) -> Result<(), Status> {
    if request.is(GROUP, "clustertrustbundles") {
        return attest(world, request);
    }
    if request.group != GROUP || request.resource != RESOURCE {
        return Ok(());
    }
    match (request.subresource, request.old) {
        ("approval", Some(old)) if request.updates() => {
            let signer = old["spec"]["signerName"].as_str().unwrap_or("");
            permitted(world, request, "approve", signer)
        }
        ("status", Some(old)) if request.updates() => {
            let same = |field: &str| old["status"][field] == request.object["status"][field];
            if same("certificate") && same("conditions") {
                return Ok(());
            }
            let signer = old["spec"]["signerName"].as_str().unwrap_or("");
            permitted(world, request, "sign", signer)
        }
        ("", _) if request.object["spec"]["signerName"] == KUBE_APISERVER_CLIENT => {
            let parsed = CertificateRequest::of(request.object)
                .map_err(|error| request.forbidden(format_args!("failed to parse CSR: {error}")))?;
            check_client_subject(&parsed).map_err(|why| request.forbidden(why))
        }
        _ => Ok(()),
    }
}

fn attest(world: &World, request: &Request<'_>) -> Result<(), Status> {
    // A deletion has no object, and so no signer.
    let signer = request.object["spec"]["signerName"].as_str().unwrap_or("");
    if signer.is_empty()
        || request.only_collects()
        || may_use_signer(&world.authorizer, request.identity, "attest", signer)
    {
        return Ok(());
    }
    Err(request.forbidden(format_args!("user not permitted to attest for signerName \"{signer}\"")))
}

fn permitted(world: &World, request: &Request<'_>, verb: &str, signer: &str) -> Result<(), Status> {
    if may_use_signer(&world.authorizer, request.identity, verb, signer) {
        return Ok(());
    }
    Err(request.forbidden(format_args!("user not permitted to {verb} requests with signerName \"{signer}\"")))
}

/// Whether the caller has the right to `verb` for this signer, or for all signers of its domain.
pub fn may_use_signer(authorizer: &Authorizer, caller: &Identity, verb: &str, signer: &str) -> bool {
    let domain = signer.split_once('/').map_or(signer, |(domain, _)| domain);
    let wildcard = format!("{domain}/*");
    [signer, &wildcard].into_iter().any(|name| {
        let attributes = Attributes {
            verb,
            group: GROUP,
            version: "*",
            resource: "signers",
            name,
            is_resource: true,
            ..Attributes::default()
        };
        authorizer.authorize(caller, &attributes).allowed
    })
}
