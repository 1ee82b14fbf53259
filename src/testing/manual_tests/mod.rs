//! The manual agrees with the code. The tests read the pages when they run, so an edit of a page needs no build.
//!
//! | file | what it holds |
//! | --- | --- |
//! | `pages` | reads the Markdown pages and the source files |
//! | `shell` | splits the shell code of a page into commands |
//! | `links` | links and anchors resolve, the index is complete, and the manual stays short |
//! | `usage` | the commands, flags, configuration keys and variables of the guide exist |
//! | `findings` | every code of a finding is raised and has a meaning and a fix |
//! | `switches` | every `defaults.coracle.io` switch is described |
//! | `limits` | the documented limits have the values of their constants |

mod findings;
mod limits;
mod links;
mod pages;
mod shell;
mod switches;
mod usage;

/// Fails with every mistake, one to a line.
#[track_caller]
fn assert_none(mistakes: &[String]) {
    assert!(mistakes.is_empty(), "{} mistakes:\n{}", mistakes.len(), mistakes.join("\n"));
}
