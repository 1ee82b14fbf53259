//! The forms in which receivers accept alerts. Findings quote what users and nodes have written, which must stay text.

use std::collections::BTreeMap;

use coracle_common::findings::{Reference, Severity};
use jiff::{SignedDuration, Timestamp};
use serde::Serialize;

use super::observation::Observation;
use super::receiver::Format;
use super::record::Alert;
use super::tracker::Changes;

/// Alertmanager ends an alert by itself when it is not repeated for so long. A cluster that falls silent is not repaired, so it is long.
pub(super) const LIFETIME: SignedDuration = SignedDuration::from_hours(24);
pub(super) const TEST_LIFETIME: SignedDuration = SignedDuration::from_mins(5);
/// Bytes of the entries of a text. With the title it stays below Discord's 2,000 characters and ntfy's 4,096 bytes.
const ENTRIES_MAX: usize = 1500;
/// Bytes of a cause and of a remedy in a text.
const LINE_MAX: usize = 450;
/// A text about more problems omits their remedies.
const REMEDIES_MAX: usize = 3;

/// One post.
pub(super) struct Message<'a> {
    pub(super) cluster: &'a str,
    /// The sender, which findings call "this server".
    pub(super) server: &'a str,
    pub(super) now: Timestamp,
    pub(super) changes: &'a Changes,
    /// Unchanged alerts, which Alertmanager needs again.
    pub(super) ongoing: Vec<(&'a String, &'a Alert)>,
    pub(super) observation: &'a Observation,
}

pub(super) struct Payload {
    pub(super) headers: Vec<(&'static str, String)>,
    pub(super) body: Vec<u8>,
}

/// `postableAlert` of Alertmanager's API v2.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct PostableAlert {
    labels: BTreeMap<&'static str, String>,
    annotations: BTreeMap<&'static str, String>,
    starts_at: Timestamp,
    ends_at: Timestamp,
}

#[derive(Serialize)]
struct SlackMessage {
    text: String,
    unfurl_links: bool,
    unfurl_media: bool,
}

impl Message<'_> {
    pub(super) fn payload(&self, format: Format, lifetime: SignedDuration) -> Payload {
        match format {
            Format::Alertmanager => json(&self.for_alertmanager(lifetime)),
            Format::Ntfy => self.for_ntfy(),
            Format::Slack => {
                // None of the three interprets Markdown in a code block.
                let text = format!("{}\n```\n{}\n```", self.title(), self.text(slack_text));
                json(&SlackMessage { text, unfurl_links: false, unfurl_media: false })
            }
        }
    }

    fn for_alertmanager(&self, lifetime: SignedDuration) -> Vec<PostableAlert> {
        let expiry = self.now.checked_add(lifetime).unwrap_or(self.now);
        let firing = self.changes.begun.iter().map(|(key, alert)| (key, alert)).chain(self.ongoing.iter().copied());
        let firing = firing.map(|(key, alert)| {
            let mut postable = self.postable(alert, expiry);
            if let Some(finding) = self.observation.finding(key) {
                postable.annotations.insert("summary", plain_text(&finding.what));
                postable.annotations.insert("description", plain_text(&finding.remedy));
            }
            postable
        });
        let ended = self.changes.ended.iter().map(|(_, alert)| alert).chain(&self.changes.escalated);
        firing.chain(ended.map(|alert| self.postable(alert, self.now))).collect()
    }

    fn postable(&self, alert: &Alert, ends_at: Timestamp) -> PostableAlert {
        let object = alert.object.clone().unwrap_or_default();
        let labels = [
            ("alertname", alert.code.clone()),
            ("cluster", alert.cluster.clone()),
            ("severity", alert.severity.as_str().to_owned()),
            ("kind", object.kind),
            ("namespace", object.namespace),
            ("name", object.name),
            ("related", alert.related.as_ref().map(Reference::to_string).unwrap_or_default()),
        ];
        let labels = labels.into_iter().filter(|(_, value)| !value.is_empty());
        PostableAlert {
            labels: labels.map(|(name, value)| (name, plain_text(&value))).collect(),
            annotations: [("summary", plain_text(&alert.summary))].into(),
            // A start after the end is refused, and the clock may have been set back.
            starts_at: alert.since.min(self.now),
            ends_at,
        }
    }

    fn for_ntfy(&self) -> Payload {
        let (priority, tag) =
            match self.changes.begun.iter().map(|(_, alert)| alert.severity).min_by_key(|it| it.rank()) {
                Some(Severity::Critical) => ("high", "rotating_light"),
                Some(_) => ("default", "warning"),
                None => ("low", "white_check_mark"),
            };
        let headers = vec![
            ("content-type", "text/plain; charset=utf-8".to_owned()),
            ("title", self.title()),
            ("priority", priority.to_owned()),
            ("tags", tag.to_owned()),
        ];
        Payload { headers, body: self.text(plain_text).into_bytes() }
    }

    /// Safe in a header and as Markdown.
    fn title(&self) -> String {
        let name = |text: &str| -> String {
            text.chars().filter(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '.')).take(100).collect()
        };
        let counts = match (self.changes.begun.len(), self.changes.ended.len()) {
            (begun, 0) => format!("{begun} new {}", problems(begun)),
            (0, ended) => format!("{ended} {} resolved", problems(ended)),
            (begun, ended) => format!("{begun} new {}, {ended} resolved", problems(begun)),
        };
        let sender = if self.server == self.cluster { String::new() } else { format!(" (from {})", name(self.server)) };
        format!("Coracle {}: {counts}{sender}", name(self.cluster))
    }

    fn text(&self, escape: fn(&str) -> String) -> String {
        let Changes { begun, ended, .. } = self.changes;
        let line = |label: &str, alert: &Alert, what: &str| {
            let unnamed = alert.object.as_ref().filter(|object| !names(what, object));
            let subject = unnamed.map(|object| format!("{object}: ")).unwrap_or_default();
            truncated(&escape(&format!("[{label}] {subject}{what}")), LINE_MAX)
        };
        let begun_entries = begun.iter().map(|(key, alert)| {
            let finding = self.observation.finding(key);
            let delayed = format!("{} (delayed; it began at {:.0})", alert.summary, alert.since);
            let cause = line(alert.severity.as_str(), alert, finding.map_or(&delayed, |finding| &finding.what));
            // Half a command must not be pasted.
            let remedy = finding.filter(|_| begun.len() <= REMEDIES_MAX).map(|finding| escape(&finding.remedy));
            match remedy.filter(|remedy| (1..=LINE_MAX).contains(&remedy.len())) {
                Some(remedy) => format!("{cause}\n  Fix: {remedy}"),
                None => cause,
            }
        });
        let reserved = if ended.is_empty() { 0 } else { LINE_MAX + 1 };
        let mut text = fitting(begun_entries, ENTRIES_MAX - reserved, "new; run coracle status");
        let ended_entries = ended.iter().map(|(_, alert)| line("resolved", alert, &alert.summary));
        text += &fitting(ended_entries, ENTRIES_MAX.saturating_sub(text.len()).max(reserved), "resolved");
        text.trim_end().to_owned()
    }
}

/// At most `max` bytes of `text`.
pub(super) fn truncated(text: &str, max: usize) -> String {
    if text.len() <= max { text.to_owned() } else { format!("{}...", &text[..text.floor_char_boundary(max - 3)]) }
}

/// The entries that fit in `room`, one to a line, and the number of the others.
fn fitting(entries: impl ExactSizeIterator<Item = String>, room: usize, others: &str) -> String {
    let (mut text, total) = (String::new(), entries.len());
    for (shown, entry) in entries.enumerate() {
        if text.len() + entry.len() >= room {
            return format!("{text}and {} more {others}\n", total - shown);
        }
        text = text + &entry + "\n";
    }
    text
}

/// A component of a path names nothing, but a slash may follow an object's namespace or kind.
fn names(what: &str, object: &Reference) -> bool {
    let is_qualifier =
        |word: &str| !word.is_empty() && (word == object.namespace || word.eq_ignore_ascii_case(&object.kind));
    let mut words = what.split(|c: char| !c.is_ascii_alphanumeric() && !matches!(c, '-' | '.' | '_' | '/'));
    words.any(|word| match word.rsplit_once('/') {
        Some((qualifiers, name)) => name == object.name && qualifiers.split('/').all(is_qualifier),
        None => word == object.name,
    })
}

fn problems(count: usize) -> &'static str {
    if count == 1 { "problem" } else { "problems" }
}

fn json(body: &impl Serialize) -> Payload {
    let headers = vec![("content-type", "application/json".to_owned())];
    Payload { headers, body: serde_json::to_vec(body).unwrap_or_default() }
}

/// One line, without characters that control a terminal or the direction of text.
fn plain_text(text: &str) -> String {
    text.replace(|c: char| c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'), " ")
}

/// For a code block. Slack finds links and mentions between `<` and `>` even there, and Mattermost and Discord mentions after `@`.
fn slack_text(text: &str) -> String {
    let (text, mut escaped) = (plain_text(text), String::new());
    for (position, c) in text.char_indices() {
        let rest = &text[position + c.len_utf8()..];
        match c {
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            // Mattermost shows entities in a code block as they are, and commands contain `&&`.
            '&' if !rest.starts_with(['&', ' ']) => escaped.push_str("&amp;"),
            '@' if !rest.starts_with("sha256:") => escaped.push_str("@\u{200b}"),
            '`' => escaped.push('\''),
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use coracle_common::findings::{Code, Finding};
    use serde_json::{Value, json};

    use super::super::observation::Source;
    use super::*;

    /// Each finding begins, and as many end.
    fn payload(format: Format, findings: impl IntoIterator<Item = Finding>) -> (Payload, String) {
        let (mut observation, now) = (Observation::default(), Timestamp::UNIX_EPOCH);
        observation.add(&Source::Objects, findings);
        let alerts = || observation.problems().map(|(key, source, one)| (key.clone(), Alert::new(source, one, now)));
        let changes = &Changes { begun: alerts().collect(), ended: alerts().collect(), escalated: Vec::new() };
        let message =
            Message { cluster: "shop\r\n", server: "s2", now, changes, ongoing: vec![], observation: &observation };
        let payload = message.payload(format, LIFETIME);
        let body = String::from_utf8(payload.body.clone()).unwrap();
        (payload, body)
    }

    fn slack(findings: impl IntoIterator<Item = Finding>) -> String {
        serde_json::from_str::<Value>(&payload(Format::Slack, findings).1).unwrap()["text"].as_str().unwrap().to_owned()
    }

    #[test]
    fn a_component_of_a_path_does_not_name_an_object() {
        let node = |what| names(what, &Reference::node("data"));
        assert_eq!(["the disk of /mnt/data is full", "/data is full", "in srv/data"].map(node), [false; 3]);
        assert_eq!(["node data is full", "node/data is full"].map(node), [true; 2]);
        assert!(names("pod shop/web has failed", &Reference::new("v1", "Pod", "shop", "web")));
    }

    fn crash(name: &str, what: &str) -> Finding {
        Finding::coded(Code::CrashLoop, what, "a && b").about(Reference::new("v1", "Pod", "shop", name))
    }

    #[test]
    fn the_text_of_users_stays_text() {
        let hostile = || [crash("web", "<!channel> @here ```[a](b) &lt;\r\nTitle: \u{1b}[2J\u{202e}")];
        let escaped = "pod shop/web: &lt;!channel&gt; @\u{200b}here '''[a](b) &amp;lt;  Title:  [2J";
        let title = "Coracle shop: 1 new problem, 1 resolved (from s2)";
        let expected = format!("{title}\n```\n[warning] {escaped} \n  Fix: a && b\n[resolved] {escaped}\n```");
        assert_eq!(slack(hostile()), expected);
        let (ntfy, body) = payload(Format::Ntfy, hostile());
        assert!(ntfy.headers.contains(&("title", title.to_owned())), "{:?}", ntfy.headers);
        assert_eq!((body.lines().count(), body.contains(['\r', '\u{1b}', '\u{202e}'])), (3, false));
    }

    #[test]
    fn a_storm_fits_one_message() {
        for what in ["short".to_owned(), "<".repeat(2000), "é".repeat(2000)] {
            let text = slack((0..500).map(|n| crash(&n.to_string(), &what)));
            assert!(text.len() < 1800 && text.matches("```").count() == 2, "{text}");
            for part in ["500 new problems, 500 resolved", "[warning]", "more new", "[resolved]", "more resolved"] {
                assert!(text.contains(part), "{part} is missing in {text}");
            }
        }
    }

    #[test]
    fn alertmanager_gets_the_same_labels_for_the_beginning_and_the_end() {
        let alerts: Value = serde_json::from_str(&payload(Format::Alertmanager, [crash("web", "why")]).1).unwrap();
        assert_eq!(alerts[0]["labels"], alerts[1]["labels"]);
        assert_eq!(alerts[0]["annotations"], json!({"summary": "why", "description": "a && b"}));
        assert_eq!([&alerts[0]["endsAt"], &alerts[1]["endsAt"]], ["1970-01-02T00:00:00Z", "1970-01-01T00:00:00Z"]);
    }
}
