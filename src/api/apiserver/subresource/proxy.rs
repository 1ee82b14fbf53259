//! `nodes/proxy`, `pods/proxy` and `services/proxy`: HTTP through the API server.

use super::connect::{self, Incoming};
use super::html::{self, Links};
use super::kubelet_paths;
use crate::kinds::resources::builtin;
use crate::relay;
use crate::routing::call::Call;
use crate::routing::query::encode_path;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::budget::Lazy;
use coracle_apimachinery::defaults::{NAMESPACE, WiderDefault};
use coracle_apimachinery::status::Status;
use coracle_auth::routes;
use coracle_common::routes::Entrance;
use coracle_http::Io;
use coracle_http::client::{Http1Options, http1};
use coracle_storage::object;
use coracle_webhook::Pod;
use coracle_webhook::dial::reach;
use coracle_webhook::endpoints::{self, Ready, is_reachable};
use coracle_webhook::tls::{self, Trust};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, header};
use http_body::Body as _;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use serde_json::{Value, json};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

/// How long a connection to a pod may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The port that clients know kubelets by. Requests to it go over the link.
const KUBELET_PORT: &str = "10250";

/// What the client called what it asks for.
static FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// `scheme:name:port`, of which scheme and port may be missing.
fn split(name: &str) -> Option<(&str, &str, &str)> {
    let parts: Vec<&str> = name.split(':').collect();
    match parts.as_slice() {
        [name] => Some(("", name, "")),
        [name, port] => Some(("", name, port)),
        [scheme @ ("" | "http" | "https"), name, port] => Some((scheme, name, port)),
        _ => None,
    }
}

/// Any method on a proxied path.
pub async fn proxy(call: &Call<'_>, incoming: Incoming) -> Result<Response<Body>, Status> {
    let invalid = || Status::bad_request(format!("invalid {} request \"{}\"", call.resource.singular, call.info.name));
    let (scheme, name, port) = split(&call.info.name).ok_or_else(invalid)?;
    let kind = call.subresource.map_or("", |s| s.kind);
    let path = format!("/{}", call.info.rest);
    connect::admit(call, &mut json!({ "apiVersion": "v1", "kind": kind, "path": path })).await?;
    // A path without the slash behind `proxy` is answered with the one that has it.
    if !call.info.has_rest && matches!(incoming.method, http::Method::GET | http::Method::HEAD) {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
        let location = format!("{}/{}", call.info.path, call.query.to_text());
        if let Ok(location) = header::HeaderValue::from_bytes(location.as_bytes()) {
            response.headers_mut().insert(header::LOCATION, location);
        }
        return Ok(response);
    }
    let target = format!("{}{}", encode_path(&path), call.query.to_text());
    if call.resource.plural == "nodes" {
        if !matches!(port, "" | KUBELET_PORT) {
            return Err(Status::bad_request(format!("only the kubelet of a node can be reached, not port {port}")));
        }
        if routes::is_own(&path) {
            let callers = routes::callers(Entrance::NodeProxy, incoming.method.as_str(), &path)?;
            // A constraint that names `nodes/proxy` does not open these routes, as a role that names it does not.
            let constrained = call.identity.constraint().and(call.identity.impersonator());
            for user in std::iter::once(call.identity.user()).chain(constrained) {
                if !routes::includes_user(callers, call.server.authorizer(), user, &call.info.attributes()).await {
                    return Err(call.info.forbidden(user, callers.refusal()));
                }
            }
        }
        // An upgrade must not open the machine's logs to those who may only read from its kubelet, such as scrapers.
        let is_withheld = kubelet_paths::reads_node_logs(&path) && !has_node_logs(&call.context(name, "", false));
        if (kubelet_paths::acts(&path) || is_withheld) && call.info.verb != "create" {
            call.authorize("create").await?;
        }
        return to_node(call, name, &target, incoming).await;
    }
    let (address, pod) = match &*call.resource.plural {
        "pods" => pod_address(call, name, port)?,
        _ => service_address(call, name, port)?,
    };
    let connection = async {
        let stream = reach(Some(call.server.links()), address, Some(&pod)).await?;
        if scheme == "https" { secure(stream, address.ip()).await } else { Ok(stream) }
    };
    let stream = tokio::time::timeout(CONNECT_TIMEOUT, connection).await;
    let stream = stream.unwrap_or_else(|_| Err("i/o timeout".to_owned())).map_err(|why| unreachable(address, &why))?;
    to_address(call, address, stream, &target, incoming).await
}

/// TLS to a pod. Nobody vouches for pods, so that whoever answers is the right one, as upstream has it.
async fn secure(stream: Io, address: IpAddr) -> Result<Io, String> {
    static TLS: Lazy<Result<Arc<ClientConfig>, String>> = Lazy::new(|| tls::config(Trust::Anybody, None));
    let stream = coracle_http::tls::connect(TLS.clone()?, ServerName::IpAddress(address.into()), stream).await;
    stream.map(|stream| Box::new(coracle_http::Lenient::new(stream)) as Io).map_err(|error| error.to_string())
}

async fn to_node(call: &Call<'_>, node: &str, target: &str, incoming: Incoming) -> Result<Response<Body>, Status> {
    let key = call.resource.key("", node);
    if call.server.backend().get(&key)?.is_none() {
        return Err(Status::not_found("", "nodes", node));
    }
    let link = connect::link(call, node)?;
    if incoming.headers.contains_key(header::UPGRADE) {
        return connect::upgrade(&link, target, incoming, None).await;
    }
    let response = connect::send(&link, target, incoming.method, incoming.headers, incoming.body).await?;
    Ok(response.map(Body::new))
}

fn unreachable(address: SocketAddr, why: &dyn std::fmt::Display) -> Status {
    Status::unavailable(format!("error trying to reach service: dial tcp {address}: {why}"))
}

/// The addresses of a pod, the first one first.
pub(super) fn addresses(pod: &Value) -> impl Iterator<Item = IpAddr> {
    let all = pod.pointer("/status/podIPs").and_then(Value::as_array).into_iter().flatten();
    all.filter_map(|entry| entry["ip"].as_str()?.parse().ok())
}

/// Who a pod is to those who reach it through its node.
pub(super) fn identity(pod: &Value) -> Pod {
    let text = |pointer: &str| pod.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned();
    Pod { node: text("/spec/nodeName"), namespace: text("/metadata/namespace"), name: text("/metadata/name") }
}

fn pod_address(call: &Call<'_>, name: &str, port: &str) -> Result<(SocketAddr, Pod), Status> {
    let key = call.resource.key(call.namespace(), name);
    let kv = call.server.backend().get(&key)?.ok_or_else(|| Status::not_found("", "pods", name))?;
    let pod = object::decode_kv(&kv)?;
    let address = addresses(&pod).next().filter(is_reachable);
    let address = address.ok_or_else(|| Status::bad_request("address not allowed"))?;
    let containers = pod.pointer("/spec/containers").and_then(Value::as_array);
    let ports = containers.into_iter().flatten().filter_map(|c| c["ports"].as_array()).flatten();
    let port = match port {
        "" => ports.filter_map(|p| p["containerPort"].as_u64()).next().unwrap_or(80),
        number if number.parse::<u16>().is_ok() => number.parse().unwrap_or(80),
        named => ports
            .filter(|p| p["name"] == named)
            .find_map(|p| p["containerPort"].as_u64())
            .ok_or_else(|| Status::bad_request(format!("pod \"{name}\" has no port \"{named}\"")))?,
    };
    Ok((SocketAddr::new(address, u16::try_from(port).unwrap_or(80)), identity(&pod)))
}

/// The pod of this namespace that an endpoint names, if it has this address. Endpoints are anybody's to write.
fn verified(call: &Call<'_>, named: &Pod, address: IpAddr) -> Result<Option<Pod>, Status> {
    let Some(pods) = builtin("", "pods").filter(|_| !named.name.is_empty()) else { return Ok(None) };
    let Some(kv) = call.server.backend().get(&pods.key(call.namespace(), &named.name))? else { return Ok(None) };
    let pod = object::decode_kv(&kv)?;
    Ok(addresses(&pod).any(|own| own == address).then(|| identity(&pod)))
}

/// A ready endpoint of a Service, chosen at random.
fn service_address(call: &Call<'_>, name: &str, port: &str) -> Result<(SocketAddr, Pod), Status> {
    let key = call.resource.key(call.namespace(), name);
    // Upstream reads the Service only to find the name of a port.
    let kv = call.server.backend().get(&key)?.ok_or_else(|| match port.parse::<u64>() {
        Ok(_) => Status::not_found("", "services", name),
        Err(_) => Status::unavailable(format!("no endpoints available for service \"{name}\"")),
    })?;
    let service = object::decode_kv(&kv)?;
    let ports: Vec<&Value> = service.pointer("/spec/ports").and_then(Value::as_array).into_iter().flatten().collect();
    let wanted = match port {
        "" if ports.len() == 1 => Some(ports[0]),
        "" => None,
        number if number.parse::<u64>().is_ok() => {
            let number = number.parse::<u64>().ok();
            ports.iter().find(|p| p["port"].as_u64() == number).copied()
        }
        named => ports.iter().find(|p| p["name"] == named).copied(),
    };
    let none = || Status::unavailable(format!("no endpoints available for service \"{}\"", call.info.name));
    let Some(wanted) = wanted else {
        return Err(Status::unavailable(format!("no service port \"{port}\" found for service \"{name}\"")));
    };
    let port_name = wanted["name"].as_str().unwrap_or_default();
    let objects = call.server.authorizer().objects();
    let mut found = endpoints::behind(objects, call.namespace(), name, port_name).map_err(Status::internal)?;
    while !found.is_empty() {
        let Ready { address, pod } = found.swap_remove(rand::random_range(0..found.len()));
        if let Some(pod) = pod
            && let Some(pod) = verified(call, &pod, address.ip())?
        {
            return Ok((address, pod));
        }
    }
    Err(none())
}

async fn to_address(
    call: &Call<'_>,
    address: SocketAddr,
    stream: Io,
    target: &str,
    incoming: Incoming,
) -> Result<Response<Body>, Status> {
    let failed = |error: &dyn std::fmt::Display| unreachable(address, error);
    let mut options = Http1Options::new();
    options.preserve_header_case(true);
    let (mut sender, _) = http1(options, stream).await.map_err(|error| failed(&error))?;
    let Incoming { method, mut headers, upgrade, client, body } = incoming;
    let upgrades = relay::is_upgrade(&headers);
    if upgrades && upgrade.is_none() {
        return Err(Status::bad_request("this connection cannot be upgraded"));
    }
    let links = links(call, address, &headers);
    relay::clean(&mut headers, client);
    // Links in pages are changed, and for that they must be readable.
    headers.remove(header::ACCEPT_ENCODING);
    headers.insert(header::HOST, HeaderValue::from_str(&address.to_string()).map_err(Status::internal)?);
    if let Ok(path) = HeaderValue::from_str(&encode_path(call.info.path)) {
        headers.insert(FORWARDED_URI.clone(), path);
    }
    let path: PathAndQuery = target.parse().map_err(|_| Status::bad_request("the path cannot be decoded"))?;
    let mut request = Request::builder().method(method).uri(path.as_str()).body(body).map_err(Status::internal)?;
    *request.headers_mut() = headers;
    let response = sender.send_request(request).await.map_err(|error| failed(&error))?;
    Ok(through(relay::answer(response, upgrade.filter(|_| upgrades))?, links))
}

/// Where the links of a page lead.
fn links(call: &Call<'_>, address: SocketAddr, headers: &HeaderMap) -> Links {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    let info = call.info;
    let prefix = format!("/api/v1/namespaces/{}/{}/{}/proxy", info.namespace, info.resource, info.name);
    Links { prefix, hosts: [address.to_string(), host.to_owned()] }
}

/// Has redirections and the links of a page lead through the proxy.
fn through(mut response: Response<Body>, links: Links) -> Response<Body> {
    let headers = response.headers_mut();
    let text = |name: &HeaderName| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if let Some(location) = links.through(text(&header::LOCATION)).and_then(|url| HeaderValue::from_str(&url).ok()) {
        headers.insert(header::LOCATION, location);
    } else if text(&header::CONTENT_TYPE).split(';').next().is_some_and(|kind| kind.trim() == "text/html")
        && !headers.contains_key(header::CONTENT_ENCODING)
        && !response.body().is_end_stream()
    {
        response.headers_mut().remove(header::CONTENT_LENGTH);
        return response.map(|page| html::rewrite(page, links));
    }
    response
}

/// Whether the switch `node-logs` is known to be on. Reads the store.
fn has_node_logs(context: &coracle_strategy::Context<'_>) -> bool {
    let system = context.authorizer.objects().get("", "namespaces", "", NAMESPACE);
    system.ok().flatten().is_some_and(|system| WiderDefault::NodeLogs.is_on_in(&system))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_carry_scheme_and_port() {
        assert_eq!(split("web"), Some(("", "web", "")));
        assert_eq!(split("web:80"), Some(("", "web", "80")));
        assert_eq!(split("https:web:"), Some(("https", "web", "")));
        assert_eq!(split("ftp:web:80"), None);
    }
}
