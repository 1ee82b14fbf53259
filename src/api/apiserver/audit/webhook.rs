//! The webhook backend: events in batches to a URL, as an `EventList`. One batch is on its way at a time; what comes meanwhile waits in
//! the queue.

use super::policy::API_VERSION;
use super::queue::{DroppedEvents, Entry, Message, Mode, Queue};
use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Backoff;
use coracle_common::dns::resolve::Resolver;
use coracle_http::kubeconfig::Kubeconfig;
use coracle_http::pool::{HttpClient, PoolOptions, SendErrorKind};
use coracle_http::proxy::Proxies;
use coracle_tasks::Task;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tower::BoxError;

/// How long the other side may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest answer that is read, in bytes.
const ANSWER_MAX: usize = 1 << 20;
/// How often a batch is sent before it is given up.
const ATTEMPTS: u32 = 5;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// How events are sent.
#[derive(Clone, Debug)]
pub struct Settings {
    pub kubeconfig: Kubeconfig,
    /// Before the second attempt.
    pub initial_backoff: Duration,
    pub mode: Mode,
    pub buffer: usize,
    /// Events of one batch.
    pub batch_max: usize,
    /// How long a batch that is not full waits for more.
    pub batch_wait: Duration,
    /// Bytes of one batch.
    pub batch_size_max: usize,
    /// Events that would be longer lose their objects.
    pub event_size_max: Option<usize>,
}

/// Starts the task that sends events; it ends when the last [`Queue`] is gone.
pub fn start(settings: &Settings, resolver: Resolver, proxies: Arc<OnceLock<Arc<Proxies>>>) -> Queue {
    let (queue, receiver, losses) = Queue::new("webhook", settings.mode, settings.buffer);
    let sender = Sender { resolver, proxies, client: None, settings: settings.clone(), losses };
    coracle_tasks::spawn(
        Task::AuditWebhook.owned().run_with((sender, receiver), |(sender, queue)| Box::pin(sender.run(queue))),
    );
    queue
}

struct Sender {
    resolver: Resolver,
    proxies: Arc<OnceLock<Arc<Proxies>>>,
    /// Kept from one batch to the next.
    client: Option<HttpClient>,
    settings: Settings,
    losses: Arc<DroppedEvents>,
}

impl Sender {
    async fn run(&mut self, receiver: &mut mpsc::Receiver<Message>) {
        let mut flushed = None;
        while let Some(entries) = self.collect(receiver, &mut flushed).await {
            self.deliver(entries).await;
            if let Some(done) = flushed.take() {
                let _ = done.send(());
            }
        }
    }

    /// The next batch; none when no more will come. Nobody waits for a batch to fill up whose requests wait for it.
    async fn collect(
        &self,
        receiver: &mut mpsc::Receiver<Message>,
        flushed: &mut Option<oneshot::Sender<()>>,
    ) -> Option<Vec<Entry>> {
        let mut entries = Vec::new();
        let mut full_at = None;
        while entries.len() < self.settings.batch_max {
            let message = match full_at {
                None => receiver.recv().await,
                Some(at) => match tokio::time::timeout_at(at, receiver.recv()).await {
                    Ok(message) => message,
                    Err(_) => break,
                },
            };
            match message {
                Some(Message::Event(entry)) => entries.push(entry),
                Some(Message::Flush(done)) => {
                    *flushed = Some(done);
                    break;
                }
                None if entries.is_empty() => return None,
                None => break,
            }
            let wait = if self.settings.mode == Mode::Batch { self.settings.batch_wait } else { Duration::ZERO };
            full_at.get_or_insert_with(|| Instant::now() + wait);
        }
        Some(entries)
    }

    /// Sends a batch, in several parts when it is too large for one.
    async fn deliver(&mut self, entries: Vec<Entry>) {
        let (limit, losses) = (self.settings.event_size_max, self.losses.clone());
        // Large objects are read and written here, which would hold other tasks up.
        let written = coracle_tasks::spawn_blocking(move || {
            let mut written = Vec::with_capacity(entries.len());
            for entry in entries {
                match entry.event.to_json(limit) {
                    Some(text) => written.push((text, entry)),
                    None => {
                        losses.add(1, &"an event is too large even without its objects");
                        entry.settle(false);
                    }
                }
            }
            written
        });
        let Ok(written) = written.await else { return };
        let (mut items, mut part) = (String::new(), Vec::new());
        for (text, entry) in written {
            if !part.is_empty() && items.len() + text.len() > self.settings.batch_size_max {
                self.send(std::mem::take(&mut items), std::mem::take(&mut part)).await;
            }
            if !items.is_empty() {
                items.push(',');
            }
            items.push_str(&text);
            part.push(entry);
        }
        if !part.is_empty() {
            self.send(items, part).await;
        }
    }

    async fn send(&mut self, items: String, entries: Vec<Entry>) {
        let list = format!(r#"{{"kind":"EventList","apiVersion":"{API_VERSION}","metadata":{{}},"items":[{items}]}}"#);
        let list = Bytes::from(list);
        let mut retry = Backoff::new(self.settings.initial_backoff, RETRY_DELAY_MAX);
        let mut attempt = 1;
        let is_sent = loop {
            match self.post(list.clone()).await.inspect_err(|_| self.losses.failing(&"requests to it are failing")) {
                Ok(()) => {
                    self.losses.recovered();
                    break true;
                }
                Err(error) if attempt == ATTEMPTS => {
                    self.losses.add(entries.len(), &error);
                    break false;
                }
                Err(error) => {
                    attempt += 1;
                    let delay = retry.delay();
                    tracing::warn!(%error, ?delay, "failed to send events to the audit webhook; retrying");
                    tokio::time::sleep(delay).await;
                }
            }
        };
        for entry in entries {
            entry.settle(is_sent);
        }
    }

    async fn post(&mut self, list: Bytes) -> Result<(), BoxError> {
        let answered = tokio::time::timeout(ANSWER_TIMEOUT, self.exchange(list)).await?;
        match answered? {
            code if code.is_success() => Ok(()),
            code => Err(format!("{} returned status {code}", self.settings.kubeconfig.url).into()),
        }
    }

    async fn exchange(&mut self, list: Bytes) -> Result<StatusCode, BoxError> {
        let kubeconfig = &self.settings.kubeconfig;
        let authorization = kubeconfig.authorization()?;
        let request = || {
            let mut request = Request::post(&kubeconfig.url).body(Body::full(list.clone()))?;
            request.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
            if let Some(value) = &authorization {
                request.headers_mut().insert(header::AUTHORIZATION, value.clone());
            }
            Ok::<_, http::Error>(request)
        };
        let (client, is_kept) = match self.client.take() {
            Some(client) => (client, true),
            None => {
                let proxies = self.proxies.get().cloned().unwrap_or_default();
                let connector = kubeconfig.connector(Arc::new(self.resolver.clone()), proxies)?;
                (HttpClient::new(connector, PoolOptions::default()), false)
            }
        };
        let answer = match client.send(request()?).await {
            // The other side may have closed the kept connection.
            Err(error) if is_kept && error.kind == SendErrorKind::Interrupted => client.send(request()?).await?,
            answer => answer?,
        };
        let code = answer.status();
        // It is free again once the answer has been read.
        Limited::new(answer.into_body(), ANSWER_MAX).collect().await?;
        self.client = Some(client);
        Ok(code)
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]
mod tests {
    use super::*;
    use crate::audit::testing::event;
    use coracle_http::testing::MockProxy;
    use http::Response;
    use hyper_util::rt::TokioIo;
    use serde_json::Value;
    use std::convert::Infallible;
    use std::sync::atomic::{AtomicBool, Ordering};

    /// A receiver that refuses the first request; what it is sent: path, credential and names of events.
    async fn receiver() -> (std::net::SocketAddr, mpsc::UnboundedReceiver<(String, String, Vec<String>)>) {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (sender, receiver) = mpsc::unbounded_channel();
        let refuses = Arc::new(AtomicBool::new(true));
        let service = hyper::service::service_fn(move |request: Request<hyper::body::Incoming>| {
            let (sender, refuses) = (sender.clone(), refuses.clone());
            async move {
                let code = if refuses.swap(false, Ordering::Relaxed) { 503 } else { 200 };
                let path = request.uri().path().to_owned();
                let credential = request.headers()["authorization"].to_str().unwrap().to_owned();
                let list = request.into_body().collect().await.unwrap().to_bytes();
                let list: Value = serde_json::from_slice(&list).unwrap();
                assert_eq!((&list["kind"], &list["apiVersion"]), (&"EventList".into(), &API_VERSION.into()));
                let ids = list["items"].as_array().unwrap().iter();
                let ids = ids.map(|event| event["auditID"].as_str().unwrap().to_owned()).collect();
                if code == 200 {
                    sender.send((path, credential, ids)).unwrap();
                }
                Ok::<_, Infallible>(Response::builder().status(code).body(Body::empty()).unwrap())
            }
        });
        coracle_tasks::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let connection = hyper::server::conn::http1::Builder::new();
                coracle_tasks::spawn(connection.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        (address, receiver)
    }

    #[tokio::test]
    async fn events_arrive_in_batches_also_after_a_failure() {
        assert!(deliver_to("localhost").await.is_empty(), "loopback needs no proxy");
    }

    #[tokio::test]
    async fn events_for_another_machine_go_through_the_proxy() {
        let head = &deliver_to("audit.invalid").await[0];
        assert!(
            head.starts_with("POST http://audit.invalid:") && head.contains("proxy-authorization: Basic dTpw"),
            "{head}"
        );
    }

    /// Sends three events with `HTTP_PROXY` set, and returns what the proxy received.
    async fn deliver_to(host: &str) -> Vec<String> {
        let (address, mut received) = receiver().await;
        let (url, proxy) = (format!("http://{host}:{}/audit/events", address.port()), MockProxy::start(address).await);
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("kubeconfig");
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: c\ncontexts: [{{name: c, context: {{cluster: c, user: u}}}}]\nclusters: [{{name: c, cluster: {{server: '{url}'}}}}]\nusers: [{{name: u, user: {{token: key}}}}]\n"
        );
        std::fs::write(&file, text).unwrap();
        let settings = Settings {
            kubeconfig: Kubeconfig::read(&file).unwrap(),
            initial_backoff: Duration::from_millis(1),
            mode: Mode::Batch,
            buffer: 10,
            batch_max: 2,
            batch_wait: Duration::from_secs(3600),
            batch_size_max: 10 << 20,
            event_size_max: None,
        };
        let queue =
            start(&settings, Resolver::new(dir.path().join("none")), Arc::new(proxy.named_by("HTTP_PROXY").into()));
        for id in ["a", "b", "c"] {
            assert!(queue.put(event(id)).await);
        }
        queue.flush().await;
        let sent = |ids: &[&str]| {
            let ids = ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>();
            ("/audit/events".to_owned(), "Bearer key".to_owned(), ids)
        };
        assert_eq!(received.recv().await.unwrap(), sent(&["a", "b"]));
        assert_eq!(received.recv().await.unwrap(), sent(&["c"]));
        proxy.heads()
    }
}
