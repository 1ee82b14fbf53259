//! The log of the process. Entries go to the agent, so the process holds neither its terminal nor its log file.

use std::fmt::Write;

use tokio::sync::mpsc;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::protocol::Message;

/// Entries that wait for an agent. Further ones are dropped.
const QUEUE_LENGTH: usize = 32;

/// Collects the entries of all threads, and their panics.
pub(super) fn start() -> mpsc::Receiver<Message> {
    let (sender, entries) = mpsc::channel(QUEUE_LENGTH);
    // It fails only if a subscriber is set, and this process sets no other.
    let _ = tracing::subscriber::set_global_default(Forwarder(sender));
    std::panic::set_hook(Box::new(|panic| tracing::error!("{panic}")));
    entries
}

struct Forwarder(mpsc::Sender<Message>);

impl Subscriber for Forwarder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::INFO && metadata.target().starts_with("coracle")
    }

    fn event(&self, event: &Event<'_>) {
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            let _ =
                if field.name() == "message" { write!(text, "{value:?}") } else { write!(text, " {field}={value:?}") };
        });
        let _ = self.0.try_send(Message::Log { is_warning: *event.metadata().level() <= Level::WARN, text });
    }

    // Spans are never enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}
