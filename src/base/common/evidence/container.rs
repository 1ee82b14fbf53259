//! What a node knows about a container beyond its status. The entries hold names and numbers, but no value and no line of a log.

use serde::{Deserialize, Serialize};

use super::{Entry, Observer};

/// An observation about one container of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct OfContainer<T> {
    pub namespace: String,
    pub pod: String,
    pub container: String,
    /// Seconds since it was observed. An entry that is older than its pod is about an earlier pod of that name.
    pub age: u64,
    pub observed: T,
}

/// A CPU limit has stopped the container for much of the time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Throttling {
    /// The share of the scheduler's periods in which it has reached the limit.
    pub percent: u8,
    /// How long that has lasted without a break.
    pub seconds: u64,
    /// It lasted until the end of an earlier run. Otherwise it goes on.
    pub has_ended: bool,
}

/// The kernel has killed processes for lack of memory, but the container still runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Kills {
    pub processes: u64,
    /// The readings of the counter at which it had grown. One shortage may cost many processes.
    pub occasions: u64,
}

/// What was peculiar when the latest run of a container was prepared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Start {
    /// The platform that the image states, if the node's processor does not run it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub foreign_platform: String,
    /// Variables of the image that those of a Service have replaced.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub overridden: Vec<String>,
    /// Variables of a Service whose name or value is in an error of the previous run.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rejected: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub newlines: Vec<Newline>,
    /// What the previous run has complained of.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub complaints: Vec<Complaint>,
}

/// A variable whose value is one line of a Secret with a newline at its end.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Newline {
    pub variable: String,
    pub secret: String,
    pub key: String,
}

/// A kind of error in a program's output, which ties an observation to a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Complaint {
    /// The kernel does not execute a program.
    Format,
    /// Credentials were refused, or a value has a character that it must not have.
    Value,
    /// There is too little shared memory.
    SharedMemory,
    /// A complaint of a later release.
    #[serde(other)]
    Unknown,
}

/// Each complaint, with phrases in lower case that a line must all have.
const WORDINGS: [(Complaint, &[&str]); 20] = [
    (Complaint::Format, &["exec format error"]),
    (Complaint::Value, &["authentication", "fail"]),
    (Complaint::Value, &["access denied"]),
    (Complaint::Value, &["access_refused"]),
    (Complaint::Value, &["unauthorized"]),
    (Complaint::Value, &["wrongpass"]),
    (Complaint::Value, &["login failed"]),
    (Complaint::Value, &["bad credentials"]),
    (Complaint::Value, &["signaturedoesnotmatch"]),
    (Complaint::Value, &["invalid", "password"]),
    (Complaint::Value, &["invalid", "credentials"]),
    (Complaint::Value, &["invalid", "token"]),
    (Complaint::Value, &["invalid", "header"]),
    (Complaint::Value, &["invalid control character"]),
    (Complaint::Value, &["\\n\""]),
    (Complaint::Value, &["\\n'"]),
    (Complaint::SharedMemory, &["shared memory", "no space left"]),
    (Complaint::SharedMemory, &["/dev/shm", "no space left"]),
    (Complaint::SharedMemory, &["insufficient shared memory"]),
    (Complaint::SharedMemory, &["bus error", "shared memory"]),
];
/// Words of a line that rejects a setting, and words of one that has only failed to connect to the address in it.
const REJECTIONS: [&str; 12] = [
    "error",
    "valid",
    "fatal",
    "panic",
    "exception",
    "fail",
    "cannot",
    "unable",
    "must be",
    "expected",
    "too many colons",
    "not a",
];
const CONNECTION_FAILURES: [&str; 4] = ["refused", "timed out", "timeout", "no route"];

impl Complaint {
    /// The complaints in a program's output, each once.
    #[must_use]
    pub fn all_in(output: &str) -> Vec<Complaint> {
        let lower = output.to_ascii_lowercase();
        let is_found = |phrases: &[&str]| {
            // A log in JSON ends many messages with an escaped newline.
            let is_escape = phrases.iter().any(|phrase| phrase.starts_with('\\'));
            let mut lines = lower.lines().filter(|line| !is_escape || (!line.contains("{\"") && is_rejection(line)));
            lines.any(|line| phrases.iter().all(|phrase| line.contains(phrase)))
        };
        let mut found: Vec<Complaint> = WORDINGS.iter().filter(|row| is_found(row.1)).map(|row| row.0).collect();
        found.dedup();
        found
    }
}

/// The words and addresses, such as `tcp://10.43.0.5:80`, in the lines of an output that reject a setting.
pub fn rejected_words(output: &str) -> impl Iterator<Item = &str> {
    // A line with the variables of the API's Service is a listing of the environment.
    let lines = output.lines().filter(|line| !line.contains("KUBERNETES_") && is_rejection(&line.to_ascii_lowercase()));
    lines.flat_map(|line| {
        let addresses = line.match_indices("tcp://").map(move |(at, scheme)| {
            let rest = &line[at + scheme.len()..];
            let length = rest.find(|c: char| !c.is_ascii_hexdigit() && !".:[]".contains(c)).unwrap_or(rest.len());
            line[at..at + scheme.len() + length].trim_end_matches(|c: char| !c.is_ascii_digit())
        });
        addresses.chain(line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'))
    })
}

fn is_rejection(lower: &str) -> bool {
    REJECTIONS.iter().any(|word| lower.contains(word)) && !CONNECTION_FAILURES.iter().any(|word| lower.contains(word))
}

impl<T> Entry for OfContainer<T> {
    fn namespace(&self) -> &str {
        &self.namespace
    }

    fn observer(&self) -> Observer<'_> {
        Observer::NodeOf(&self.pod)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complaints_are_recognized_within_one_line() {
        for (output, expected) in [
            ("exec /app: Exec format error", &[Complaint::Format][..]),
            ("FATAL: password authentication failed for user \"a\"\nAccess denied", &[Complaint::Value]),
            ("ValueError: unknown host 'db\\n'", &[Complaint::Value]),
            ("could not resize shared memory segment: No space left on device", &[Complaint::SharedMemory]),
            ("authentication is enabled\nfailed to open the file", &[]),
            ("{\"level\":\"error\",\"msg\":\"no such table\\n\"}", &[]),
        ] {
            assert_eq!(Complaint::all_in(output), expected, "{output}");
        }
    }

    #[test]
    fn only_a_line_that_rejects_a_setting_has_rejected_words() {
        let has = |output: &str, word: &str| rejected_words(output).any(|found| found == word);
        let address = "tcp://10.43.0.5:80";
        assert!(has("ValueError: invalid literal for int(): 'tcp://10.43.0.5:80'", address));
        assert!(has("listen tcp: address :tcp://10.43.0.5:80: too many colons in address", address));
        assert!(has("error: tcp://[fd00::5]:80.", "tcp://[fd00::5]:80"));
        assert!(has("Error: WEB_PORT must be a number", "WEB_PORT"));
        assert!(!has("error: tcp://10.43.0.5:8080", address));
        assert!(!has("WEB_PORT=tcp://10.43.0.5:80", address));
        assert!(!has("error: connection refused [tcp://10.43.0.5:80]", address));
        assert!(!has("error in {KUBERNETES_PORT: x, WEB_PORT: y}", "WEB_PORT"));
    }
}
