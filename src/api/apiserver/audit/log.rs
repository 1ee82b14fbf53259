//! The log backend: one event a line, written by a thread of its own.

use super::event::Event;
use super::queue::{DroppedEvents, Entry, Message, Mode, Queue};
use super::rotate::{LogFile, Rotation};
use coracle_tasks::Task;
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::mpsc;

/// Lines are written together up to so many bytes.
const WRITE_MAX: usize = 1 << 20;

/// How lines look.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    Json,
    Legacy,
}

/// How the log is kept.
#[derive(Clone, Debug)]
pub struct Settings {
    /// None for standard output.
    pub path: Option<PathBuf>,
    pub rotation: Rotation,
    pub format: Format,
    pub mode: Mode,
    pub buffer: usize,
    /// Events that would be longer lose their objects.
    pub event_size_max: Option<usize>,
}

/// Opens the log and starts its thread, which ends when the last [`Queue`] is gone.
///
/// # Errors
/// The file cannot be opened.
pub fn start(settings: &Settings) -> std::io::Result<Queue> {
    let output = match &settings.path {
        Some(path) => Output::File(LogFile::open(path.clone(), settings.rotation.clone())?),
        None => Output::Stdout,
    };
    let (queue, mut receiver, losses) = Queue::new("log", settings.mode, settings.buffer);
    let mut writer = Writer { output, format: settings.format, event_size_max: settings.event_size_max, losses };
    std::thread::Builder::new()
        .name("audit-log".to_owned())
        .spawn(move || Task::AuditLog.run_blocking("", &mut |_| writer.run(&mut receiver)))?;
    Ok(queue)
}

enum Output {
    Stdout,
    File(LogFile),
}

struct Writer {
    output: Output,
    format: Format,
    event_size_max: Option<usize>,
    losses: Arc<DroppedEvents>,
}

impl Writer {
    fn run(&mut self, receiver: &mut mpsc::Receiver<Message>) {
        let (mut lines, mut entries) = (String::new(), Vec::new());
        while let Some(first) = receiver.blocking_recv() {
            let mut next = Some(first);
            while let Some(message) = next {
                match message {
                    Message::Event(entry) => self.add(entry, &mut lines, &mut entries),
                    Message::Flush(done) => {
                        self.write(&mut lines, &mut entries);
                        let _ = done.send(());
                    }
                }
                next = if lines.len() < WRITE_MAX { receiver.try_recv().ok() } else { None };
            }
            self.write(&mut lines, &mut entries);
        }
    }

    fn add(&mut self, entry: Entry, lines: &mut String, entries: &mut Vec<Entry>) {
        let Some(line) = self.line(&entry.event) else {
            self.losses.add(1, &"an event is too large even without its objects");
            return entry.settle(false);
        };
        if let Output::File(file) = &self.output
            && !file.has_room(lines.len() + line.len() + 1)
        {
            self.write(lines, entries);
        }
        lines.push_str(&line);
        lines.push('\n');
        entries.push(entry);
    }

    fn line(&self, event: &Event) -> Option<String> {
        match self.format {
            Format::Json => event.to_json(self.event_size_max),
            Format::Legacy => Some(event.to_legacy()),
        }
    }

    fn write(&mut self, lines: &mut String, entries: &mut Vec<Entry>) {
        if entries.is_empty() {
            return;
        }
        let written = match &mut self.output {
            Output::Stdout => {
                let mut out = std::io::stdout().lock();
                out.write_all(lines.as_bytes()).and_then(|()| out.flush())
            }
            Output::File(file) => file.append(lines.as_bytes()),
        };
        match &written {
            Ok(()) => self.losses.recovered(),
            Err(error) => {
                self.losses.failing(error);
                self.losses.add(entries.len(), error);
            }
        }
        for entry in entries.drain(..) {
            entry.settle(written.is_ok());
        }
        lines.clear();
        lines.shrink_to(WRITE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::audit::testing::event;

    fn settings(path: &str, mode: Mode) -> Settings {
        let rotation = Rotation { size_max: 100 << 20, age_max_days: 0, backups_max: 0, compress: false };
        Settings { path: Some(path.into()), rotation, format: Format::Json, mode, buffer: 100, event_size_max: None }
    }

    #[tokio::test]
    async fn events_are_in_the_file_when_a_blocking_request_goes_on() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("logs/audit.log");
        let queue = start(&settings(path.to_str().unwrap(), Mode::Blocking)).unwrap();
        for (index, id) in ["a", "b"].iter().enumerate() {
            assert!(queue.put(event(id)).await);
            let text = std::fs::read_to_string(&path).unwrap();
            assert_eq!(text.lines().count(), index + 1);
            assert!(text.lines().last().unwrap().contains(&format!("\"auditID\":\"{id}\"")));
        }
    }

    #[tokio::test]
    async fn a_full_disk_fails_strict_requests_alone() {
        // Writing to this device fails as on a full disk.
        let strict = start(&settings("/dev/full", Mode::BlockingStrict)).unwrap();
        assert!(!strict.put(event("a")).await);
        let blocking = start(&settings("/dev/full", Mode::Blocking)).unwrap();
        assert!(blocking.put(event("a")).await);
        let batch = start(&settings("/dev/full", Mode::Batch)).unwrap();
        let findings = coracle_common::findings::Findings::default();
        batch.report_to(&findings);
        assert!(batch.put(event("a")).await);
        batch.flush().await;
        assert!(findings.list()[0].what.contains("the audit log records no events: No space left"));
    }
}
