//! The progress of a transfer, and the notes between its lines, on standard error.

use std::fmt::Display;
use std::io::{IsTerminal, Write, stderr};
use std::time::Duration;

use crate::cli::terminal::escape;

/// How often progress is shown: on a terminal, and elsewhere.
const REFRESH: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));

/// Shows what `describe` returns until the transfer ends.
pub async fn show<T>(describe: impl Fn() -> String, transfer: impl Future<Output = T>) -> T {
    let terminal = stderr().is_terminal();
    let mut refresh = tokio::time::interval(if terminal { REFRESH.0 } else { REFRESH.1 });
    let mut transfer = std::pin::pin!(transfer);
    loop {
        let done = tokio::select! {
            result = &mut transfer => Some(result),
            _ = refresh.tick() => None,
        };
        let line = describe();
        let _ = match (terminal, &done) {
            // Back to the start of the line, and nothing left of the last text.
            (true, None) => write!(stderr(), "\r{line}\x1b[K"),
            (true, Some(_)) => writeln!(stderr(), "\r{line}\x1b[K"),
            (false, _) => writeln!(stderr(), "{line}"),
        };
        if let Some(result) = done {
            return result;
        }
    }
}

/// Prints a line. On a terminal it replaces the line of the progress, which then continues below.
pub fn note(text: impl Display) {
    let erase = if stderr().is_terminal() { "\r\x1b[K" } else { "" };
    let _ = writeln!(stderr(), "{erase}{}", escape(text));
}
