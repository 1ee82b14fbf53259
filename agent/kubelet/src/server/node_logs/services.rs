//! The logs of services: from the journal if it knows their units, else from files that are named after them.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::process::Command;
use tokio::sync::Semaphore;

use super::query::{Filter, LogQuery};
use super::{CHUNK, Entry, open};

/// For the whole response, including the wait for a turn.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes that are kept of the list of units, and of the errors of `journalctl`.
const MAX_TEXT: u64 = 1 << 20;

/// Each query may run a `journalctl`.
const MAX_QUERIES: usize = 4;

static TURNS: Semaphore = Semaphore::const_new(MAX_QUERIES);

/// The text of the response to a valid query for services. Errors are lines in it, since it may have begun.
pub(super) fn read(root: PathBuf, query: LogQuery) -> DuplexStream {
    let (out, text) = tokio::io::duplex(CHUNK);
    coracle_tasks::spawn(respond(&TURNS, root, query, out));
    text
}

async fn respond(turns: &Semaphore, root: PathBuf, query: LogQuery, mut out: DuplexStream) {
    // A write fails only when the client has gone.
    if in_turn(turns, write(&root, &query, &mut out)).await.is_none() {
        let line = format!("\nerror: the query timed out after {} s\n", TIMEOUT.as_secs());
        let _ = tokio::time::timeout(TIMEOUT, out.write_all(line.as_bytes())).await;
    }
}

/// `None` after the [`TIMEOUT`].
async fn in_turn<T>(turns: &Semaphore, work: impl Future<Output = T>) -> Option<T> {
    let work = async {
        let _turn = turns.acquire().await;
        work.await
    };
    tokio::time::timeout(TIMEOUT, work).await.ok()
}

async fn write(root: &Path, query: &LogQuery, out: &mut DuplexStream) -> io::Result<()> {
    let units = units().await.unwrap_or_default();
    let (mut journaled, mut others) = (Vec::new(), Vec::new());
    for service in &query.services {
        let is_unit = units.lines().any(|unit| unit.strip_suffix(".service") == Some(service.as_str()));
        let list = if is_unit { &mut journaled } else { &mut others };
        list.push(service.as_str());
    }
    if !journaled.is_empty() && write_journal(&journaled, &query.filter, out).await.is_err() {
        out.write_all(b"\nerror: journal output not available\n").await?;
    }
    if !others.is_empty() && !query.filter.is_empty() {
        let names = others.join(" ");
        let text = format!(
            "\noptions present and query resolved to log files for [{names}]\ntry without specifying options\n"
        );
        return out.write_all(text.as_bytes()).await;
    }
    for service in others {
        write_file(root, service, out).await?;
    }
    Ok(())
}

fn journalctl() -> Command {
    let mut command = Command::from(coracle_common::child::command("journalctl"));
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null()).kill_on_drop(true);
    command
}

/// The units that have entries, one on each line.
async fn units() -> io::Result<String> {
    let mut child = journalctl().arg("--field=_SYSTEMD_UNIT").spawn()?;
    let mut bytes = Vec::new();
    child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?.take(MAX_TEXT).read_to_end(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

async fn write_journal(services: &[&str], filter: &Filter, out: &mut DuplexStream) -> io::Result<()> {
    let mut command = journalctl();
    command.args(["--utc", "--no-pager", "--output=short-precise"]).args(filter.arguments()).stderr(Stdio::piped());
    for service in services {
        command.arg(format!("--unit={service}"));
    }
    let mut child = command.spawn()?;
    let (mut entries, errors) = child.stdout.take().zip(child.stderr.take()).ok_or(io::ErrorKind::BrokenPipe)?;
    let (mut errors, mut text) = (errors.take(MAX_TEXT), Vec::new());
    futures::future::try_join(tokio::io::copy(&mut entries, &mut *out), errors.read_to_end(&mut text)).await?;
    out.write_all(&text).await
}

async fn write_file(root: &Path, service: &str, out: &mut DuplexStream) -> io::Result<()> {
    for name in [service.to_owned(), format!("{service}.log"), format!("{service}/{service}.log")] {
        match open(root, &name).await {
            Ok(Entry::File(mut file)) => return tokio::io::copy(&mut file, out).await.map(drop),
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let text = format!("\nerror getting log for {service}: {error}\n");
                return out.write_all(text.as_bytes()).await;
            }
            _ => {}
        }
    }
    out.write_all(format!("\nlog not found for {service}\n").as_bytes()).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn four_queries_run_at_once_and_each_ends_after_30_seconds_with_its_wait() {
        let (turns, begun) = (Semaphore::new(MAX_QUERIES), tokio::time::Instant::now());
        let query = || async {
            tokio::time::sleep(Duration::from_secs(12)).await;
            begun.elapsed().as_secs()
        };
        let ends = futures::future::join_all((0..9).map(|_| in_turn(&turns, query()))).await;
        assert_eq!(ends, [vec![Some(12); 4], vec![Some(24); 4], vec![None]].concat());
        assert_eq!((begun.elapsed().as_secs(), turns.available_permits()), (30, 4));
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_that_times_out_ends_with_an_error() {
        let ((out, mut response), mut text) = (tokio::io::duplex(CHUNK), String::new());
        respond(&Semaphore::new(0), PathBuf::new(), LogQuery::default(), out).await;
        response.read_to_string(&mut text).await.unwrap();
        assert_eq!(text, "\nerror: the query timed out after 30 s\n");
    }
}
