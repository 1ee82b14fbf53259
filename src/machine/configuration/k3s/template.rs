//! TOML inside a Go template, as k3s has it for containerd. Only literal values are returned: k3s computes the others from
//! settings that Coracle reads itself.

use coracle_schema::text::Error;

/// Stands for the output of an action.
const COMPUTED: char = '\u{1}';
const MAX_DEPTH: usize = 16;

/// A key with its value, or with the items of its array.
#[derive(Debug)]
pub struct Entry {
    /// With the names of its tables, joined by dots.
    pub key: String,
    pub values: Vec<String>,
    pub line: usize,
    /// It depends on a condition that only k3s can evaluate.
    pub is_conditional: bool,
}

/// The entries of a template or of plain TOML.
///
/// # Errors
/// The first line that is neither.
pub fn parse(template: &str) -> Result<Vec<Entry>, Error> {
    let (text, conditional) = render(template)?;
    let mut parser = Parser { rest: &text, line: 1, entries: Vec::new() };
    if parser.document().is_none() {
        return Err(Error::new("expected TOML, such as [table] or key = \"value\"").at_line(parser.line));
    }
    let mut entries = parser.entries;
    entries.retain(|entry| !entry.values.iter().chain([&entry.key]).any(|text| text.contains(COMPUTED)));
    entries.iter_mut().for_each(|entry| entry.is_conditional = conditional.binary_search(&entry.line).is_ok());
    Ok(entries)
}

/// The text without actions, with the same line numbers, and the lines whose condition is unknown.
fn render(template: &str) -> Result<(String, Vec<usize>), Error> {
    let (mut text, mut conditional, mut line) = (String::new(), Vec::new(), 1);
    let mut blocks: Vec<Option<bool>> = Vec::new();
    let unclosed = |line| Error::new("expected }} for each {{, and {{ end }} for each block").at_line(line);
    for (index, part) in template.split("{{").enumerate() {
        let parts = if index == 0 { Some(("", part)) } else { part.split_once("}}") };
        let (action, literal) = parts.filter(|_| blocks.len() < MAX_DEPTH).ok_or_else(|| unclosed(line))?;
        let words: Vec<&str> = action.trim_matches('-').split_whitespace().collect();
        match words.as_slice() {
            [] | ["template", ..] | [_, ":=", ..] => {}
            [first, ..] if first.starts_with("/*") => {}
            ["if" | "with", condition @ ..] => blocks.push(evaluate(condition)),
            // Over the registries and the runtimes that k3s has found.
            ["range", ..] => blocks.push(Some(false)),
            ["define" | "block", ..] => blocks.push(None),
            ["else", further @ ..] => {
                let block = blocks.last_mut().ok_or_else(|| unclosed(line))?;
                *block = block.filter(|_| further.is_empty()).map(|holds| !holds);
            }
            ["end"] => _ = blocks.pop().ok_or_else(|| unclosed(line))?,
            _ if blocks.contains(&Some(false)) => {}
            _ => text.push(COMPUTED),
        }
        let (is_skipped, is_unknown) = (blocks.contains(&Some(false)), blocks.contains(&None));
        let breaks = action.chars().filter(|c| *c == '\n');
        for character in breaks.chain(literal.chars()).filter(|c| *c == '\n' || !is_skipped) {
            if is_unknown && !character.is_whitespace() && conditional.last() != Some(&line) {
                conditional.push(line);
            }
            line += usize::from(character == '\n');
            text.push(character);
        }
    }
    if blocks.is_empty() { Ok((text, conditional)) } else { Err(unclosed(line)) }
}

/// Conditions of k3s's own template, for a node that runs as root with overlayfs.
fn evaluate(condition: &[&str]) -> Option<bool> {
    const SNAPSHOTTER: &str = ".NodeConfig.AgentConfig.Snapshotter";
    match *condition {
        [SNAPSHOTTER | ".NodeConfig.AgentConfig.PauseImage"] => Some(true),
        [".IsRunningInUserNS" | ".DisableCgroup"] => Some(false),
        ["eq", SNAPSHOTTER, name] => Some(name == "\"overlayfs\""),
        _ => None,
    }
}

struct Parser<'a> {
    rest: &'a str,
    line: usize,
    entries: Vec<Entry>,
}

impl<'a> Parser<'a> {
    fn document(&mut self) -> Option<()> {
        let mut table = String::new();
        loop {
            self.skip_lines();
            if self.rest.is_empty() {
                return Some(());
            }
            if self.accept("[") {
                let end = if self.accept("[") { "]]" } else { "]" };
                table = self.key("", end)?;
            } else {
                self.pair(&table, 0)?;
            }
        }
    }

    fn pair(&mut self, table: &str, depth: usize) -> Option<()> {
        let mut entry =
            Entry { line: self.line, key: self.key(table, "=")?, values: Vec::new(), is_conditional: false };
        self.value(&mut entry, depth)?;
        self.entries.push(entry);
        Some(())
    }

    fn key(&mut self, table: &str, end: &str) -> Option<String> {
        let mut key = table.to_owned();
        loop {
            key.extend((!key.is_empty()).then_some('.'));
            key.push_str(&self.word("_-")?);
            if !self.accept(".") {
                return self.accept(end).then_some(key);
            }
        }
    }

    fn value(&mut self, entry: &mut Entry, depth: usize) -> Option<()> {
        let is_table = self.accept("{");
        if !is_table && !self.accept("[") {
            entry.values.push(self.word("_-+.:")?);
            return Some(());
        }
        let depth = (depth < MAX_DEPTH).then_some(depth + 1)?;
        loop {
            self.skip_lines();
            if self.accept(if is_table { "}" } else { "]" }) {
                return Some(());
            }
            match (self.accept(","), is_table) {
                (true, _) => {}
                (false, true) => self.pair(&entry.key, depth)?,
                (false, false) => self.value(entry, depth)?,
            }
        }
    }

    /// A string, or a run of letters, digits and `signs`.
    fn word(&mut self, signs: &str) -> Option<String> {
        let Some(quote) = ["\"\"\"", "'''", "\"", "'"].into_iter().find(|quote| self.accept(quote)) else {
            let length = self.rest.find(|c: char| !c.is_ascii_alphanumeric() && c != COMPUTED && !signs.contains(c));
            return Some(self.take(length.unwrap_or(self.rest.len())).to_owned()).filter(|word| !word.is_empty());
        };
        let text = if quote == "\"" {
            // Its escapes are those of JSON.
            let quoted = format!("\"{}", self.rest.lines().next()?);
            let mut is_escaped = true;
            let length = quoted.find(|c: char| {
                let ends = c == '"' && !is_escaped;
                is_escaped = c == '\\' && !is_escaped;
                ends
            })?;
            let raw = self.take(length - 1);
            if raw.contains(COMPUTED) { raw.to_owned() } else { serde_json::from_str(&quoted[..=length]).ok()? }
        } else {
            let length = self.rest.find(quote).filter(|end| quote.len() > 1 || !self.rest[..*end].contains('\n'))?;
            self.take(length).trim_start_matches('\n').to_owned()
        };
        self.accept(quote).then_some(text)
    }

    /// Skips blanks, and `token` if it follows.
    fn accept(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start_matches([' ', '\t']);
        self.rest.starts_with(token) && !self.take(token.len()).is_empty()
    }

    /// Skips line ends and comments.
    fn skip_lines(&mut self) {
        loop {
            if self.accept("#") {
                self.take(self.rest.find('\n').unwrap_or(self.rest.len()));
            }
            if !self.accept("\n") {
                return;
            }
        }
    }

    fn take(&mut self, length: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(length);
        self.line += taken.matches('\n').count();
        self.rest = rest;
        taken
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literal_values_keep_their_tables_and_lines() {
        let template = r#"{{ template "base" . }}
            [a."b.c".'d']  # comment
            e = [ "x\"y#z", # comment
                  '', ]
            f.g = { h = 0.5 }
            computed = "{{ .Path }}/bin"
            {{- if .IsRunningInUserNS }} i = 1 {{ else }} i = 2 {{ end -}}
            {{ range $k, $v := .All }} [{{ $k }}] {{ end }}
            {{ if .Other }} j = true {{ end }}"#;
        let show = |it: &Entry| format!("{} {}={} {}", it.line, it.key, it.values.join("|"), it.is_conditional);
        let found: Vec<_> = parse(template).unwrap().iter().filter(|it| !it.values.is_empty()).map(show).collect();
        let expected =
            ["3 a.b.c.d.e=x\"y#z| false", "5 a.b.c.d.f.g.h=0.5 false", "7 a.b.c.d.i=2 false", "9 a.b.c.d.j=true true"];
        assert_eq!(found, expected);
    }

    #[test]
    fn a_fault_names_its_line() {
        let deep = format!("a = {}", "[".repeat(100_000));
        for bad in ["a: b", "[a", "a = \"b\nc = \"d\"", "a = [1", "a =", "{{ if .A }}", "{{ end }}", "{{ a", &deep] {
            let error = parse(&format!("ok = 1\n{bad}")).unwrap_err().to_string();
            assert!(error.starts_with("line 2: expected"), "{bad}: {error}");
        }
    }
}
