//! The connection to one proxy process. Whatever the process sends or omits costs the agent a bounded amount.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::time::Duration;

use coracle_ingress_state::service::PORTS_MAX;
use coracle_tasks::Task;
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::Config;
use super::credential::Credential;
use super::directory::Directory;
use crate::protocol::{DRAIN_TIMEOUT, Link, Message};

/// A process that has not greeted or read a message within this time is killed.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Log entries of the process: at most so many in this time, of this many bytes.
const LOG_LIMIT: (u32, Duration, usize) = (50, Duration::from_secs(10), 1024);

/// Messages for a process, with their sockets.
pub(super) type Commands = mpsc::UnboundedSender<(Message, Vec<OwnedFd>)>;

pub(super) enum Event {
    /// It has a routing table.
    Ready,
    /// It is gone, and so is its cgroup. The text continues "the ingress proxy".
    Ended(String),
}

/// Dropping it leaves the process running.
pub(super) struct Worker {
    generation: u64,
    /// Whether it passes on clients whose Secrets it lacks, and takes over those of other proxies.
    pub passes_on: bool,
    commands: Commands,
    events: mpsc::Receiver<Event>,
    task: AbortOnDropHandle<()>,
    _relay: AbortOnDropHandle<()>,
}

/// A connected pair, of which the second is for the process.
pub(super) fn socket_pair() -> io::Result<(UnixStream, OwnedFd)> {
    let (own, other) = UnixStream::pair()?;
    Ok((own, other.into_std()?.into()))
}

impl Worker {
    /// Also returns the sockets that the process serves. One that does not respond is removed.
    pub(super) async fn connect(
        config: &Config,
        directory: &Directory,
        credential: &Credential,
        generation: u64,
    ) -> io::Result<(Self, BTreeMap<u16, Vec<OwnedFd>>)> {
        let greeting = async {
            let mut link = Link::new(UnixStream::connect(directory.socket(generation)).await?);
            let mut ports = BTreeMap::new();
            loop {
                match link.receive().await {
                    Some((Message::Greeted { passes_on }, _)) => return Ok((link, ports, passes_on)),
                    Some((Message::Listen { port }, sockets)) if ports.len() < PORTS_MAX && sockets.len() <= 2 => {
                        ports.insert(port, sockets);
                    }
                    Some(_) => {}
                    None => return Err(io::Error::other("it exited right after its start")),
                }
            }
        };
        let greeted = timeout(RESPONSE_TIMEOUT, greeting).await.unwrap_or_else(|late| Err(late.into()));
        let (link, ports, passes_on) = match greeted {
            Ok(greeted) => greeted,
            Err(error) => {
                directory.remove(generation).await;
                return Err(error);
            }
        };
        let ((commands, queue), (sender, events)) = (mpsc::unbounded_channel(), mpsc::channel(2));
        if let Some(pem) = credential.pem().filter(|_| passes_on) {
            let _ = commands.send((Message::Credential { pem }, Vec::new()));
        }
        let directory = directory.clone();
        let task = coracle_tasks::spawn(async move {
            let attended = Task::IngressProxy.contain_future(&"link", Box::pin(attend(link, queue, &sender)));
            let mut reason = attended.await.unwrap_or("lost the link to its agent");
            if directory.remove(generation).await {
                reason = "exceeded its memory limit";
            }
            let _ = sender.send(Event::Ended(reason.to_owned())).await;
        });
        let relay = Task::IngressRelay
            .owned()
            .run((config.clone(), commands.clone(), passes_on), |(config, commands, passes_on)| {
                super::relay::run(config, commands, passes_on)
            });
        let relay = coracle_tasks::spawn(relay);
        let (task, _relay) = (AbortOnDropHandle::new(task), AbortOnDropHandle::new(relay));
        Ok((Self { generation, passes_on, commands, events, task, _relay }, ports))
    }

    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn commands(&self) -> Commands {
        self.commands.clone()
    }

    /// A failure shows as [`Event::Ended`].
    pub(super) fn send(&self, message: Message, sockets: Vec<OwnedFd>) {
        let _ = self.commands.send((message, sockets));
    }

    /// Cancel safe.
    pub(super) async fn event(&mut self) -> Event {
        self.events.recv().await.unwrap_or_else(|| Event::Ended("exited".to_owned()))
    }

    /// Lets the process finish its connections, and then removes it.
    pub(super) fn retire(self) {
        self.send(Message::Drain, Vec::new());
        drop(self.task.detach());
    }
}

/// Exchanges messages until the process is to be removed, and returns why.
async fn attend(
    mut link: Link,
    mut queue: mpsc::UnboundedReceiver<(Message, Vec<OwnedFd>)>,
    events: &mpsc::Sender<Event>,
) -> &'static str {
    let (mut is_ready, mut kill_at) = (false, None);
    let (mut logged, mut log_period_end) = (0, Instant::now());
    loop {
        tokio::select! {
            received = link.receive() => match received {
                None => return "exited",
                Some((Message::Ready, _)) if !is_ready => is_ready = events.try_send(Event::Ready).is_ok(),
                Some((Message::Log { is_warning, text }, _)) => {
                    if Instant::now() >= log_period_end {
                        (logged, log_period_end) = (0, Instant::now() + LOG_LIMIT.1);
                    }
                    if logged < LOG_LIMIT.0 {
                        logged += 1;
                        log(is_warning, &text[..text.floor_char_boundary(LOG_LIMIT.2)]);
                    }
                }
                Some(_) => {}
            },
            Some((message, sockets)) = queue.recv() => {
                if matches!(message, Message::Drain) {
                    kill_at = Some(Instant::now() + DRAIN_TIMEOUT + RESPONSE_TIMEOUT);
                }
                match timeout(RESPONSE_TIMEOUT, link.send(&message, &sockets)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return "exited",
                    Err(_) => return "stopped responding",
                }
            }
            Some(()) = futures::future::OptionFuture::from(kill_at.map(tokio::time::sleep_until)) => return "did not exit",
        }
    }
}

fn log(is_warning: bool, text: &str) {
    if is_warning {
        tracing::warn!("ingress proxy: {}", text.escape_debug());
    } else {
        tracing::info!("ingress proxy: {}", text.escape_debug());
    }
}
