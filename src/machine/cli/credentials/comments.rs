//! Carries the comments of a kubeconfig over to its new text, each to the entry that it stood beside or above.

use std::collections::BTreeMap;

use coracle_schema::yaml::{self, Content, Node};
use serde_json::Value;

struct Comment<'a> {
    /// Counted from 1.
    line: usize,
    /// The part of the line before the comment.
    code: &'a str,
    text: &'a str,
}

pub fn exist(text: &str) -> bool {
    !find(text).is_empty()
}

/// `new`, which has no comments, with those of `old`. The comment of an entry that is gone moves to the next one.
pub fn carry(old: &str, new: &str) -> String {
    let comments = find(old);
    let (before, after) = (entries(old), entries(new));
    let new_lines: BTreeMap<&str, usize> = after.iter().map(|(line, path)| (path.as_str(), *line)).collect();
    // Nothing may be appended to a line whose value continues on the next one.
    let is_complete = |line: usize| line == new.lines().count() || after.iter().any(|(next, _)| *next == line + 1);
    let mut above: BTreeMap<usize, Vec<&str>> = BTreeMap::new();
    let mut beside: BTreeMap<usize, Vec<&str>> = BTreeMap::new();
    for Comment { line, code, text } in &comments {
        let moved = |(_, path): &(usize, String)| new_lines.get(path.as_str()).copied();
        let own = before.iter().rfind(|(at, _)| at == line).and_then(moved);
        let next = || before.iter().filter(|(at, _)| at >= line).find_map(moved).unwrap_or(usize::MAX);
        let is_header = code.trim().is_empty() && before.iter().all(|(at, _)| at > line);
        match own {
            Some(own) if is_complete(own) => beside.entry(own).or_default().push(text),
            _ => above.entry(if is_header { 1 } else { own.unwrap_or_else(next) }).or_default().push(text),
        }
    }
    let mut result = String::new();
    for (number, line) in (1..).zip(new.lines()) {
        let indentation = &line[..line.len() - line.trim_start_matches(' ').len()];
        result.extend(above.remove(&number).into_iter().flatten().flat_map(|text| [indentation, text, "\n"]));
        result.push_str(line);
        result.extend(beside.remove(&number).into_iter().flatten().flat_map(|text| [" ", text]));
        result.push('\n');
    }
    result.extend(above.into_values().flatten().flat_map(|text| [text, "\n"]));
    if value(&result) == value(new) {
        return result;
    }
    // Above the document, a comment can change no value.
    comments.iter().flat_map(|comment| [comment.text, "\n"]).chain([new]).collect()
}

/// The parser reports no comments, so a `#` counts as one if the document means the same without the rest of that line.
fn find(text: &str) -> Vec<Comment<'_>> {
    let lines = Vec::from_iter(text.lines());
    let meaning = value(&(lines.join("\n") + "\n"));
    let are_comments = |comments: &[Comment<'_>]| {
        let mut cut = lines.clone();
        comments.iter().for_each(|comment| cut[comment.line - 1] = comment.code);
        value(&(cut.join("\n") + "\n")) == meaning
    };
    let numbered = || (1..).zip(text.lines());
    // One parse suffices unless a value has a `#` after a blank.
    let first = Vec::from_iter(numbered().filter_map(|(number, line)| candidates(number, line).next()));
    if are_comments(&first) {
        return first;
    }
    let is_comment = |candidate: &Comment<'_>| are_comments(std::slice::from_ref(candidate));
    numbered().filter_map(|(number, line)| candidates(number, line).find(is_comment)).collect()
}

fn candidates(line: usize, content: &str) -> impl Iterator<Item = Comment<'_>> {
    let parts = content.match_indices('#').map(|(index, _)| content.split_at(index));
    let parts = parts.filter(|(code, _)| code.is_empty() || code.ends_with([' ', '\t']));
    parts.map(move |(code, text)| Comment { line, code, text })
}

fn value(text: &str) -> Option<Value> {
    yaml::parse(text).ok().map(|node| node.to_value())
}

/// The line and the path of each key and list item, outer ones first. An item is known by its name, because its position changes.
fn entries(text: &str) -> Vec<(usize, String)> {
    fn visit(node: &Node, path: &str, found: &mut Vec<(usize, String)>) {
        let children: Vec<(usize, String, &Node)> = match &node.content {
            Content::Scalar { .. } => return,
            Content::Mapping(entries) => entries.iter().map(|it| (it.line, it.key.clone(), &it.value)).collect(),
            Content::Sequence(items) => {
                let name = |item: &Node| item.get("name").and_then(Node::text).map(str::to_owned);
                let label = |index: usize, item: &Node| name(item).unwrap_or_else(|| index.to_string());
                items.iter().enumerate().map(|(index, item)| (item.line, label(index, item), item)).collect()
            }
        };
        for (line, label, child) in children {
            let path = format!("{path}\n{label}");
            found.push((line, path.clone()));
            visit(child, &path, found);
        }
    }
    let mut found = Vec::new();
    if let Ok(root) = yaml::parse(text) {
        visit(&root, "", &mut found);
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_follow_their_entries_and_outlast_removed_ones() {
        let old = "# Header\nusers:\n# Gone\n- name: a # too\n# Of b\n- name: b\n  user:\n    # Ask Joe.\n    \
                   token: 'x # y' # expires\nkind: Config\n# - name: c\n";
        let new = "kind: Config\nusers:\n- name: new\n- name: b\n  user:\n    token: 'x # y'\n";
        let expected = "# Header\nkind: Config\nusers:\n- name: new\n# Gone\n# too\n# Of b\n- name: b\n  user:\n    \
                        # Ask Joe.\n    token: 'x # y' # expires\n# - name: c\n";
        assert_eq!(carry(old, new), expected);
        assert_eq!(carry(&old.replace('\n', "\r\n"), new), expected);
        assert_eq!(carry(expected, new), expected);
        assert_eq!(carry("# Only this", new), format!("# Only this\n{new}"));
    }

    #[test]
    fn values_are_neither_taken_for_comments_nor_changed_by_them() {
        let script = "a: |\n  # in a script\n  run # this\nb: one\n  two\nc: x#y\n";
        assert!(!exist(script));
        let old = "a: \"# in a script\\nrun # this\\n\" # first\nb: one two # second\nc: x#y\n";
        assert_eq!(carry(old, script), script.replace("a: |", "# first\na: |").replace("b: ", "# second\nb: "));
    }
}
