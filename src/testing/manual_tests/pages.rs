//! The Markdown pages and the source files of the repository. Paths are relative to its root, where cargo runs the tests.

use std::path::{Path, PathBuf};

/// Folders that hold no files of ours.
const FOREIGN_FOLDERS: [&str; 3] = ["target", "node_modules", "__pycache__"];
/// The other hidden folders belong to tools.
const OWN_HIDDEN_FOLDERS: [&str; 3] = [".cargo", ".ci", ".github"];

/// A Markdown file, divided into prose and code.
pub struct Page {
    pub path: PathBuf,
    /// The lines outside fenced blocks.
    pub prose: String,
    pub blocks: Vec<Block>,
}

/// A fenced block of code.
pub struct Block {
    pub language: String,
    pub text: String,
}

impl Page {
    pub fn read(path: impl AsRef<Path>) -> Self {
        Self::parse(path.as_ref(), &read(path.as_ref()))
    }

    pub fn parse(path: &Path, text: &str) -> Self {
        let mut page = Self { path: path.to_owned(), prose: String::new(), blocks: Vec::new() };
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let Some((indentation, language)) = line.split_once("```").filter(|(before, _)| before.trim().is_empty())
            else {
                page.prose.extend([line, "\n"]);
                continue;
            };
            let inside = lines.by_ref().take_while(|line| line.trim() != "```");
            let text = inside.flat_map(|line| [line.strip_prefix(indentation).unwrap_or(line), "\n"]).collect();
            page.blocks.push(Block { language: language.trim().to_owned(), text });
        }
        page
    }

    /// The text between backticks in the prose.
    pub fn spans(&self) -> impl Iterator<Item = &str> {
        self.prose.split("\n\n").flat_map(|paragraph| paragraph.split('`').skip(1).step_by(2))
    }

    /// The cells of each row of the tables whose first column has this heading.
    pub fn rows(&self, heading: &str) -> Vec<Vec<&str>> {
        let mut rows = Vec::new();
        let mut lines = self.prose.lines();
        while let Some(line) = lines.next() {
            if line.starts_with('|') && cells(line)[0] == heading {
                rows.extend(lines.by_ref().skip(1).take_while(|line| line.starts_with('|')).map(cells));
            }
        }
        rows
    }
}

fn cells(row: &str) -> Vec<&str> {
    row.trim().trim_matches('|').split(" | ").map(str::trim).collect()
}

pub fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The files in a folder and below it, in order.
pub fn files(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(folder).unwrap().map(Result::unwrap) {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_of_tool = name.starts_with('.') && !OWN_HIDDEN_FOLDERS.contains(&&*name);
        let kind = entry.file_type().unwrap();
        if kind.is_file() {
            found.push(entry.path());
        } else if kind.is_dir() && !is_of_tool && !FOREIGN_FOLDERS.contains(&&*name) {
            found.extend(files(entry.path()));
        }
    }
    found.sort();
    found
}

pub fn has_extension(path: &Path, extension: &str) -> bool {
    path.extension().is_some_and(|own| own == extension)
}

/// The pages in a folder and below it.
pub fn below(folder: &str) -> Vec<Page> {
    files(folder).into_iter().filter(|path| has_extension(path, "md")).map(Page::read).collect()
}

/// The Rust files of the program in these folders, without their tests.
pub fn program(folders: &[&str]) -> Vec<(PathBuf, String)> {
    let is_test = |path: &Path| path.to_string_lossy().split(['/', '_']).any(|word| word.starts_with("test"));
    let paths = folders.iter().flat_map(files).filter(|path| has_extension(path, "rs") && !is_test(path));
    let without_tests = |path: PathBuf| {
        let mut text = read(&path);
        text.truncate(text.find("\nmod tests {").unwrap_or(text.len()));
        (path, text)
    };
    paths.map(without_tests).collect()
}

/// Whether a cell of a table holds sentences, as opposed to a fragment.
pub fn is_sentence(text: &str) -> bool {
    let is_capitalized = text.starts_with(|first: char| first.is_uppercase() || first == '`');
    is_capitalized && text.ends_with('.') && text.split_whitespace().count() >= 3
}
