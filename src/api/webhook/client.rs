//! Calls to one webhook.

use super::config::ClientConfig;
use super::connections::Connections;
use super::dial::{Dialer, Target};
use super::tls::{self, Trust};
use bytes::Bytes;
use coracle_http::kubeconfig::Kubeconfig;
use http::{Method, Request, Response, Uri, header};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;
use rustls_pki_types::ServerName;
use std::time::Duration;
use tokio::time::Instant;

/// Largest answer: a patch that replaces the largest object, in base64, with room to spare.
const ANSWER_MAX: usize = 8 * 1024 * 1024;
/// Most of an answer that is shown in an error.
const SHOWN_MAX: usize = 2 * 1024;

/// A webhook.
pub struct Client {
    connections: Connections,
    /// What the header `Host` says.
    authority: String,
    /// With the query, if the URL has one.
    path: String,
    /// Has the credentials, if the administrator configured any.
    kubeconfig: Option<Kubeconfig>,
}

/// The URL that is called, for errors.
pub fn url_of(config: &ClientConfig) -> String {
    match &config.service {
        Some(service) => {
            let path = service.path.as_deref().unwrap_or_default().trim_start_matches('/');
            format!("https://{}.{}.svc:{}/{path}", service.name, service.namespace, service.port())
        }
        None => config.url.clone().unwrap_or_default(),
    }
}

impl Client {
    /// A client of a webhook; connects when it is called.
    ///
    /// # Errors
    /// The configuration leads nowhere, or its authority cannot be read.
    pub fn new(config: &ClientConfig) -> Result<Client, String> {
        let url = url_of(config);
        let uri: Uri = url.parse().map_err(|error| format!("Unparsable URL: {error}"))?;
        let host =
            uri.host().filter(|_| uri.scheme_str() == Some("https")).ok_or("webhook URLs must begin with https://")?;
        let bare = host.trim_start_matches('[').trim_end_matches(']').to_owned();
        let name = ServerName::try_from(bare.clone()).map_err(|_| format!("{host} is not a valid server name"))?;
        let port = uri.port_u16().unwrap_or(443);
        let target = match &config.service {
            Some(service) => Target::Service {
                namespace: service.namespace.clone(),
                name: service.name.clone(),
                port: service.port(),
            },
            None => Target::Host { host: bare, port },
        };
        let tls = tls::config(Trust::Authorities(config.ca_bundle.as_deref()), None)?;
        Ok(Client::at(&uri, Connections::new(target, name, tls), None))
    }

    /// A client of the webhook that a kubeconfig names.
    ///
    /// # Errors
    /// It names plain HTTP to another machine.
    pub fn of_kubeconfig(config: Kubeconfig) -> Result<Client, String> {
        let uri = config.url.clone();
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let target = |port| Target::Host { host: host.to_owned(), port: uri.port_u16().unwrap_or(port) };
        let connections = match config.tls.clone() {
            Some((tls, name)) => Connections::new(target(443), name, tls),
            None if host.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_loopback()) => {
                Connections::without_tls(target(80))
            }
            None => return Err(format!("server {uri}: expected https://, or a loopback address such as 127.0.0.1")),
        };
        Ok(Client::at(&uri, connections, Some(config)))
    }

    fn at(uri: &Uri, connections: Connections, kubeconfig: Option<Kubeconfig>) -> Client {
        let authority = uri.authority().map_or_else(String::new, ToString::to_string);
        let path = uri.query().map_or_else(|| uri.path().to_owned(), |query| format!("{}?{query}", uri.path()));
        Client { connections, authority, path, kubeconfig }
    }

    /// Fetches the document at the URL.
    ///
    /// # Errors
    /// As [`Client::post`].
    pub async fn get(&self, dialer: &Dialer, timeout: Duration) -> Result<Bytes, String> {
        self.call(dialer, &self.path, None, timeout).await
    }

    /// Posts JSON and gives the JSON of the answer.
    ///
    /// # Errors
    /// The webhook is not reached, does not answer in time, or answers something else; in Go's words.
    pub async fn post(&self, dialer: &Dialer, body: Bytes, timeout: Duration) -> Result<Bytes, String> {
        self.call(dialer, &post_target(&self.path, timeout), Some(body), timeout).await
    }

    async fn call(&self, dialer: &Dialer, path: &str, body: Option<Bytes>, timeout: Duration) -> Result<Bytes, String> {
        let verb = if body.is_some() { "Post" } else { "Get" };
        let failed = |why: &str| format!("{verb} \"https://{}{path}\": {why}", self.authority);
        let deadline = Instant::now() + timeout;
        let exchange = async {
            let response = self.exchange(dialer, path, body, deadline).await.map_err(|why| failed(&why))?;
            let code = response.status();
            let body = match Limited::new(response.into_body(), ANSWER_MAX).collect().await {
                Ok(body) => body.to_bytes(),
                Err(error) if error.is::<http_body_util::LengthLimitError>() => {
                    return Err(failed(&format!("the response is longer than {ANSWER_MAX} bytes")));
                }
                Err(error) => return Err(failed(&format!("the response was interrupted: {error}"))),
            };
            if code.is_success() {
                return Ok(body);
            }
            let shown = String::from_utf8_lossy(&body[..body.len().min(SHOWN_MAX)]).trim().to_owned();
            Err(match code.as_u16() {
                404 => "the server could not find the requested resource".to_owned(),
                500.. => format!("an error on the server ({shown:?}) has prevented the request from succeeding"),
                code => format!("the server responded with the status code {code} but did not return more information"),
            })
        };
        tokio::time::timeout_at(deadline, exchange).await.unwrap_or_else(|_| Err(failed("context deadline exceeded")))
    }

    async fn exchange(
        &self,
        dialer: &Dialer,
        path: &str,
        body: Option<Bytes>,
        deadline: Instant,
    ) -> Result<Response<Incoming>, String> {
        let mut request = Request::builder()
            .method(if body.is_some() { Method::POST } else { Method::GET })
            .uri(path)
            .header(header::HOST, &self.authority)
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, "kube-apiserver-admission")
            .body(body.unwrap_or_default())
            .map_err(|error| error.to_string())?;
        if let Some(config) = &self.kubeconfig {
            let credential = config.authorization().map_err(|error| format!("read tokenFile: {error}"))?;
            request.headers_mut().extend(credential.map(|value| (header::AUTHORIZATION, value)));
        }
        self.connections.send_in_turn(dialer, request, deadline).await
    }
}

/// Drops empty segments, as client-go does: envtest, for one, registers `//path`, which its own server only redirects.
fn post_target(configured: &str, timeout: Duration) -> String {
    let (path, query) = configured.split_once('?').unwrap_or((configured, ""));
    let segments: Vec<&str> = path.split('/').filter(|segment| !segment.is_empty()).collect();
    let separator = if query.is_empty() { "" } else { "&" };
    let seconds = timeout.as_secs() + u64::from(timeout.subsec_nanos() > 0);
    format!("/{}?{query}{separator}timeout={seconds}s", segments.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_has_no_empty_segments_and_keeps_its_query() {
        let targets = ["/", "//a//b/", "/a?b=//"].map(|path| post_target(path, Duration::from_millis(1500)));
        assert_eq!(targets, ["/?timeout=2s", "/a/b?timeout=2s", "/a?b=//&timeout=2s"]);
    }
}
