//! What commands and the log print. Much of it quotes tenants, nodes and registries, and it is read by root in a terminal: no
//! character of theirs may move the cursor, begin a line or reorder text.

use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::io::{IsTerminal, Read as _, Write as _};

use anyhow::{bail, ensure};
use coracle_apimachinery::printable::{self, is_unsafe};
use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, tcgetattr, tcsetattr};
use serde::Serialize;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// Characters of a printed line, and of the fields of a log entry.
const LINE_MAX: usize = 16 * 1024;
/// Characters of a table cell or of a message that shares the screen with others.
const EXCERPT_MAX: usize = 1024;

fn escape_up_to(mut characters: impl Iterator<Item = char>, limit: usize) -> String {
    let mut escaped = String::new();
    for character in characters.by_ref().take(limit) {
        if is_unsafe(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    if characters.next().is_some() {
        escaped.push_str("...");
    }
    escaped
}

/// The text as one line of visible characters; the others are spelled as `\n` or `\u{1b}`.
pub fn escape(text: impl Display) -> String {
    escape_up_to(text.to_string().chars(), LINE_MAX)
}

/// The text as one word of a command line that the user copies into a shell.
pub fn shell_word(text: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "%+,-./:=@_".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Like [`escape`], but short, and with one blank for each run of them: padding would let wrapped text pass for a line of its own.
pub fn excerpt(text: &str) -> String {
    single_spaced(text, EXCERPT_MAX)
}

/// Like [`excerpt`], with room for a remedy and its command, which must not be cut.
pub fn paragraph(text: &str) -> String {
    single_spaced(text, 4 * EXCERPT_MAX)
}

fn single_spaced(text: &str, limit: usize) -> String {
    let words = text.split(|character: char| character.is_whitespace() && !is_unsafe(character));
    let spaced = words.filter(|word| !word.is_empty()).flat_map(|word| std::iter::once(' ').chain(word.chars()));
    escape_up_to(spaced.skip(1), limit)
}

/// Prints a value for programs. A reader that stops early (`| head`) is no fault.
///
/// # Errors
/// The value has no form in JSON.
pub fn print_json(value: &(impl Serialize + ?Sized)) -> serde_json::Result<()> {
    let _ = writeln!(std::io::stdout(), "{}", to_json(value)?);
    Ok(())
}

fn to_json(value: &(impl Serialize + ?Sized)) -> serde_json::Result<String> {
    serde_json::to_string_pretty(value).map(printable::json)
}

/// Prints to standard error. A message may list its faults on further lines; those are always indented.
pub fn print_error(message: impl Display) {
    let _ = writeln!(std::io::stderr(), "coracle: {}", indented(&message.to_string()));
}

/// Whether a person reads the output and can respond.
pub fn is_interactive() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Reads a line from the terminal without showing it.
///
/// # Errors
/// There is no terminal, or the input has ended.
pub fn read_hidden(prompt: &str) -> anyhow::Result<String> {
    let saved = tcgetattr(std::io::stdin())?;
    let mut hidden = saved.clone();
    // Ctrl-C ends the line instead of the process, which has to turn the echo on again.
    hidden.control_chars[SpecialCharacterIndices::VEOL as usize] =
        saved.control_chars[SpecialCharacterIndices::VINTR as usize];
    hidden.local_flags.remove(LocalFlags::ECHO | LocalFlags::ISIG);
    hidden.local_flags.insert(LocalFlags::ECHONL);
    tcsetattr(std::io::stdin(), SetArg::TCSAFLUSH, &hidden)?;
    eprint!("{prompt}");
    let mut buffer = [0; 4096];
    let length = std::io::stdin().read(&mut buffer);
    tcsetattr(std::io::stdin(), SetArg::TCSANOW, &saved)?;
    let line = String::from_utf8_lossy(&buffer[..length?]).into_owned();
    if !line.ends_with('\n') {
        nix::sys::signal::raise(nix::sys::signal::Signal::SIGINT)?;
        bail!("nothing was entered");
    }
    Ok(line)
}

/// Requires `--yes` or a response on a terminal, for a step that cannot be undone. The `consequence` may end with [`lines`].
///
/// # Errors
/// There is no consent.
pub fn consent(has_yes: bool, consequence: &str) -> anyhow::Result<()> {
    if has_yes {
        return Ok(());
    }
    let separator = if consequence.contains('\n') { '\n' } else { ' ' };
    ensure!(is_interactive(), "nothing was changed\n{consequence}{separator}To confirm that, add --yes.");
    eprint!("{}{separator}Continue? [y/N] ", indented(consequence));
    let mut response = String::new();
    std::io::stdin().read_line(&mut response)?;
    ensure!(["y", "yes"].contains(&response.trim().to_lowercase().as_str()), "nothing was removed or changed");
    Ok(())
}

/// As [`consent`], for a step that keeps a way back, which therefore also runs unattended.
///
/// # Errors
/// The response is not yes.
pub fn consent_if_attended(has_yes: bool, consequence: &str) -> anyhow::Result<()> {
    consent(has_yes || !is_interactive(), consequence)
}

/// The items as further lines of a message.
pub fn lines(items: impl IntoIterator<Item = impl Display>) -> String {
    items.into_iter().map(|item| "\n".to_owned() + &escape(item)).collect()
}

/// The items that a person has agreed to lose. A question may stay open for hours, during which others appear.
#[derive(Default)]
pub struct Confirmed(Option<BTreeSet<String>>);

impl Confirmed {
    /// Requires [`consent`], unless an earlier response covers all `items`. Returns whether it has prompted, after which the caller
    /// must list the items again.
    ///
    /// # Errors
    /// There is no consent.
    pub fn prompt(&mut self, consequence: &str, items: Vec<String>) -> anyhow::Result<bool> {
        match &self.0 {
            Some(confirmed) if items.iter().all(|item| confirmed.contains(item)) => return Ok(false),
            Some(_) => eprintln!("The list has changed since the question."),
            None => {}
        }
        consent(false, &format!("{consequence}{}", lines(&items)))?;
        self.0 = Some(items.into_iter().collect());
        Ok(true)
    }
}

fn indented(message: &str) -> String {
    let lines = message.split('\n').map(|line| escape(line.strip_prefix("  ").unwrap_or(line)));
    lines.collect::<Vec<_>>().join("\n  ")
}

/// Formats the message and the fields of a log entry as one line.
pub struct LogFields;

impl<'writer> FormatFields<'writer> for LogFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FORGED: &str = "a\x1b[2J\r\n  Fix    b\u{9b}\u{202e}\x7f é";

    #[test]
    fn text_becomes_one_bounded_line_of_visible_characters() {
        assert_eq!(escape(FORGED), r"a\u{1b}[2J\r\n  Fix    b\u{9b}\u{202e}\u{7f} é");
        assert_eq!(excerpt(FORGED), r"a\u{1b}[2J\r\n Fix b\u{9b}\u{202e}\u{7f} é");
        assert_eq!(excerpt(" a \u{a0}\u{3000} b "), "a b");
        assert_eq!(excerpt(&"x".repeat(EXCERPT_MAX)).len(), EXCERPT_MAX);
        assert_eq!(excerpt(&"x".repeat(1 << 20)), "x".repeat(EXCERPT_MAX) + "...");
        assert_eq!(escape("x".repeat(1 << 20)).len(), LINE_MAX + 3);
        assert_eq!(indented("faults:\n  one\ncoracle: two\x07"), "faults:\n  one\n  coracle: two\\u{7}");
    }

    #[test]
    fn json_keeps_its_value_without_unsafe_characters() {
        let json = to_json(&[FORGED]).unwrap();
        assert!(json.lines().count() == 3 && !json.lines().any(|line| line.contains(is_unsafe)), "{json:?}");
        assert_eq!(serde_json::from_str::<Vec<String>>(&json).unwrap(), [FORGED]);
    }

    #[test]
    fn a_log_entry_is_one_line() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let log = tracing_subscriber::fmt().with_writer(file.reopen().unwrap()).with_ansi(false).fmt_fields(LogFields);
        tracing::subscriber::with_default(log.finish(), || {
            let _span = tracing::warn_span!("pod", name = %FORGED).entered();
            tracing::warn!(error = %FORGED, "failed: {FORGED}");
        });
        let written = std::fs::read_to_string(file.path()).unwrap();
        assert!(!written.trim_end().contains(is_unsafe), "{written:?}");
        assert_eq!(written.matches(r"\r\n  Fix").count(), 3, "{written:?}");
    }
}
