//! The parser's events to trees: aliases and merge keys are expanded, within bounds that keep time and memory linear.

use std::collections::HashMap;
use std::io::{BufReader, Chain, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};

use coracle_apimachinery::redact::mark_key;
use libyaml_safer::{Encoding, ErrorKind, Event, EventData, Mark, Parser, ScalarStyle};
use serde_json::Value;

use super::scalar::{self, CORE_TAGS, Meaning};
use super::slip::{self, MAX_SLIPS, Slip, SlipKind};
use super::{MAX_COLLECTIONS, MAX_DEPTH};

/// Duplicate keys that are named; a document of nothing else would make a message many times its size.
pub(super) const MAX_DUPLICATES: usize = 100;
/// So many values and so much text may come from aliases. go-yaml stops at about the same point: a hundred times what was
/// written, up to 400,000 values.
const ALIASED_VALUES: usize = 400_000;
const ALIASED_VALUES_PER_BYTE: usize = 25;
const ALIASED_TEXT: usize = 3 << 20;
/// The parser compares each `%TAG` with all before it.
const MAX_TAG_DIRECTIVES: usize = 100;
/// Bytes that may be parsed again for the sake of `\'`.
const MAX_REPARSED: usize = 4 << 20;
/// The parser panics when the input ends inside a line of a block scalar or behind a backslash, so the last line gets a break.
/// It keeps this one as it is, by which it can be told from the user's own and removed again.
const FINAL_BREAK: &str = "\u{2028}";

/// What documents are built into.
pub(super) trait Tree: Clone {
    /// None for a value that this tree cannot hold.
    fn scalar(line: usize, text: String, meaning: Meaning) -> Option<Self>;
    fn sequence(line: usize, items: Vec<Self>) -> Self;
    /// From key, line and value, in order.
    fn mapping(line: usize, entries: impl Iterator<Item = (String, usize, Self)>) -> Self;
    fn into_parts(self) -> Parts<Self>;
    fn is_null(&self) -> bool;
}

/// One level of a tree.
pub(super) enum Parts<T> {
    Scalar(Value),
    Sequence(Vec<T>),
    /// With the lines of the keys, where the tree has them.
    Mapping(Vec<(String, Option<usize>, T)>),
}

impl Tree for Value {
    fn scalar(_: usize, text: String, meaning: Meaning) -> Option<Self> {
        match meaning {
            Meaning::Text => Some(text.into()),
            Meaning::Value(value) => Some(value),
            Meaning::NotFinite => None,
        }
    }

    fn sequence(_: usize, items: Vec<Self>) -> Self {
        Value::Array(items)
    }

    fn mapping(_: usize, entries: impl Iterator<Item = (String, usize, Self)>) -> Self {
        Value::Object(entries.map(|(key, _, value)| (key, value)).collect())
    }

    fn into_parts(self) -> Parts<Self> {
        match self {
            Value::Array(items) => Parts::Sequence(items),
            Value::Object(map) => Parts::Mapping(map.into_iter().map(|(key, value)| (key, None, value)).collect()),
            scalar => Parts::Scalar(scalar),
        }
    }

    fn is_null(&self) -> bool {
        Value::is_null(self)
    }
}

/// Why a text is not YAML.
#[derive(Debug)]
pub(super) struct Fault {
    /// Counted from 1.
    pub line: usize,
    /// The line in go-yaml's message, which has none for 0.
    pub upstream_line: usize,
    /// go-yaml's words.
    pub problem: String,
    /// The byte at which the parser stopped.
    pub offset: Option<usize>,
    /// What the parser was reading, and the line where that began.
    pub context: Option<(&'static str, usize)>,
    pub kind: FaultKind,
}

/// The faults that callers handle specially. libyaml identifies its own faults only by their text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FaultKind {
    UnknownAnchor,
    UnknownEscape,
    Other,
}

impl Fault {
    fn new(line: usize, problem: impl Into<String>) -> Self {
        Self { line, upstream_line: 0, problem: problem.into(), offset: None, context: None, kind: FaultKind::Other }
    }

    fn with_upstream_line(self) -> Self {
        Self { upstream_line: self.line, ..self }
    }

    fn of_parser(error: &libyaml_safer::Error, text: &str) -> Self {
        let Some(mark) = error.problem_mark() else {
            // The decoder reports no position, and refuses nothing but these.
            let is_refused =
                |c: char| c.is_control() && !"\t\n\u{85}".contains(c) || c == '\u{fffe}' || c == '\u{ffff}';
            let before = text.split(is_refused).next().unwrap_or_default();
            return Self::new(1 + before.matches('\n').count(), error.problem());
        };
        let (index, context) = (mark.line as usize, error.context_mark().map(|mark| mark.line as usize));
        // go-yaml counts from 0 when the parser fails and from 1 when the scanner does.
        let upstream_line = match index {
            0 => context.unwrap_or_default(),
            _ => index + usize::from(error.kind() == ErrorKind::Scanner),
        };
        Self {
            line: (index + 1).min(text.lines().count().max(1)),
            upstream_line,
            problem: error.problem().to_owned(),
            offset: Some(mark.index as usize),
            context: error.context().zip(context.map(|index| index + 1)),
            kind: match error.problem() {
                "found unknown escape character" => FaultKind::UnknownEscape,
                _ => FaultKind::Other,
            },
        }
    }
}

/// How much of a stream is read; faults behind that go unnoticed.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Extent {
    First,
    All,
    /// All documents, which together have at most so many keys and values, and as many collections as one may have.
    AllWithin(usize),
}

/// What was read.
pub(super) struct Stream<T> {
    /// Those that are not empty.
    pub documents: Vec<T>,
    /// Keys that replaced an earlier one, with the lines of their values.
    pub duplicates: Vec<(usize, String)>,
    /// Those that the trees do not show.
    pub slips: Vec<Slip>,
}

/// Reads documents from a text whose lines end with `\n`.
pub(super) fn read<T: Tree>(text: &str, extent: Extent) -> Result<Stream<T>, Fault> {
    let lines = (1..).zip(text.split(['\n', '\u{85}', '\u{2028}', '\u{2029}']));
    if let Some((line, _)) = lines.filter(|(_, line)| line.starts_with("%TAG")).nth(MAX_TAG_DIRECTIVES) {
        return Err(
            Fault::new(line, format!("found more than {MAX_TAG_DIRECTIVES} %TAG directives")).with_upstream_line()
        );
    }
    // The parser panics on a comma directly behind a tag, as in `[!a, b]`. Only it can tell a tag from other text, so a copy in
    // which such commas stand apart goes first.
    if let Some(spaced) = space_before_commas(text) {
        compose::<T>(&spaced, extent, true).map_err(|fault| Fault { offset: None, ..fault })?;
    }
    compose(text, extent, false)
}

/// The text with a space before each comma that may end a tag; none when there is no such comma.
fn space_before_commas(text: &str) -> Option<String> {
    let (mut spaced, mut copied, mut in_tag, mut in_brackets) = (String::new(), 0, false, false);
    for (at, byte) in text.bytes().enumerate() {
        match byte {
            b'!' => (in_tag, in_brackets) = (true, text[at..].starts_with("!<")),
            b'>' => in_brackets = false,
            b' ' | b'\t' | b'\n' | b'"' => in_tag = false,
            // `!<tag:yaml.org,2002:str>` has a comma of its own.
            b',' if in_tag && !in_brackets => {
                spaced.extend([&text[copied..at], " "]);
                (copied, in_tag) = (at, false);
            }
            _ => {}
        }
    }
    (copied > 0).then(|| spaced + &text[copied..])
}

fn compose<T: Tree>(text: &str, extent: Extent, refuses_bare_tags: bool) -> Result<Stream<T>, Fault> {
    let (mut text, mut reparsed) = (std::borrow::Cow::Borrowed(text), 0);
    loop {
        let result = Composer::new(&text, refuses_bare_tags).stream(extent);
        let fault = result.as_ref().err().filter(|fault| fault.kind == FaultKind::UnknownEscape);
        reparsed += text.len();
        // go-yaml takes `\'` between double quotes, which is not YAML.
        match fault.and_then(|fault| fault.offset) {
            Some(at) if reparsed <= MAX_REPARSED && text.get(at..at + 2) == Some("\\'") => {
                text.to_mut().remove(at);
            }
            _ => return result,
        }
    }
}

/// An amount of values and of their text.
#[derive(Clone, Copy, Default)]
struct Size {
    values: usize,
    text: usize,
}

impl Size {
    fn add(&mut self, other: Size) {
        self.values += other.values;
        self.text += other.text;
    }

    /// Takes an amount from this budget.
    fn spend(&mut self, amount: Size, line: usize) -> Result<(), Fault> {
        let left = self.values.checked_sub(amount.values).zip(self.text.checked_sub(amount.text));
        (self.values, self.text) = left.ok_or_else(|| Fault::new(line, "document contains excessive aliasing"))?;
        Ok(())
    }
}

/// A tree and what a copy of it costs.
#[derive(Clone)]
struct Measured<T> {
    tree: T,
    size: Size,
    /// Levels of collections.
    height: usize,
    /// Collections that are not empty.
    collections: usize,
}

/// A key and its value in a mapping that is being read.
struct Pair<T> {
    key: String,
    line: usize,
    value_line: usize,
    value: T,
    is_merged: bool,
}

struct Composer<'a, T> {
    text: &'a str,
    /// Whether a tag without a value is a fault.
    refuses_bare_tags: bool,
    parser: Parser<BufReader<Chain<&'a [u8], &'static [u8]>>>,
    /// The line of the last event.
    line: usize,
    /// None while the anchored collection is still being read.
    anchors: HashMap<String, Option<Measured<T>>>,
    /// What may still be copied for aliases and for anchors.
    alias_budget: Size,
    anchor_budget: Size,
    /// Those of this document that are not empty.
    collections: usize,
    /// Keys and values of all documents, with aliases expanded.
    values: usize,
    values_max: Option<usize>,
    duplicates: Vec<(usize, String)>,
    /// A slip with the name of an anchor is none if an alias uses that anchor.
    slips: Vec<(Slip, Option<String>)>,
}

impl<'a, T: Tree> Composer<'a, T> {
    fn new(text: &'a str, refuses_bare_tags: bool) -> Self {
        let mut parser = Parser::new();
        let end = if text.ends_with('\n') { "" } else { FINAL_BREAK };
        parser.set_encoding(Encoding::Utf8);
        // The parser holds four bytes for each that it is handed, so it gets a buffer at a time.
        parser.set_input(BufReader::new(text.as_bytes().chain(end.as_bytes())));
        let values = text.len().saturating_mul(ALIASED_VALUES_PER_BYTE).min(ALIASED_VALUES);
        Self {
            text,
            refuses_bare_tags,
            parser,
            line: 1,
            anchors: HashMap::new(),
            alias_budget: Size { values, text: ALIASED_TEXT },
            anchor_budget: Size { values, text: ALIASED_TEXT + text.len() },
            collections: 0,
            values: 0,
            values_max: None,
            duplicates: Vec::new(),
            slips: Vec::new(),
        }
    }

    fn next(&mut self) -> Result<Event, Fault> {
        // The known panics of the parser are avoided; another must not end a task. It is not used again after a fault.
        let parsed = catch_unwind(AssertUnwindSafe(|| self.parser.parse()));
        let parsed = parsed.map_err(|_| Fault::new(self.line, "unknown problem parsing YAML content"))?;
        let event = parsed.map_err(|error| Fault::of_parser(&error, self.text))?;
        self.line = event.start_mark.line as usize + 1;
        Ok(event)
    }

    fn stream(mut self, extent: Extent) -> Result<Stream<T>, Fault> {
        let mut documents = Vec::new();
        if let Extent::AllWithin(values) = extent {
            self.values_max = Some(values);
        }
        loop {
            match self.next()?.data {
                EventData::StreamEnd => break,
                EventData::DocumentStart { .. } => {
                    self.anchors = HashMap::new();
                    if self.values_max.is_none() {
                        self.collections = 0;
                    }
                    let event = self.next()?;
                    let root = self.node(event, 0)?.tree;
                    if !root.is_null() {
                        documents.push(root);
                    }
                }
                EventData::DocumentEnd { .. } if extent == Extent::First => break,
                _ => {}
            }
        }
        let slips = self.slips.into_iter().map(|(slip, _)| slip).collect();
        Ok(Stream { documents, duplicates: self.duplicates, slips })
    }

    fn note(&mut self, line: usize, kind: SlipKind, anchor: Option<String>) {
        if self.slips.len() < MAX_SLIPS {
            self.slips.push((Slip { line, key: None, kind }, anchor));
        }
    }

    /// Checks a scalar without quotes and tag.
    fn check_plain(&mut self, value: &str, anchor: Option<&String>, start: Mark, end: usize) {
        let source = self.text.get(start.index as usize..end).unwrap_or_default();
        if let Some(kind) = slip::of_plain(value) {
            self.note(self.line, kind, None);
        } else if slip::swallows_item(source, start.column as usize) {
            self.note(self.line, SlipKind::SwallowedItem, None);
        } else if value.is_empty() && anchor.is_some() {
            self.note(self.line, SlipKind::Anchor, anchor.cloned());
        } else if value.is_empty() && self.text.get(end..).is_some_and(slip::is_commented_value) {
            self.note(self.line, SlipKind::Comment, None);
        }
    }

    /// The value that begins with the last event, inside `depth` collections.
    fn node(&mut self, event: Event, depth: usize) -> Result<Measured<T>, Fault> {
        let (line, before) = (self.line, self.collections);
        let (anchor, mut node) = match event.data {
            EventData::Alias { anchor } => return self.alias(&anchor, depth),
            EventData::Scalar { anchor, tag, mut value, style, .. } => {
                if event.end_mark.index as usize > self.text.len() && value.ends_with(FINAL_BREAK) {
                    value.pop();
                }
                if self.refuses_bare_tags && tag.is_some() && value.is_empty() && style == ScalarStyle::Plain {
                    return Err(Fault::new(
                        line,
                        "found a tag without a value; put a value that begins with ! in quotes",
                    ));
                }
                self.charge_tag(tag.as_deref())?;
                if style == ScalarStyle::Plain && tag.is_none() {
                    self.check_plain(&value, anchor.as_ref(), event.start_mark, event.end_mark.index as usize);
                }
                (anchor, self.scalar(value, style, tag.as_deref())?)
            }
            EventData::SequenceStart { anchor, tag, .. } => {
                self.open(anchor.as_deref(), tag.as_deref(), depth)?;
                (anchor, self.sequence(depth + 1)?)
            }
            EventData::MappingStart { anchor, tag, .. } => {
                self.open(anchor.as_deref(), tag.as_deref(), depth)?;
                (anchor, self.mapping(depth + 1)?)
            }
            _ => return Err(Fault::new(line, "did not find expected node content")),
        };
        self.count_collections(usize::from(node.height > 0 && node.size.values > 1))?;
        self.count_values(1)?;
        node.collections = self.collections - before;
        if let Some(anchor) = anchor {
            self.anchor_budget.spend(node.size, line)?;
            self.anchors.insert(anchor, Some(node.clone()));
        }
        Ok(node)
    }

    /// A `%TAG` prefix is copied for each use, as an alias is.
    fn charge_tag(&mut self, tag: Option<&str>) -> Result<(), Fault> {
        if tag.is_some_and(|tag| !slip::is_core_tag(tag)) {
            self.note(self.line, SlipKind::Tag, None);
        }
        self.alias_budget.spend(Size { values: 0, text: tag.map_or(0, str::len) }, self.line)
    }

    fn open(&mut self, anchor: Option<&str>, tag: Option<&str>, depth: usize) -> Result<(), Fault> {
        self.anchors.extend(anchor.map(|anchor| (anchor.to_owned(), None)));
        self.charge_tag(tag)?;
        self.check_depth(depth + 1)
    }

    fn count_collections(&mut self, more: usize) -> Result<(), Fault> {
        self.collections += more;
        if self.collections > MAX_COLLECTIONS {
            let whole = if self.values_max.is_some() { "text" } else { "document" };
            let problem = format!("the {whole} has more than {MAX_COLLECTIONS} mappings and lists");
            return Err(Fault::new(self.line, problem).with_upstream_line());
        }
        Ok(())
    }

    fn count_values(&mut self, more: usize) -> Result<(), Fault> {
        self.values += more;
        match self.values_max {
            Some(most) if self.values > most => {
                Err(Fault::new(self.line, format!("the text has more than {most} keys and values")))
            }
            _ => Ok(()),
        }
    }

    fn check_depth(&self, depth: usize) -> Result<(), Fault> {
        if depth > MAX_DEPTH {
            return Err(Fault::new(self.line, format!("exceeded max depth of {MAX_DEPTH}")).with_upstream_line());
        }
        Ok(())
    }

    fn alias(&mut self, anchor: &str, depth: usize) -> Result<Measured<T>, Fault> {
        self.slips.retain(|(_, name)| name.as_deref() != Some(anchor));
        let node = match self.anchors.get(anchor) {
            Some(Some(node)) => node,
            Some(None) => return Err(Fault::new(self.line, format!("anchor '{anchor}' value contains itself"))),
            None => {
                let fault = Fault::new(self.line, format!("unknown anchor '{anchor}' referenced"));
                return Err(Fault { kind: FaultKind::UnknownAnchor, ..fault });
            }
        };
        self.check_depth(depth + node.height)?;
        self.alias_budget.spend(node.size, self.line)?;
        let node = node.clone();
        self.count_collections(node.collections)?;
        self.count_values(node.size.values)?;
        Ok(node)
    }

    fn scalar(&self, text: String, style: ScalarStyle, tag: Option<&str>) -> Result<Measured<T>, Fault> {
        let size = Size { values: 1, text: text.len() };
        let meaning = scalar::resolve(&text, style == ScalarStyle::Plain, tag);
        let tree = T::scalar(self.line, text, meaning.map_err(|problem| Fault::new(self.line, problem))?);
        let tree = tree.ok_or_else(|| Fault::new(self.line, "JSON has no .inf and .nan; put the value in quotes"))?;
        Ok(Measured { tree, size, height: 0, collections: 0 })
    }

    fn sequence(&mut self, depth: usize) -> Result<Measured<T>, Fault> {
        let (line, mut items, mut size, mut height) = (self.line, Vec::new(), Size { values: 1, text: 0 }, 0);
        loop {
            let event = self.next()?;
            if event.data == EventData::SequenceEnd {
                items.shrink_to_fit();
                return Ok(Measured { tree: T::sequence(line, items), size, height: height + 1, collections: 0 });
            }
            let item = self.node(event, depth)?;
            size.add(item.size);
            height = height.max(item.height);
            items.push(item.tree);
        }
    }

    fn mapping(&mut self, depth: usize) -> Result<Measured<T>, Fault> {
        let (start, mut pairs, mut size, mut height) = (self.line, Vec::new(), Size { values: 1, text: 0 }, 0);
        loop {
            let (event, line) = (self.next()?, self.line);
            if event.data == EventData::MappingEnd {
                let entries = self.override_merged(pairs).map(|pair| (pair.key, pair.line, pair.value));
                return Ok(Measured { tree: T::mapping(start, entries), size, height: height + 1, collections: 0 });
            }
            let is_merge = is_merge_key(&event.data);
            let spelling = match &event.data {
                EventData::Scalar { value, .. } => Some(value.clone()),
                _ => None,
            };
            let key = self.node(event, depth)?;
            let (event, value_line, known_slips) = (self.next()?, self.line, self.slips.len());
            let value = self.node(event, depth)?;
            size.add(key.size);
            size.add(value.size);
            height = height.max(value.height);
            if is_merge {
                // Entries that are merged again on each level are handled again on each.
                self.anchor_budget.spend(Size { text: 0, ..value.size }, line)?;
                merge(&mut pairs, value.tree, line)?;
                continue;
            }
            let key = match key.tree.into_parts() {
                Parts::Scalar(key) => scalar::key(key),
                Parts::Sequence(_) | Parts::Mapping(_) => None,
            };
            let key =
                key.ok_or_else(|| Fault::new(line, "invalid map key: expected a string, a number or a boolean"))?;
            for (slip, _) in self.slips.iter_mut().skip(known_slips) {
                slip.key.get_or_insert_with(|| mark_key(&key).into_owned());
            }
            if spelling.is_some_and(|spelling| !spelling.eq_ignore_ascii_case(&key)) {
                self.note(line, SlipKind::RetypedKey, None);
            }
            pairs.push(Pair { key, line, value_line, value: value.tree, is_merged: false });
        }
    }

    /// Records the repeated keys and drops the earlier of two of which one was merged. What stays twice was written twice.
    fn override_merged(&mut self, pairs: Vec<Pair<T>>) -> impl Iterator<Item = Pair<T>> + use<T> {
        let (mut last, mut kept) = (HashMap::new(), vec![true; pairs.len()]);
        for (index, pair) in pairs.iter().enumerate() {
            let Some(earlier) = last.insert(pair.key.as_str(), index) else { continue };
            kept[earlier] = !pair.is_merged && !pairs[earlier].is_merged;
            if pair.is_merged && !pairs[earlier].is_merged {
                self.note(pairs[earlier].line, SlipKind::OverriddenByMerge, None);
            }
            if self.duplicates.len() < MAX_DUPLICATES {
                self.duplicates.push((pair.value_line, pair.key.clone()));
            }
        }
        drop(last);
        pairs.into_iter().zip(kept).filter_map(|(pair, is_kept)| is_kept.then_some(pair))
    }
}

fn is_merge_key(event: &EventData) -> bool {
    let EventData::Scalar { value, tag, plain_implicit, .. } = event else { return false };
    value == "<<" && (*plain_implicit || tag.as_deref().and_then(|tag| tag.strip_prefix(CORE_TAGS)) == Some("merge"))
}

/// Adds the entries behind `<<`. As in go-yaml v2 they replace keys that stand before it; in a list the first mapping wins.
fn merge<T: Tree>(pairs: &mut Vec<Pair<T>>, value: T, line: usize) -> Result<(), Fault> {
    let mappings = match value.into_parts() {
        Parts::Sequence(items) => items.into_iter().rev().map(T::into_parts).collect(),
        one => vec![one],
    };
    for mapping in mappings {
        let Parts::Mapping(entries) = mapping else {
            return Err(Fault::new(line, "map merge requires map or sequence of maps as the value"));
        };
        pairs.extend(entries.into_iter().map(|(key, own_line, value)| {
            let line = own_line.unwrap_or(line);
            Pair { key, line, value_line: line, value, is_merged: true }
        }));
    }
    Ok(())
}
