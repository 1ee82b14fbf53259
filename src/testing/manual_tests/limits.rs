//! The numbers in `docs/limits.md` and `docs/findings.md` against the constants that `limits.txt` names for their rows.
//!
//! Most constants are private to their crates, so their values are read from the source.

use std::path::Path;

use super::assert_none;
use super::pages::{self, Page};

/// The numbers of a cell, with sizes in bytes and times in seconds.
fn quantities(cell: &str) -> Vec<u64> {
    let words: Vec<&str> = cell.split_whitespace().map(|word| word.trim_end_matches([',', ';'])).collect();
    let quantity = |(at, word): (usize, &&str)| {
        let unit = match words.get(at + 1).copied() {
            Some("KiB") => 1 << 10,
            Some("MiB") => 1 << 20,
            Some("GiB") => 1 << 30,
            Some("minutes") => 60,
            Some("hour" | "hours") => 3600,
            Some("days") => 86_400,
            _ => 1,
        };
        let decimals = word.split_once('.').map_or(0, |(_, fraction)| fraction.len());
        let digits: u64 = word.replace([',', '.'], "").parse().ok()?;
        Some(digits * unit / 10_u64.pow(u32::try_from(decimals).ok()?))
    };
    words.iter().enumerate().filter_map(quantity).collect()
}

/// The value of a sum, product or shift of integers. A duration counts its seconds.
fn evaluate(expression: &str) -> Option<u64> {
    let expression = expression.trim();
    if let Some(seconds) = expression.strip_prefix("Duration::from_secs(") {
        evaluate(seconds.strip_suffix(')')?)
    } else if let Some((left, right)) = expression.split_once("<<") {
        Some(evaluate(left)? << evaluate(right)?)
    } else if let Some((left, right)) = expression.split_once('+') {
        Some(evaluate(left)? + evaluate(right)?)
    } else if let Some((left, right)) = expression.split_once('*') {
        Some(evaluate(left)? * evaluate(right)?)
    } else {
        expression.replace('_', "").parse().ok()
    }
}

/// The value of `FILE:NAME`.
fn constant(place: &str) -> Option<u64> {
    let (file, name) = place.split_once(':')?;
    let text = std::fs::read_to_string(file).ok()?;
    let (_, definition) = text.split_once(&format!("const {name}: "))?;
    let (_, expression) = definition.split_once(';')?.0.split_once('=')?;
    evaluate(expression)
}

#[test]
fn documented_limits_have_the_values_of_their_constants() {
    let limits = Page::read("docs/limits.md");
    let findings = Page::read("docs/findings.md");
    let rows = [limits.rows("limit"), findings.rows("what")].concat();
    let table = pages::read(Path::new("src/testing/manual_tests/limits.txt"));
    let mut mistakes = Vec::new();
    for line in table.lines().filter(|line| !line.starts_with('#')) {
        let (start, places) = line.split_once(" | ").unwrap();
        let Some(row) = rows.iter().find(|row| row[0].starts_with(start)) else {
            mistakes.push(format!("no row begins with {start:?}"));
            continue;
        };
        for place in places.split(' ') {
            match constant(place) {
                Some(value) if quantities(row[1]).contains(&value) => {}
                Some(value) => {
                    mistakes.push(format!("{start:?} is documented as {:?}, but {place} is {value}", row[1]))
                }
                None => mistakes.push(format!("{place} is no constant that is computed from integers")),
            }
        }
    }
    assert_none(&mistakes);
}

#[test]
fn units_and_expressions_give_the_same_numbers() {
    assert_eq!(quantities("1.5 MiB; 1,000, or 10 minutes"), [1536 * 1024, 1000, 600]);
    let values = ["1536 * 1024", "1 << 10", "400 + 200", "Duration::from_secs(2 * 86_400)", "OTHER"].map(evaluate);
    assert_eq!(values, [Some(1536 * 1024), Some(1024), Some(600), Some(172_800), None]);
}
