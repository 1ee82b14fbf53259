//! The certificates of agents' port 10250. They come from the CA of the API, so one must never pass for a server's: it has no
//! DNS name, and only the address that its node connects from, unless any server's certificate has that too.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::body::Body;
use coracle_apimachinery::clock;
use coracle_apimachinery::defaults::{NAMESPACE, WiderDefault};
use coracle_apimachinery::json::{self, items, text};
use coracle_apimachinery::status::Status;
use coracle_apiserver::transport::listener::RemoteAddress;
use coracle_auth::Identity;
use coracle_auth::certificates::CertificateRequest;
use coracle_auth::jwt::pem;
use coracle_auth::pki::{LiveKeys, sign};
use coracle_common::routes;
use coracle_http::server::respond;
use futures::FutureExt;
use http::{Request, Response, StatusCode};
use serde_json::Value;

use crate::admin::Admin;

/// Short, because the address may pass to a server.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);
const BODY_MAX: usize = 8 << 10;
/// DER of `CN=system:node`. Without a DNS name, OpenSSL compares a host with every common name, and a requested subject may have one
/// in an encoding that our parser skips.
const SUBJECT: &[u8] = b"\x30\x16\x31\x14\x30\x12\x06\x03\x55\x04\x03\x0c\x0bsystem:node";

pub(crate) fn attach(admin: &Admin, keys: &LiveKeys) {
    let shared = Arc::new((admin.clone(), keys.clone()));
    let handler = move |request: Request<Body>| {
        let shared = shared.clone();
        async move { issue(&shared.0, &shared.1, request).await.unwrap_or_else(Status::into_response) }.boxed()
    };
    admin.api.add_path(routes::KUBELET_CERTIFICATE.path, Arc::new(handler));
}

/// Both the request and the chain are PEM in a JSON string.
async fn issue(admin: &Admin, keys: &LiveKeys, request: Request<Body>) -> Result<Response<Body>, Status> {
    let (head, body) = request.into_parts();
    let node = head.extensions.get::<Identity>().and_then(|caller| caller.user().as_node());
    let ip = head.extensions.get::<RemoteAddress>().map(|address| address.0.ip().to_canonical());
    let (node, ip) = node.zip(ip).ok_or_else(|| refusal("only agents get one"))?;
    let body = body.collect(BODY_MAX).await.map_err(Status::too_large)?;
    check_node(admin, node, ip)?;
    let wanted: Value = json::from_slice(&body).unwrap_or_default();
    let wanted = CertificateRequest::from_pem(wanted.as_str().unwrap_or_default().as_bytes());
    let granted = restrict(wanted.map_err(|error| Status::bad_request(error.to_string()))?, ip);
    check_servers(admin, ip).await?;
    let keys = keys.current();
    let leaf = sign::sign(&keys.server_ca, &granted, &["digital signature", "server auth"], LIFETIME, clock::now());
    let mut chain = pem("CERTIFICATE", &leaf.map_err(Status::internal)?);
    chain.extend(keys.server_intermediates().iter().map(|issuer| pem("CERTIFICATE", issuer)));
    Ok(respond(StatusCode::OK, "application/json", Value::from(chain).to_string().into()))
}

fn check_node(admin: &Admin, node: &str, ip: IpAddr) -> Result<(), Status> {
    let get = |resource: &str, name: &str| -> Result<Value, Status> {
        let found: Option<Value> =
            admin.api.authorizer().objects().get("", resource, "", name).map_err(Status::internal)?;
        Ok(found.unwrap_or_default())
    };
    if !WiderDefault::KubeletPort.is_on_in(&get("namespaces", NAMESPACE)?) {
        return Err(refusal(&format!("it needs: {}", WiderDefault::KubeletPort.remedy())));
    }
    let node = get("nodes", node)?;
    if items(&node["status"]["addresses"]).next().is_none() {
        return Err(refusal("the node has not registered its addresses yet"));
    }
    let is_own = items(&node["status"]["addresses"]).any(|it| text(it, "address").parse::<IpAddr>() == Ok(ip));
    let mut ranges = admin.settings.service_cidr.iter().chain(&admin.settings.cluster_cidr);
    if !is_own || ip.is_loopback() || ranges.any(|range| range.contains(&ip)) {
        return Err(refusal(&format!("the node connects from {ip}, which is not its own address")));
    }
    Ok(())
}

/// Each server has its own `--tls-san` and addresses, so one that does not respond may have this one.
async fn check_servers(admin: &Admin, ip: IpAddr) -> Result<(), Status> {
    let (cluster, name) = (&admin.cluster, rustls_pki_types::ServerName::IpAddress(ip.into()));
    let mut is_taken = admin.leaf.covers(&name);
    for member in cluster.node.members() {
        if member.id != cluster.node.id() {
            let covers = cluster.peers.covers(member.id, &member.address, &name).await;
            is_taken |= covers.map_err(|error| Status::unavailable(format!("server {}: {error}", member.name)))?;
        }
    }
    if is_taken { Err(refusal(&format!("{ip} is in the certificate of a server"))) } else { Ok(()) }
}

/// Keeps only the key.
fn restrict(wanted: CertificateRequest, ip: IpAddr) -> CertificateRequest {
    let ip_addresses = vec![match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }];
    let (dns_names, emails, uris) = Default::default();
    CertificateRequest { subject: SUBJECT.to_vec(), ip_addresses, dns_names, emails, uris, ..wanted }
}

fn refusal(reason: &str) -> Status {
    Status::forbidden_message("", "", "", format!("no serving certificate: {reason}"))
}

#[cfg(test)]
mod tests {
    use coracle_common::join::credentials::FreshKey;

    use super::*;

    #[test]
    fn a_node_gets_none_of_the_names_that_it_requests() {
        let mut wanted = CertificateRequest::from_pem(FreshKey::make("a1").unwrap().csr.as_bytes()).unwrap();
        (wanted.dns_names, wanted.ip_addresses) = (vec!["kubernetes".to_owned()], vec![vec![10, 43, 0, 1]]);
        let granted = restrict(wanted, IpAddr::from([192, 0, 2, 1]));
        assert_eq!(granted.subject, SUBJECT);
        assert_eq!((granted.dns_names.len(), granted.ip_addresses), (0, vec![vec![192, 0, 2, 1]]));
    }
}
