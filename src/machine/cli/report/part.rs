//! One file of a report. Any source may hang or be endless, so each part has its own thread, a deadline and a size limit.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::error_chain::explain;
use parking_lot::Mutex;

/// Bytes of one part.
pub(super) const MAX_PART: usize = 4 << 20;
/// Bytes of what a program prints to standard error.
const MAX_ERROR: u64 = 64 << 10;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A part that observes the deadline itself has this long to end its program.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

type Collect = Box<dyn FnOnce(&Sink) -> anyhow::Result<()> + Send>;

/// A file that is yet to be collected.
pub(super) struct Part {
    name: String,
    description: String,
    collect: Collect,
}

/// What a part has yielded. After an error the text is what came before it.
pub(super) struct Collected {
    pub name: String,
    pub description: String,
    pub text: String,
    pub error: Option<String>,
}

/// Receives the text of a part.
#[derive(Clone)]
pub(super) struct Sink {
    text: Arc<Mutex<String>>,
    deadline: Instant,
}

impl Part {
    pub fn new(
        name: &str,
        description: &str,
        collect: impl FnOnce(&Sink) -> anyhow::Result<()> + Send + 'static,
    ) -> Part {
        Part { name: name.to_owned(), description: description.to_owned(), collect: Box::new(collect) }
    }
}

impl Sink {
    /// Appends whole lines only: a secret that is cut in two would not be recognized.
    pub fn add(&self, lines: &str) -> anyhow::Result<()> {
        let mut text = self.text.lock();
        for line in lines.split('\n').take(lines.lines().count().max(1)) {
            ensure!(text.len() + line.len() < MAX_PART, "cut off at {} MiB", MAX_PART >> 20);
            text.push_str(line);
            text.push('\n');
        }
        Ok(())
    }

    pub fn copy(&self, source: &mut dyn Read) -> anyhow::Result<()> {
        let (mut source, mut line) = (BufReader::new(source.take(MAX_PART as u64)), Vec::new());
        while source.read_until(b'\n', &mut line)? > 0 {
            self.add(&String::from_utf8_lossy(&line))?;
            line.clear();
        }
        Ok(())
    }

    /// Appends the output of a program, and kills it at the deadline. An exit code alone is no error: `status` has one for problems.
    pub fn run(&self, command: &mut Command) -> anyhow::Result<()> {
        let spawned = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        let mut child = spawned.with_context(|| format!("run {}", command.get_program().display()))?;
        let (mut stdout, stderr) = child.stdout.take().zip(child.stderr.take()).context("the program has no pipes")?;
        let (status, copied, complaint) = std::thread::scope(|scope| {
            let copied = scope.spawn(move || self.copy(&mut stdout));
            let complaint = scope.spawn(|| std::io::read_to_string(stderr.take(MAX_ERROR)).unwrap_or_default());
            let status = loop {
                match child.try_wait() {
                    Ok(None) if Instant::now() < self.deadline => std::thread::sleep(POLL_INTERVAL),
                    Ok(Some(status)) => break Some(status),
                    _ => {
                        let _ = child.kill().and_then(|()| child.wait());
                        break None;
                    }
                }
            };
            (status, copied.join(), complaint.join().unwrap_or_default())
        });
        copied.ok().context("failed to read the output")??;
        match status {
            None => bail!(TIMED_OUT),
            Some(status) if status.code().is_none() => bail!("the program ended with {status}"),
            Some(status) if !status.success() && !complaint.trim().is_empty() => bail!("{}", complaint.trim()),
            Some(_) => Ok(()),
        }
    }

    /// Fails after the deadline, for parts with many steps.
    pub fn check_deadline(&self) -> anyhow::Result<()> {
        ensure!(Instant::now() < self.deadline, TIMED_OUT);
        Ok(())
    }
}

const TIMED_OUT: &str = "timed out; --timeout allows more time";

/// Collects all parts at once. The thread of one that hangs is left behind.
pub(super) fn collect(parts: Vec<Part>, timeout: Duration) -> Vec<Collected> {
    let deadline = Instant::now() + timeout;
    let mut started = Vec::new();
    for Part { name, description, collect } in parts {
        let (sink, (sender, outcome)) = (Sink { text: Arc::default(), deadline }, mpsc::channel());
        started.push((name, description, sink.text.clone(), outcome));
        // Without a thread the sender is dropped, which is recorded below.
        let _ = std::thread::Builder::new().spawn(move || sender.send(collect(&sink)));
    }
    let finish =
        |(name, description, text, outcome): (_, _, Arc<Mutex<String>>, mpsc::Receiver<anyhow::Result<()>>)| {
            let error = match outcome.recv_timeout((deadline + EXIT_TIMEOUT).saturating_duration_since(Instant::now()))
            {
                Ok(outcome) => outcome.err().map(|error| explain(error.as_ref())),
                Err(mpsc::RecvTimeoutError::Timeout) => Some(TIMED_OUT.to_owned()),
                Err(mpsc::RecvTimeoutError::Disconnected) => Some("its thread failed".to_owned()),
            };
            Collected { name, description, text: std::mem::take(&mut *text.lock()), error }
        };
    started.into_iter().map(finish).collect()
}

#[cfg(test)]
mod tests {
    use coracle_common::child::command;

    use super::*;

    fn shell(script: &'static str) -> Part {
        Part::new("", "", move |sink| sink.run(command("sh").args(["-c", script])))
    }

    #[test]
    fn a_part_that_fails_or_is_endless_keeps_its_whole_lines() {
        let endless = Part::new("", "", |sink| sink.run(command("yes").arg("x".repeat(9999))));
        let parts = vec![shell("echo one; echo; exit 1"), shell("echo two; echo why >&2; exit 1"), endless];
        let all = collect(parts, Duration::from_secs(600));
        assert_eq!((&*all[0].text, all[0].error.as_deref()), ("one\n\n", None));
        assert_eq!((&*all[1].text, all[1].error.as_deref()), ("two\n", Some("why")));
        assert_eq!((all[2].text.len(), all[2].error.as_deref()), (4_190_000, Some("cut off at 4 MiB")));
    }

    #[test]
    fn parts_that_hang_time_out() {
        let (_keep, never) = mpsc::channel::<()>();
        let parts = vec![shell("exec sleep 600"), Part::new("", "", move |_| Ok(never.recv()?))];
        for part in collect(parts, Duration::from_millis(50)) {
            assert_eq!(part.error.as_deref(), Some(TIMED_OUT));
        }
    }
}
