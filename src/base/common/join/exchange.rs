//! Joining with a short token: a secret without the hash of the CA.
//!
//! The machine and the server run SPAKE2 with the secret as the password and the TLS session's exporter value (RFC 9266) as the
//! identity. With the resulting key the server proves the hash of its CA, which makes a full [`Token`]; the join itself uses a new,
//! pinned connection. A relay has two TLS sessions, so its two sides derive different keys. No message can be used to test
//! guesses offline, and one exchange tests at most [`MAX_SECRETS`] guesses.

use std::time::Duration;

use http::StatusCode;
use k8s_openapi::ByteString;
use ring::hmac;
use rustls::{ConnectionCommon, ProtocolVersion};
use serde::{Deserialize, Serialize};
use spake2::{Ed25519Group, Identity, Password, Spake2};

use super::pinned::{self, ConnectError};
use super::request::{RequestError, send};
use super::token::{CaHash, Login, Token, bootstrap_id};
use crate::dns::resolve::Resolver;
use crate::routes;

/// The machine does not know which secret it holds: the server's or the agents', current or from before a rotation. Each has an
/// exchange of its own.
pub const MAX_SECRETS: usize = 4;
const PROTOCOL: &[u8] = b"coracle join 1";
/// It allows for round trips of several seconds, and the machine repeats an exchange that has timed out.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A value that both ends of one TLS session share, and no other session has.
#[derive(Clone, Copy)]
pub struct SessionBinding([u8; 32]);

impl SessionBinding {
    /// `None` before TLS 1.3, where a relay may be able to give two sessions the same keys.
    #[must_use]
    pub fn of<D>(connection: &ConnectionCommon<D>) -> Option<SessionBinding> {
        if connection.protocol_version() != Some(ProtocolVersion::TLSv1_3) {
            return None;
        }
        connection.export_keying_material([0; 32], b"EXPORTER-Channel-Binding", None).ok().map(SessionBinding)
    }
}

/// What a machine sends.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExchangeRequest {
    messages: [ByteString; MAX_SECRETS],
    /// The public part of a secret that has the form of a bootstrap token.
    pub bootstrap_id: Option<String>,
}

/// What a server returns.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ExchangeResponse {
    ca_hash: CaHash,
    replies: Vec<Reply>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Reply {
    /// Whose secret this is; `None` for a bootstrap token.
    user: Option<String>,
    message: ByteString,
    proof: ByteString,
}

/// The server's side, for the first [`MAX_SECRETS`] of `logins`. `None` when a message is malformed.
#[must_use]
pub fn respond(
    request: &ExchangeRequest,
    session: SessionBinding,
    ca_hash: CaHash,
    logins: &[Login],
) -> Option<ExchangeResponse> {
    let reply = |(received, login): (&ByteString, &Login)| {
        let (user, secret) = match login {
            Login::User(user, secret) => (Some(user.clone()), secret),
            Login::Bootstrap(token) => (None, token),
        };
        let (state, message) = Spake2::<Ed25519Group>::start_b(
            &Password::new(secret),
            &Identity::new(&session.0),
            &Identity::new(PROTOCOL),
        );
        let key = hmac::Key::new(hmac::HMAC_SHA256, &state.finish(&received.0).ok()?);
        let proof = hmac::sign(&key, &statement(ca_hash, user.as_deref()));
        Some(Reply { user, message: ByteString(message), proof: ByteString(proof.as_ref().to_vec()) })
    };
    let replies = request.messages.iter().zip(logins).map(reply).collect::<Option<_>>()?;
    Some(ExchangeResponse { ca_hash, replies })
}

/// What a proof covers. The hash has a fixed length, so no two statements have the same bytes.
fn statement(ca_hash: CaHash, user: Option<&str>) -> Vec<u8> {
    user.map_or_else(|| ca_hash.to_string(), |user| format!("{ca_hash}:{user}")).into_bytes()
}

/// The machine's side between its request and the response.
struct Exchange<'a> {
    secret: &'a str,
    states: Vec<Spake2<Ed25519Group>>,
}

impl Exchange<'_> {
    fn start(secret: &str, session: SessionBinding) -> (Exchange<'_>, ExchangeRequest) {
        let mut states = Vec::new();
        let messages = std::array::from_fn(|_| {
            let (state, message) =
                Spake2::start_a(&Password::new(secret), &Identity::new(&session.0), &Identity::new(PROTOCOL));
            states.push(state);
            ByteString(message)
        });
        let bootstrap_id = bootstrap_id(secret).map(str::to_owned);
        (Exchange { secret, states }, ExchangeRequest { messages, bootstrap_id })
    }

    /// The full token, if the other end of the session has proved that it knows the secret.
    fn finish(self, response: ExchangeResponse) -> Option<Token> {
        let ExchangeResponse { ca_hash, replies } = response;
        let secret = self.secret;
        self.states.into_iter().zip(replies).find_map(|(state, reply)| {
            let key = hmac::Key::new(hmac::HMAC_SHA256, &state.finish(&reply.message.0).ok()?);
            hmac::verify(&key, &statement(ca_hash, reply.user.as_deref()), &reply.proof.0).ok()?;
            let login = match reply.user {
                Some(user) => Login::User(user, secret.to_owned()),
                None => Login::Bootstrap(secret.to_owned()),
            };
            Some(Token { ca_hash, login })
        })
    }
}

/// The full token for `secret`, from the server at `address`.
pub async fn complete(resolver: &Resolver, address: &str, secret: &str) -> Result<Token, ConnectError> {
    let exchange = async {
        let stream = pinned::connect_unproved(resolver, address).await?;
        let session = SessionBinding::of(stream.session());
        let session = session.ok_or_else(|| ConnectError::NoExchange(address.to_owned()))?;
        let (exchange, request) = Exchange::start(secret, session);
        let response =
            send(stream, routes::JOIN_EXCHANGE.path, None, &request).await.map_err(|error| meaning(address, error))?;
        exchange.finish(response).ok_or_else(|| ConnectError::Unproved(address.to_owned()))
    };
    let timed_out = |_| ConnectError::Connect(address.to_owned(), std::io::ErrorKind::TimedOut.into());
    tokio::time::timeout(TIMEOUT, exchange).await.map_err(timed_out)?
}

/// The other end has proved nothing yet, so its text is not shown.
fn meaning(address: &str, error: RequestError) -> ConnectError {
    let address = address.to_owned();
    match error {
        RequestError::Refused { code, .. } if code.is_server_error() || code == StatusCode::TOO_MANY_REQUESTS => {
            ConnectError::Connect(address, std::io::Error::other(code.to_string()))
        }
        RequestError::Http(error) => ConnectError::Connect(address, std::io::Error::other(error)),
        RequestError::Refused { .. } | RequestError::Answer(_) => ConnectError::NoExchange(address),
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]
mod tests {
    use super::*;
    use crate::join::JoinToken;
    use crate::join::testing::Authority;
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use hyper_util::rt::TokioIo;
    use tokio::net::{TcpListener, TcpStream};

    const BOOTSTRAP: &str = "abcdef.0123456789abcdef";

    fn logins() -> Vec<Login> {
        let user = |user: &str, secret: &str| Login::User(user.to_owned(), secret.to_owned());
        vec![Login::Bootstrap(BOOTSTRAP.to_owned()), user("server", "hunter2"), user("node", "swordfish")]
    }

    fn resolver() -> Resolver {
        Resolver::new("/nonexistent".into())
    }

    /// Runs `serve` for each connection to the returned address.
    async fn listen<F: Future<Output = ()> + Send + 'static>(
        serve: impl Fn(TcpStream) -> F + Send + 'static,
    ) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        coracle_tasks::spawn(async move {
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                coracle_tasks::spawn(serve(stream));
            }
        });
        address
    }

    async fn server(authority: &Authority) -> String {
        let (acceptor, ca_hash) = (authority.acceptor(), CaHash::of(&authority.ca));
        listen(move |stream| {
            let accepted = acceptor.accept(stream);
            async move {
                let stream = accepted.await.unwrap();
                let session = SessionBinding::of(stream.get_ref().1).unwrap();
                let service =
                    hyper::service::service_fn(move |request: http::Request<hyper::body::Incoming>| async move {
                        assert!(!request.headers().contains_key(http::header::AUTHORIZATION));
                        let request = serde_json::from_slice(&request.collect().await?.to_bytes()).unwrap();
                        let response = serde_json::to_vec(&respond(&request, session, ca_hash, &logins())).unwrap();
                        Ok::<_, hyper::Error>(http::Response::new(Full::new(Bytes::from(response))))
                    });
                let _ =
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
            }
        })
        .await
    }

    #[tokio::test]
    async fn a_short_token_pins_the_ca_of_the_server_that_knows_it() {
        let authority = Authority::new();
        let address = server(&authority).await;
        for (secret, expected) in [BOOTSTRAP, "hunter2", "swordfish"].into_iter().zip(logins()) {
            let (connection, login) = JoinToken::parse(secret).unwrap().connect(&resolver(), &address).await.unwrap();
            assert!(connection.ca == authority.ca && login == expected, "{secret}");
        }
        let refused = complete(&resolver(), &address, "hunter3").await.unwrap_err();
        assert!(matches!(refused, ConnectError::Unproved(_)) && refused.is_final(), "{refused}");
    }

    #[tokio::test]
    async fn a_relay_that_ends_tls_fails_the_exchange_and_a_tcp_proxy_does_not() {
        let address = server(&Authority::new()).await;
        let (acceptor, to) = (Authority::new().acceptor(), address.clone());
        let relay = listen(move |stream| {
            let (accepted, to) = (acceptor.accept(stream), to.clone());
            async move {
                let mut back = pinned::connect_unproved(&resolver(), &to).await.unwrap();
                let _ = tokio::io::copy_bidirectional(&mut accepted.await.unwrap(), &mut back).await;
            }
        });
        let refused = complete(&resolver(), &relay.await, "hunter2").await.unwrap_err();
        assert!(matches!(refused, ConnectError::Unproved(_)), "{refused}");
        let proxy = listen(move |mut stream| {
            let to = address.clone();
            async move {
                let _ = tokio::io::copy_bidirectional(&mut stream, &mut TcpStream::connect(to).await.unwrap()).await;
            }
        });
        complete(&resolver(), &proxy.await, "hunter2").await.unwrap();
    }

    #[test]
    fn the_proof_covers_the_ca_and_the_user() {
        let (session, ca_hash) = (SessionBinding([7; 32]), CaHash::of_pem("ours"));
        let finish = |alter: fn(&mut ExchangeResponse)| {
            let (exchange, request) = Exchange::start("swordfish", session);
            let mut response = respond(&request, session, ca_hash, &logins()).unwrap();
            alter(&mut response);
            exchange.finish(response).map(|token| token.ca_hash)
        };
        assert_eq!(finish(|_| {}), Some(ca_hash));
        assert_eq!(finish(|response| response.ca_hash = CaHash::of_pem("theirs")), None);
        assert_eq!(finish(|response| response.replies[2].user = Some("server".to_owned())), None);
        let malformed = ExchangeRequest { messages: Default::default(), bootstrap_id: None };
        assert!(respond(&malformed, session, ca_hash, &logins()).is_none());
    }
}
