//! Requests on their way to an aggregated server, and its answers.
//!
//! | bound | value |
//! | --- | --- |
//! | time to the begin of an answer | that of the request, 60 s at most; 5 s for what discovery asks |
//! | time to its end | the same, but for watches and the like |
//! | requests that one server works on | 400, and 200 of one user; watches and the like not counted |
//! | an answer to a caller in this process, which keeps it in memory | 32 MiB |
//! | time that the request keeps its seat in flow control | half a second: a slow server keeps nobody out |

use super::Aggregator;
use super::api_service::{Remote, Server};
use super::documents::ANSWER_TIMEOUT;
use crate::encoding::codec::BODY_MAX;
use crate::flowcontrol::{SEAT_SEND_TIMEOUT, Seat};
use crate::relay;
use crate::routing::call::plain_error;
use crate::routing::deadline;
use crate::routing::query::{self, Query};
use crate::routing::request::RequestInfo;
use crate::transport::listener::RemoteAddress;
use bytes::Bytes;
use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::status::Status;
use coracle_auth::{Identity, front_proxy};
use coracle_tasks::fair::Turn;
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use hyper::upgrade::OnUpgrade;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, Sleep};

/// The longest answer that a caller in this process reads whole.
const OWN_ANSWER_MAX: u64 = 32 * 1024 * 1024;

/// A request that its caller may make.
pub struct Outgoing<'a> {
    pub identity: &'a Identity,
    pub info: &'a RequestInfo<'a>,
    pub query: &'a Query<'a>,
    pub parts: &'a Parts,
    pub body: Body,
    /// The client's connection, if it can be taken over.
    pub upgrade: Option<OnUpgrade>,
    pub limit: Duration,
    pub seat: Option<Seat>,
}

/// Names the server in the request.
pub fn set_host(headers: &mut HeaderMap, server: &Server) {
    let host = format!("{}:{}", server.host(), server.route().service.port());
    // Validation lets no other names in.
    if let Ok(host) = HeaderValue::from_str(&host) {
        headers.insert(header::HOST, host);
    }
}

impl Aggregator {
    /// Has an aggregated server answer a request. Failures read as upstream's.
    ///
    /// # Errors
    /// The body breaks off, or the server breaks the rules of HTTP.
    pub async fn forward(&self, remote: &Remote, outgoing: Outgoing<'_>) -> Result<Response<Body>, Status> {
        let Outgoing { identity, info, query, parts, body, upgrade, limit, seat } = outgoing;
        let _seat = seat.map(|seat| seat.for_at_most(SEAT_SEND_TIMEOUT));
        if !remote.is_available {
            return Ok(plain_error(StatusCode::SERVICE_UNAVAILABLE, "service unavailable"));
        }
        let server = &remote.server;
        let connections = match server.connections(self.front_proxy()?) {
            Ok(connections) => connections,
            Err(why) => return Ok(plain_error(StatusCode::INTERNAL_SERVER_ERROR, &why)),
        };
        let client = parts.extensions.get::<RemoteAddress>().map(|peer| peer.0.ip());
        let upgrades = relay::is_upgrade(&parts.headers);
        let mut headers = parts.headers.clone();
        relay::clean(&mut headers, client);
        set_host(&mut headers, server);
        if front_proxy::set_identity(&mut headers, identity.user()).is_none() {
            return Err(Status::bad_request("the user's name, groups or extra fields cannot be forwarded as headers"));
        }
        // Written anew from what was authorized, so that both servers read the same.
        let target = format!("{}{}", query::encode_path(info.path), query.to_text());
        let request = Request::builder().method(parts.method.clone()).uri(target).body(());
        let (mut head, ()) = request.map_err(Status::internal)?.into_parts();
        head.headers = headers;

        let lasts = upgrades || info.is_long_running();
        let limit = limit.min(if info.is_resource { deadline::LONGEST } else { ANSWER_TIMEOUT });
        let end = Instant::now() + limit;
        let mut turn = None;
        let sent = if lasts {
            let exchange = connections.send_alone(&self.dialer, Request::from_parts(head, body));
            tokio::time::timeout_at(end, exchange).await
        } else {
            turn = server.under_way.try_enter(identity.user().owner());
            if turn.is_none() {
                let text = "Too many requests, please try again later.";
                return Ok(plain_error(StatusCode::TOO_MANY_REQUESTS, text));
            }
            let request = Request::from_parts(head, body.collect(BODY_MAX).await?);
            tokio::time::timeout_at(end, connections.send(&self.dialer, request, info.is_read_only())).await
        };
        // The request's own deadline ends at the same moment; the response must not depend on which timer fires first.
        if sent.is_err() && info.is_resource && !lasts {
            return Err(deadline::exceeded());
        }
        let response = match sent.unwrap_or_else(|_| Err("context deadline exceeded".to_owned())) {
            Ok(response) => response,
            Err(why) => {
                let text = format!("error trying to reach service: {why}");
                return Ok(plain_error(StatusCode::SERVICE_UNAVAILABLE, &text));
            }
        };
        if response.status().is_redirection() && response.headers().contains_key(header::LOCATION) {
            let text = "the backend attempted to redirect this request, which is not permitted";
            return Ok(plain_error(StatusCode::BAD_GATEWAY, text));
        }
        let answer = relay::answer(response, upgrade.filter(|_| upgrades))?;
        let end = (!lasts).then(|| Box::pin(tokio::time::sleep_until(end)));
        let left = if client.is_some() { u64::MAX } else { OWN_ANSWER_MAX };
        Ok(answer.map(|body| Body::new(Bounded { body, end, left, _turn: turn })))
    }
}

/// An answer that ends with its time, and when it is longer than whoever reads it can hold.
struct Bounded {
    body: Body,
    end: Option<Pin<Box<Sleep>>>,
    /// In bytes.
    left: u64,
    _turn: Option<Turn>,
}

impl HttpBody for Bounded {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.end.as_mut().is_some_and(|end| end.as_mut().poll(context).is_ready()) {
            return Poll::Ready(Some(Err("timed out reading the response of the aggregated server".into())));
        }
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(context));
        if let Some(Ok(frame)) = &frame {
            let length = frame.data_ref().map_or(0, |data| data.len() as u64);
            match self.left.checked_sub(length) {
                Some(left) => self.left = left,
                None => return Poll::Ready(Some(Err("the response of the aggregated server is too long".into()))),
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endless() -> Body {
        Body::stream(futures::stream::repeat_with(|| Ok(Bytes::from_static(&[0; 1024]))))
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_without_end_ends() {
        let long = Bounded { body: endless(), end: None, left: 10_000, _turn: None };
        assert!(Body::new(long).collect(usize::MAX).await.is_err());
        let silent = Body::stream(futures::stream::pending());
        let end = Some(Box::pin(tokio::time::sleep(Duration::from_secs(60))));
        assert!(Body::new(Bounded { body: silent, end, left: u64::MAX, _turn: None }).collect(1).await.is_err());
    }
}
