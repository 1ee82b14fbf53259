//! Copies of requests, which never delay or fail the original.

use std::time::Duration;

use bytes::Bytes;
use coracle_routes::table::Timeouts;
use coracle_tasks::fair::Owner;
use http::header::{CONNECTION, UPGRADE};
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout};

use crate::metrics::Event;
use crate::server::Connection;
use crate::upstream::{Outgoing, Payload, Policy, Upstream, forward};

/// Copies in progress. One namespace gets half of them.
pub(crate) const MAX_MIRRORS: usize = 256;
const MAX_BODY: usize = 256 << 10;
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Mirror {
    owner: Owner,
    upstream: Upstream,
    request: Outgoing,
    body_max: usize,
}

impl Mirror {
    pub(super) fn new(namespace: &str, upstream: &Upstream, original: &Outgoing, body_max: usize) -> Self {
        if let Some(upload) = original.payload.upload() {
            upload.keep(MAX_BODY);
        }
        let mut request = Outgoing { payload: Payload::None, visitor: None, is_upgrade: false, ..original.clone() };
        request.headers.remove(CONNECTION);
        request.headers.remove(UPGRADE);
        Self { owner: Owner::new(namespace, ""), upstream: upstream.clone(), request, body_max }
    }

    pub(super) fn send(mut self, connection: &Connection, body: Option<&Bytes>) {
        let (shared, pool) = (connection.shared().clone(), connection.pool().clone());
        let body = body.filter(|body| body.len() <= self.body_max).cloned();
        let (Some(body), Some(permit)) = (body, shared.mirrors.try_enter(self.owner)) else {
            return shared.metrics.count(Event::MirrorSkipped);
        };
        self.request.payload = Payload::Whole(body);
        tokio::spawn(timeout(TIMEOUT, async move {
            let _permit = permit;
            let policy = Policy::new(&Timeouts::default(), Instant::now());
            if let Ok(reply) = forward(&shared, &pool, &self.upstream, &self.request, &policy).await {
                // Reading it lets the connection be reused.
                let mut body = reply.into_response(&policy).into_body();
                while let Some(Ok(_)) = body.frame().await {}
            }
        }));
    }
}
