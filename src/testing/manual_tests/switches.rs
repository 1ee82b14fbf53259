//! `docs/switches.md` against [`WiderDefault`].

use coracle_apimachinery::defaults::{RETIRED, WiderDefault};

use super::assert_none;
use super::pages::{self, Page};

const PREFIX: &str = "defaults.coracle.io/";

fn names() -> Vec<&'static str> {
    WiderDefault::ALL.iter().map(|switch| switch.annotation().strip_prefix(PREFIX).unwrap()).collect()
}

#[test]
fn every_switch_has_one_row_with_both_states() {
    let page = Page::read("docs/switches.md");
    let rows = page.rows("name");
    let mut documented: Vec<&str> = rows.iter().map(|row| row[0].trim_matches('`')).collect();
    let mut real = names();
    documented.sort_unstable();
    real.sort_unstable();
    assert_eq!(documented, real);
    for row in rows {
        assert!(pages::is_sentence(row[1]), "{} lacks a sentence on its effect", row[0]);
        assert!(pages::is_sentence(row[2]), "{} lacks a sentence on the behaviour without it", row[0]);
    }
}

/// This includes a variant that is missing from [`WiderDefault::ALL`].
#[test]
fn the_manual_and_the_program_name_no_other_switch() {
    let manual = pages::below("docs").into_iter().map(|page| (page.path.clone(), pages::read(&page.path)));
    let mut unknown = Vec::new();
    for (path, text) in manual.chain(pages::program(&["src", "agent"])) {
        let mut real = names();
        if path.ends_with("apimachinery/defaults.rs") {
            real.extend(RETIRED.map(|key| key.strip_prefix(PREFIX).unwrap()));
        }
        let ends_name = |c: char| !c.is_ascii_lowercase() && c != '-';
        let named = text.split(PREFIX).skip(1).filter_map(|rest| rest.split(ends_name).next());
        // kubectl removes an annotation whose name is followed by a hyphen.
        let others = named.filter(|name| !name.is_empty() && !real.contains(&name.trim_end_matches('-')));
        unknown.extend(others.map(|name| format!("{}: {PREFIX}{name}", path.display())));
    }
    assert_none(&unknown);
}
