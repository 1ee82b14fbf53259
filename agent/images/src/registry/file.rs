//! Downloads of files that are not part of a registry, through the same proxies and with the same rules for redirects.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use coracle_common::dns::resolve::Resolver;
use coracle_http::addresses::is_loopback;
use coracle_http::proxy::Proxies;
use http::{HeaderMap, Method};
use url::Url;

use super::RegistryError;
use super::config::Tls;
use super::transport::{Clients, MAX_REDIRECTS, Request, Response, describe};

/// The response at the end of a URL's redirects, whatever its status. The caller must verify the content: it may have come over
/// plain HTTP.
///
/// # Errors
/// The URL is invalid, or no response arrives.
pub async fn get(url: &str, resolv_conf: PathBuf) -> Result<Response, RegistryError> {
    let first = Url::parse(url).map_err(|error| RegistryError::Config(format!("invalid URL: {error}")))?;
    if !first.username().is_empty() || first.password().is_some() {
        return Err(RegistryError::Config(
            "a URL with credentials is not supported; download the files first".to_owned(),
        ));
    }
    let proxies = Arc::new(Proxies::new(|name| std::env::var(name).ok()));
    let clients = Clients::new(&Tls::default(), is_loopback(&first), &Resolver::new(resolv_conf), proxies);
    let clients = clients.map_err(RegistryError::Config)?;
    let mut request = Request {
        method: Method::GET,
        url: first.clone(),
        headers: HeaderMap::new(),
        body: Bytes::new(),
        allows_plain: true,
    };
    for _ in 0..=MAX_REDIRECTS {
        let response = clients.send(&first, &first, &request).await?;
        match response.redirect(&request.url)? {
            Some(target) => request.url = target,
            None => return Ok(response),
        }
    }
    Err(RegistryError::Damaged(format!("{}: too many redirects", describe(&Method::GET, &first))))
}
