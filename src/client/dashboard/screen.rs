//! A terminal without a display: a program's output becomes rows of styled text, so no control sequence reaches the browser.

use std::collections::VecDeque;
use std::num::NonZeroU16;

use serde::Serialize;
use serde_json::{Value, json};
use vt100::capture::{BasicFormattedCaptureState, RowContents};
use vt100::{Callbacks, Cell, Color, Parser};

const ROWS_MAX: u16 = 200;
const COLUMNS_MAX: u16 = 500;
/// Rows that scrolled out of view between two frames; of a flood, only the last ones are shown.
const SCROLLED_MAX: usize = 1000;
const SCROLLED_BYTES_MAX: usize = 256 << 10;
/// Bytes after which a control sequence is cancelled. The parser keeps a window title or the like until it ends.
const SEQUENCE_MAX: usize = 1 << 20;
const ESCAPE: u8 = 0x1b;
const CANCEL: u8 = 0x18;

/// Text, foreground, background and the letters of its styles. A colour is null, an index of the palette, or red, green and blue.
#[derive(Serialize)]
struct Span(String, Value, Value, String);

#[derive(Default)]
struct Collected {
    /// With control sequences for their styles.
    scrolled: VecDeque<String>,
    scrolled_bytes: usize,
    replies: String,
}

pub(crate) struct Screen {
    parser: Parser<Collected>,
    /// The rows that the page has, as JSON.
    sent: Vec<String>,
    /// Bytes of output since the last escape, which ends any earlier sequence.
    since_escape: Option<usize>,
}

impl Default for Screen {
    fn default() -> Self {
        let parser = Parser::new_with_callbacks(non_zero(24), non_zero(80), 0, Collected::default());
        Screen { parser, sent: Vec::new(), since_escape: None }
    }
}

impl Callbacks for Collected {
    fn on_scroll(&mut self, row: RowContents<'_>, is_alternate_screen: bool) {
        let mut text = String::new();
        if !is_alternate_screen && row.write_formatted_basic(&mut text, &mut BasicFormattedCaptureState::new()).is_ok()
        {
            self.scrolled_bytes += text.len();
            self.scrolled.push_back(text);
            while self.scrolled.len() > SCROLLED_MAX || self.scrolled_bytes > SCROLLED_BYTES_MAX {
                self.scrolled_bytes -= self.scrolled.pop_front().unwrap_or_default().len();
            }
        }
    }

    /// Shells and editors wait for the position of the cursor and for the type of the terminal.
    fn unhandled_csi(
        &mut self,
        screen: &mut vt100::Screen,
        marker: Option<u8>,
        _: Option<u8>,
        values: &[&[u16]],
        kind: char,
    ) {
        let (row, column) = screen.cursor_position();
        match (marker, values, kind) {
            (None, [[6]], 'n') => self.replies.push_str(&format!("\x1b[{};{}R", row + 1, column + 1)),
            (None, _, 'c') => self.replies.push_str("\x1b[?1;2c"),
            _ => {}
        }
    }
}

impl Screen {
    /// Returns what the terminal sends back to the program.
    pub(crate) fn process(&mut self, output: &[u8]) -> String {
        self.parser.process(output);
        self.since_escape =
            if output.contains(&ESCAPE) { Some(0) } else { self.since_escape.map(|bytes| bytes + output.len()) };
        if self.since_escape.take_if(|bytes| *bytes > SEQUENCE_MAX).is_some() {
            self.parser.process(&[CANCEL]);
        }
        std::mem::take(&mut self.parser.callbacks_mut().replies)
    }

    /// Returns the size that it has taken.
    pub(crate) fn resize(&mut self, rows: NonZeroU16, columns: NonZeroU16) -> (u16, u16) {
        let (rows, columns) = (rows.get().clamp(2, ROWS_MAX), columns.get().clamp(2, COLUMNS_MAX));
        self.parser.set_size(non_zero(rows), non_zero(columns));
        (rows, columns)
    }

    /// What has changed since the last frame: `scrolled` rows for the history, and `rows` in which null stands for an unchanged one.
    /// Each row becomes JSON at once, since its spans take ten times as much memory.
    pub(crate) fn frame(&mut self) -> String {
        self.parser.callbacks_mut().scrolled_bytes = 0;
        let scrolled = std::mem::take(&mut self.parser.callbacks_mut().scrolled);
        let screen = self.parser.screen();
        let (rows, columns) = screen.size();
        let parse = |text: &String| {
            let mut line = Parser::new(NonZeroU16::MIN, columns, 0);
            line.process(text.as_bytes());
            json!(spans(line.screen(), 0, None)).to_string()
        };
        let scrolled: Vec<String> = scrolled.iter().map(parse).collect();
        let (cursor_row, cursor_column) = screen.cursor_position();
        let cursor = |row| (row == cursor_row && !screen.hide_cursor()).then(|| cursor_column.min(columns.get() - 1));
        let current: Vec<String> =
            (0..rows.get()).map(|row| json!(spans(screen, row, cursor(row))).to_string()).collect();
        let changed = current
            .iter()
            .enumerate()
            .map(|(index, row)| if self.sent.get(index) == Some(row) { "null" } else { row.as_str() });
        let frame = format!(
            r#"{{"scrolled":[{}],"rows":[{}],"applicationCursor":{},"bracketedPaste":{}}}"#,
            scrolled.join(","),
            changed.collect::<Vec<_>>().join(","),
            screen.application_cursor(),
            screen.bracketed_paste(),
        );
        self.sent = current;
        frame
    }
}

fn spans(screen: &vt100::Screen, row: u16, cursor: Option<u16>) -> Vec<Span> {
    let is_visible = |column: &u16| {
        let is_drawn = |cell: &Cell| cell.has_contents() || cell.bgcolor() != Color::Default || cell.inverse();
        cursor == Some(*column) || screen.cell(row, *column).is_some_and(is_drawn)
    };
    let end = (0..screen.size().1.get()).rfind(is_visible).map_or(0, |last| last + 1);
    let mut spans: Vec<Span> = Vec::new();
    for column in 0..end {
        let Some(cell) = screen.cell(row, column).filter(|cell| !cell.is_wide_continuation()) else { continue };
        let text = if cell.has_contents() { cell.contents() } else { " " };
        let span =
            Span(text.to_owned(), colour(cell.fgcolor()), colour(cell.bgcolor()), styles(cell, cursor == Some(column)));
        match spans.last_mut() {
            // The page gives each wide character the width of two cells.
            Some(last) if (&last.1, &last.2, &last.3) == (&span.1, &span.2, &span.3) && !cell.is_wide() => {
                last.0 += text
            }
            _ => spans.push(span),
        }
    }
    spans
}

fn styles(cell: &Cell, has_cursor: bool) -> String {
    let all = [cell.bold(), cell.dim(), cell.italic(), cell.underline(), cell.inverse(), cell.is_wide(), has_cursor];
    "bdiurwc".chars().zip(all).filter_map(|(letter, is_set)| is_set.then_some(letter)).collect()
}

fn colour(colour: Color) -> Value {
    match colour {
        Color::Default => Value::Null,
        Color::Idx(index) => index.into(),
        Color::Rgb(red, green, blue) => json!([red, green, blue]),
    }
}

fn non_zero(number: u16) -> NonZeroU16 {
    NonZeroU16::new(number).unwrap_or(NonZeroU16::MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_becomes_styled_text_and_only_changes_are_sent() {
        let mut screen = Screen::default();
        screen.process(b"a\x1b[1;31mb\x1b[m\x1b]0;title\x07\r\n");
        let frame: Value = screen.frame().parse().unwrap();
        assert_eq!(frame["rows"][0], json!([["a", null, null, ""], ["b", 1, null, "b"]]));
        assert_eq!(frame["rows"][1], json!([[" ", null, null, "c"]]));
        screen.process(b"x");
        let frame: Value = screen.frame().parse().unwrap();
        assert!(frame["rows"][0].is_null() && frame["rows"][1][0][0] == "x", "{frame}");
    }

    #[test]
    fn the_last_rows_of_a_flood_reach_the_history() {
        let mut screen = Screen::default();
        assert_eq!(screen.resize(non_zero(2), non_zero(9999)), (2, COLUMNS_MAX));
        screen.resize(non_zero(2), non_zero(20));
        for number in 0..5000 {
            screen.process(format!("\x1b[32m{number}\r\n").as_bytes());
        }
        let frame: Value = screen.frame().parse().unwrap();
        assert_eq!(frame["scrolled"].as_array().unwrap().len(), SCROLLED_MAX);
        assert_eq!(frame["scrolled"][SCROLLED_MAX - 1], json!([["4998", 2, null, ""]]));
    }

    #[test]
    fn a_flood_of_colours_makes_a_small_frame() {
        let mut screen = Screen::default();
        screen.resize(non_zero(2), non_zero(COLUMNS_MAX));
        screen.process(&b"\x1b[31ma\x1b[32mb".repeat(250_000));
        assert!(screen.frame().len() < 1 << 20);
    }

    #[test]
    fn a_title_without_an_end_is_cancelled() {
        let mut screen = Screen::default();
        screen.process(b"\x1b]0;");
        screen.process(&vec![b'x'; SEQUENCE_MAX + 1]);
        screen.process(b"visible");
        assert!(screen.frame().contains("visible"));
    }

    #[test]
    fn a_query_for_the_cursor_gets_a_reply() {
        assert_eq!(Screen::default().process(b"\r\n$ \x1b[6n"), "\x1b[2;3R");
    }
}
