//! The line of a container's log that most likely names its fault.

use coracle_apimachinery::redact;

use super::pods::Subject;
use crate::reference::Ref;
use crate::snapshot::Log;

/// Characters of a line that are quoted.
const LINE_MAX: usize = 300;
const SIGNS: [&str; 10] =
    ["error", "fatal", "panic", "exception", "denied", "refused", "fail", "cannot", "[emerg]", "[crit"];
/// Healthy programs write these too, so they count only in a log without the others.
const WEAK_SIGNS: [&str; 7] =
    ["no space left", "no such file", "could not", "can't", "unable to", "timed out", "read-only"];
/// Supervisors and libraries write these after the error: gunicorn, uvicorn, SQLAlchemy, Python, npm, pnpm and Yarn.
/// nginx writes the first for each missing file that a browser or a scanner requests.
const TRAILERS: [&str; 11] = [
    "\" failed (2: no such file or directory), client:",
    "worker failed to boot",
    ") exited with code",
    ") was sent sigterm",
    "shutting down: master",
    "application startup failed. exiting",
    "background on this error",
    "the above exception",
    "a complete log of this run",
    "npm err",
    "command failed with exit code",
];
/// How loggers mark an error. Words such as `errors=0` or `failed` are common in the logs of healthy programs.
const LEVELS: [&str; 10] = [
    "ERROR",
    "FATAL",
    "CRITICAL",
    "[error]",
    "[crit]",
    "=error",
    ":\"error\"",
    "Error:",
    "Exception:",
    "Permission denied",
];
/// An error recurs if it is so often among the recent lines.
const REPEATS_MIN: usize = 3;
const RECENT_SECONDS: u32 = 120;

/// What is kept of a log.
pub(crate) struct Excerpt {
    pub line: String,
    /// Otherwise it is merely the last line.
    pub is_error: bool,
    topics: Vec<Topic>,
    /// The last error that recurs.
    repeated: Option<String>,
}

impl Excerpt {
    pub(super) fn is_request(&self) -> bool {
        is_of_access_log(&self.line)
    }
}

/// What a program mentions when it suffers from a kind of failed attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Topic {
    Network,
    Api,
    Refusal,
}

impl Topic {
    /// A word that is missing here hides a cause, so these are generous.
    fn words(self) -> &'static str {
        match self {
            Topic::Network => {
                "timeout,timed out,timedout,deadline,connect,econn,reach,unavailable,resol,dial,network,socket,upstream,gateway,\
                 fetch,download,http,retry,retries"
            }
            Topic::Api => {
                "forbidden,403,404,authoriz,rbac,account,kube,k8s,api,kind,resource,list,watch,cache,leader,lease,namespace,\
                 pod,secret,configmap"
            }
            Topic::Refusal => "forbidden,403,authoriz,denied",
        }
    }
}

/// The last line that looks like an error, since a stack trace or a farewell may follow it; or else the last one.
pub(crate) fn excerpt(tail: &str) -> Option<Excerpt> {
    let lines: Vec<&str> = tail.lines().rev().filter(|line| !line.trim().is_empty()).collect();
    // Access logs have that phrase in each line about a failed request.
    let lowered = lines.iter().map(|line| (*line, line.to_ascii_lowercase().replace("internal server error", "")));
    let own: Vec<(&str, String)> = lowered.filter(|(line, _)| !is_of_access_log(line)).collect();
    let find = |signs: &[&str], skipped: &[&str]| {
        let has = |lower: &str, words: &[&str]| words.iter().any(|word| lower.contains(word));
        let mut unindented = own.iter().filter(|(line, _)| !line.starts_with([' ', '\t']));
        unindented.find(|(_, lower)| has(lower, signs) && !has(lower, skipped)).map(|(line, _)| *line)
    };
    let error = find(&SIGNS, &TRAILERS).or_else(|| find(&WEAK_SIGNS, &TRAILERS));
    let line = error.or_else(|| find(&SIGNS, &[])).or(lines.first().copied())?;
    let is_mentioned = |topic: &Topic| topic.words().split(',').any(|word| own.iter().any(|it| it.1.contains(word)));
    Some(Excerpt {
        line: shortened(line),
        repeated: repeated(own.iter().map(|(line, _)| *line)).map(shortened),
        is_error: error.is_some(),
        topics: [Topic::Network, Topic::Api, Topic::Refusal].into_iter().filter(is_mentioned).collect(),
    })
}

fn shortened(line: &str) -> String {
    let line = line.trim();
    line.char_indices().nth(LINE_MAX).map_or_else(|| line.to_owned(), |(end, _)| format!("{}...", &line[..end]))
}

/// The first error that recurs. Words with digits are ignored, because times and IDs differ.
fn repeated<'t>(lines: impl Iterator<Item = &'t str>) -> Option<&'t str> {
    let words = |line: &'t str| {
        let all = line.split(|c: char| !c.is_alphanumeric());
        all.filter(|word| !word.is_empty() && !word.contains(|c: char| c.is_ascii_digit()))
    };
    // DNS servers log each successful query with that code.
    let lines = lines.filter(|line| !line.contains("NOERROR"));
    let errors: Vec<&str> = lines.filter(|line| LEVELS.iter().any(|level| line.contains(level))).collect();
    let count = |line: &'t str| errors.iter().filter(|other| words(other).eq(words(line))).count();
    errors.iter().copied().find(|line| count(line) >= REPEATS_MIN)
}

/// The common log format has the status after the request line. Any client can choose the words in such a line.
fn is_of_access_log(line: &str) -> bool {
    line.split(" HTTP/").skip(1).any(|rest| {
        let rest = rest.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
        rest.strip_prefix("\" ").is_some_and(|status| status.starts_with(|c: char| c.is_ascii_digit()))
    })
}

impl<'a> Subject<'_, 'a> {
    /// `: TEXT` for what a program has written, if the reader of the findings may see that.
    pub(super) fn output(&self, text: &str) -> String {
        if self.cluster.all.quotes_output { super::detail(text) } else { String::new() }
    }

    /// `: MESSAGE` for a node's message, which may quote a command or a URL.
    pub(super) fn message(&self, text: &str) -> String {
        if self.cluster.all.quotes_output {
            super::detail(text)
        } else {
            super::detail(&redact::replace(text, redact::values(text)))
        }
    }

    /// `; its log has: LINE` if the caller has read that log, or nothing.
    pub(super) fn log_excerpt(&self, container: &str, is_previous: bool) -> String {
        self.excerpt(container, is_previous).map(|it| format!("; its log has: {}", it.line)).unwrap_or_default()
    }

    /// Requests a log, and returns it if the caller has read it.
    pub(super) fn excerpt(&self, container: &str, is_previous: bool) -> Option<&'a Excerpt> {
        let log = self.log(container, is_previous);
        let excerpt = self.cluster.all.log_lines.get(&log);
        self.cluster.wanted_logs.borrow_mut().entry(self.owner.to_reference()).or_insert(log);
        excerpt
    }

    /// The error that a running container has lately repeated, if the caller has read its log.
    pub(super) fn repeated_error(&self, container: &str) -> Option<&'a str> {
        self.recent_excerpt(container, self.owner)?.repeated.as_deref()
    }

    /// The last error of a running container through which the requests of `failing` may pass, if the caller has read its log.
    pub(super) fn error_behind(&self, container: &str, failing: Ref<'_>) -> Option<String> {
        self.recent_excerpt(container, failing).filter(|it| it.is_error).map(|it| it.line.clone())
    }

    /// Leaves out older lines, because a container that has no symptom of its own may have logged harmless errors at its start.
    fn recent_excerpt(&self, container: &str, concerned: Ref<'_>) -> Option<&'a Excerpt> {
        let log = Log { since_seconds: Some(RECENT_SECONDS), ..self.log(container, false) };
        let excerpt = self.cluster.all.log_lines.get(&log);
        self.cluster.further_logs.borrow_mut().push((concerned.to_reference(), log));
        excerpt
    }

    /// Whether the logs of the workload mention the topic. None if none was read, or none has an error.
    pub(super) fn mentions(&self, topic: Topic) -> Option<bool> {
        let cluster = self.cluster;
        let is_own =
            |log: &Log| cluster.pod(&log.namespace, &log.pod).is_some_and(|it| cluster.owner(it) == self.owner);
        let own = || cluster.all.log_lines.iter().filter(|(log, _)| is_own(log)).map(|(_, excerpt)| excerpt);
        own().any(|it| it.is_error).then(|| own().any(|it| it.topics.contains(&topic)))
    }

    fn log(&self, container: &str, is_previous: bool) -> Log {
        let metadata = &self.pod.metadata;
        Log {
            namespace: metadata.namespace.to_string(),
            pod: metadata.name.to_string(),
            container: container.to_owned(),
            is_previous,
            since_seconds: None,
        }
    }
}
