//! The references between pages, and from the program to its pages.

use std::collections::BTreeSet;
use std::path::Path;

use super::assert_none;
use super::pages::{self, Page};

const GUIDE_PAGES_MAX: usize = 25;
const GUIDE_WORDS_MAX: usize = 25_000;
const MANUAL_WORDS_MAX: usize = 65_000;
/// These grow with the commands and the findings, and nobody reads them from start to end.
const LISTS: [&str; 2] = ["docs/reference.md", "docs/findings.md"];

/// The relative targets of the links and images of a page.
fn links(page: &Page) -> Vec<String> {
    let paragraphs = page.prose.split("\n\n");
    let prose: String = paragraphs.flat_map(|paragraph| paragraph.split('`').step_by(2)).collect();
    let mut targets = Vec::new();
    for (start, end) in [("](", ')'), (" href=\"", '"'), (" src=\"", '"')] {
        targets.extend(prose.split(start).skip(1).filter_map(|rest| rest.split([end, ' ']).next()));
    }
    let is_relative = |target: &&str| !target.contains("://") && !target.starts_with("mailto:");
    targets.into_iter().filter(is_relative).map(str::to_owned).collect()
}

/// The anchors that GitHub gives the headings of a page. Repeated ones are numbered.
fn anchors(page: &Page) -> BTreeSet<String> {
    let mut anchors = BTreeSet::new();
    for heading in page.prose.lines().filter(|line| line.starts_with('#')) {
        let text = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let anchor: String = text.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect();
        let mut candidate = anchor.clone();
        let mut repetitions = 0;
        while !anchors.insert(candidate) {
            repetitions += 1;
            candidate = format!("{anchor}-{repetitions}");
        }
    }
    anchors
}

/// Whether a link in the file `from` leads to a file, and to a heading if it names one.
fn resolves(from: &Path, link: &str) -> bool {
    let (file, fragment) = link.split_once('#').unwrap_or((link, ""));
    let target = if file.is_empty() { from.to_owned() } else { from.with_file_name(file) };
    target.exists() && (fragment.is_empty() || anchors(&Page::read(target)).contains(fragment))
}

/// The paths of our pages in a text, with their anchors. A URL may lead to the pages of another project.
fn named_pages(text: &str) -> Vec<&str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/_-.#:".contains(c));
    let paths = words.map(|word| word.trim_start_matches(['.', '/']).trim_end_matches(['.', ':']));
    let is_page = |path: &&str| {
        let file = path.split('#').next().unwrap_or_default();
        file.starts_with("docs/") && pages::has_extension(Path::new(file), "md")
    };
    paths.filter(is_page).collect()
}

#[test]
fn every_link_leads_to_a_file_and_a_heading() {
    let mut broken = Vec::new();
    for page in pages::below(".") {
        let unresolved = links(&page).into_iter().filter(|link| !resolves(&page.path, link));
        broken.extend(unresolved.map(|link| format!("{}: {link}", page.path.display())));
    }
    assert_none(&broken);
}

#[test]
fn every_page_that_the_program_or_a_comment_names_exists() {
    let mut broken = Vec::new();
    let mut count = 0;
    for path in pages::files(".").into_iter().filter(|path| !pages::has_extension(path, "md")) {
        let text = String::from_utf8_lossy(&std::fs::read(&path).unwrap()).into_owned();
        if !text.contains("docs/") {
            continue;
        }
        let named = named_pages(&text);
        count += named.len();
        let unresolved = named.into_iter().filter(|page| !resolves(Path::new("README.md"), page));
        broken.extend(unresolved.map(|page| format!("{}: {page}", path.display())));
    }
    assert!(count > 0, "no source file names a page");
    assert_none(&broken);
}

#[test]
fn the_index_lists_every_page() {
    let mut readme = Page::read("README.md");
    readme.prose.drain(..readme.prose.find("## Documentation").unwrap());
    let listed = links(&readme);
    let paths = pages::below("docs").into_iter().map(|page| page.path.display().to_string());
    // The front page of the site is an index itself.
    let missing = paths.filter(|path| !listed.contains(path) && !path.ends_with("/index.md"));
    assert_none(&missing.map(|path| format!("README.md does not list {path}")).collect::<Vec<_>>());
}

fn count_words(pages: &[Page]) -> usize {
    pages.iter().map(|page| pages::read(&page.path).split_whitespace().count()).sum()
}

#[test]
fn the_guide_stays_short() {
    let guide = pages::below("docs/guide");
    let words = count_words(&guide);
    assert!(guide.len() <= GUIDE_PAGES_MAX, "the guide has {} pages; merge some", guide.len());
    assert!(words <= GUIDE_WORDS_MAX, "the guide has {words} words; move rules and edge cases to the reference");
}

#[test]
fn the_manual_stays_short() {
    let mut manual = pages::below("docs");
    manual.retain(|page| !LISTS.iter().any(|list| page.path == Path::new(list)));
    let words = count_words(&manual);
    assert!(words <= MANUAL_WORDS_MAX, "docs/ has {words} words; move constants and their reasons to the code");
}

#[test]
fn links_in_code_are_none_and_repeated_headings_are_numbered() {
    let text = "# A `b`, c\n\n[`x`](y.md#z) `[a](b)` [c](https://d)\n\n```sh\n# no [e](f)\n```\n\n## A b c\n";
    let page = Page::parse(Path::new("page.md"), text);
    assert_eq!(links(&page), ["y.md#z"]);
    assert_eq!(Vec::from_iter(anchors(&page)), ["a-b-c", "a-b-c-1"]);
}
