//! Bearer tokens from a registry's token service: the distribution project's token and OAuth2 specifications.

use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_image_format::json::{self, Field};
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use url::Url;
use url::form_urlencoded::Serializer;

use super::credentials::Credentials;
use super::error::RegistryError;
use super::transport::{Clients, MAX_REDIRECTS, Request, describe, is_same_server, sensitive};

/// Largest response of a token service.
const MAX_TOKEN: u64 = 1 << 20;

/// A value for the header `Authorization`.
#[derive(Clone)]
pub(super) struct Token {
    pub header: HeaderValue,
    pub expires: Option<Instant>,
}

/// What a token service returns. Services use either name for the token.
#[derive(Default)]
struct TokenResponse {
    token: String,
    access_token: String,
    expires_in: i64,
}

impl Field for TokenResponse {
    fn read(&mut self, text: &str) -> serde_json::Result<()> {
        let Self { token, access_token, expires_in } = self;
        let read = json::fields(text, &mut [("token", token), ("access_token", access_token)]);
        // Without a readable lifetime the token is renewed when the registry refuses it.
        let _ = json::fields(text, &mut [("expires_in", expires_in)]);
        read
    }
}

/// The request for one token.
pub(super) struct TokenRequest<'a> {
    pub realm: &'a str,
    pub service: Option<&'a str>,
    pub scopes: Vec<&'a str>,
    pub credentials: Option<&'a Credentials>,
}

impl TokenRequest<'_> {
    /// Fetches the token on behalf of the endpoint `base`. A service may implement only one of GET and OAuth2's POST.
    pub(super) async fn fetch(&self, clients: &Clients, base: &Url) -> Result<Token, RegistryError> {
        let realm = Url::parse(self.realm).map_err(|_| {
            RegistryError::Damaged("the registry's token service address is not a valid URL".to_owned())
        })?;
        let get = self.get(&realm)?;
        let Some(credentials) = self.credentials else { return exchange(clients, base, get).await };
        let post = self.post(&realm, credentials);
        let (first, second) = if credentials.username.is_empty() { (post, get) } else { (get, post) };
        match exchange(clients, base, first).await {
            Err(error) if matches!(error.status().map(|status| status.as_u16()), Some(400 | 401 | 404 | 405)) => {
                let wrong_method =
                    matches!(error.status(), Some(StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED));
                exchange(clients, base, second).await.map_err(|second| if wrong_method { second } else { error })
            }
            result => result,
        }
    }

    fn get(&self, realm: &Url) -> Result<Request, RegistryError> {
        let mut url = realm.clone();
        let scopes = self.scopes.iter().map(|scope| ("scope", *scope));
        url.query_pairs_mut().extend_pairs(scopes.chain(self.service.map(|service| ("service", service))));
        let mut headers = HeaderMap::new();
        if let Some(credentials) = self.credentials {
            headers.insert(AUTHORIZATION, sensitive(&credentials.basic())?);
        }
        Ok(Request { method: Method::GET, url, headers, body: Bytes::new(), allows_plain: self.credentials.is_none() })
    }

    fn post(&self, realm: &Url, Credentials { username, secret }: &Credentials) -> Request {
        let mut form = Serializer::new(String::new());
        form.append_pair("scope", &self.scopes.join(" "))
            .extend_pairs(self.service.map(|service| ("service", service)));
        if username.is_empty() {
            form.extend_pairs([
                ("grant_type", "refresh_token"),
                ("client_id", "coracle"),
                ("refresh_token", secret.as_str()),
            ]);
        } else {
            form.extend_pairs([("grant_type", "password"), ("client_id", "coracle")]);
            form.extend_pairs([("username", username), ("password", secret)]);
        }
        let headers =
            HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static("application/x-www-form-urlencoded"))]);
        Request { method: Method::POST, url: realm.clone(), headers, body: form.finish().into(), allows_plain: false }
    }
}

/// Follows redirects. Credentials stay with the server that the registry named.
async fn exchange(clients: &Clients, base: &Url, mut request: Request) -> Result<Token, RegistryError> {
    let first = request.url.clone();
    for _ in 0..=MAX_REDIRECTS {
        let response = clients.send(base, &first, &request).await?;
        let Some(target) = response.redirect(&request.url)? else {
            if !response.status().is_success() {
                return Err(RegistryError::refused(response).await);
            }
            return read_token(&response.read_bounded(MAX_TOKEN).await?);
        };
        let stays = is_same_server(&request.url, &target);
        if !stays {
            request.headers.remove(AUTHORIZATION);
        }
        if !stays || !matches!(response.status(), StatusCode::TEMPORARY_REDIRECT | StatusCode::PERMANENT_REDIRECT) {
            (request.method, request.body) = (Method::GET, Bytes::new());
        }
        request.url = target;
    }
    Err(RegistryError::Damaged(format!("{}: too many redirects", describe(&request.method, &first))))
}

fn read_token(body: &[u8]) -> Result<Token, RegistryError> {
    let missing = || RegistryError::Damaged("the response of the token service contains no token".to_owned());
    let response: TokenResponse = json::parse(body).map_err(|_| missing())?;
    let token =
        [response.access_token, response.token].into_iter().find(|token| !token.is_empty()).ok_or_else(missing)?;
    let lifetime = u64::try_from(response.expires_in).ok().filter(|seconds| *seconds > 0);
    let expires = lifetime.and_then(|seconds| Instant::now().checked_add(Duration::from_secs(seconds)));
    Ok(Token { header: sensitive(&format!("Bearer {token}"))?, expires })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_read_under_either_name() {
        for body in [
            r#"{"token": "T", "access_token": null, "expires_in": null}"#,
            r#"{"token": "other", "access_token": "T", "expires_in": 0}"#,
            r#"{"Token": "T", "expires_in": 18446744073709551615}"#,
        ] {
            let token = read_token(body.as_bytes()).unwrap();
            assert!(token.header == "Bearer T" && token.expires.is_none(), "{body}");
        }
        assert!(read_token(br#"{"token": "T", "expires_in": 60}"#).unwrap().expires.is_some());
        assert!(read_token(br#"{"token": ""}"#).is_err() && read_token(b"<html>").is_err());
    }
}
