//! The parameters of `/logs/?query=`. Messages and status codes are upstream's.

use coracle_apimachinery::field::{self, FieldError};
use coracle_apimachinery::regexp;
use coracle_common::query::Query;
use http::StatusCode;
use jiff::Timestamp;

use crate::server::Refusal;

const MAX_SERVICES: usize = 4;
const MAX_SERVICE_BYTES: usize = 256;
const MAX_TAIL_LINES: i64 = 100_000;

/// Which logs are wanted.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LogQuery {
    pub services: Vec<String>,
    pub files: Vec<String>,
    pub filter: Filter,
}

/// Which entries of the journal are wanted.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Filter {
    since: Option<Timestamp>,
    until: Option<Timestamp>,
    tail_lines: Option<i64>,
    boot: Option<i64>,
    pattern: Option<String>,
}

fn refuse(status: StatusCode, errors: &[FieldError]) -> Result<(), Refusal> {
    field::aggregate(errors.iter().map(ToString::to_string)).map_or(Ok(()), |text| Err(Refusal(status, text)))
}

fn parameter<T: std::str::FromStr>(query: &Query, key: &str, why: &str, errors: &mut Vec<FieldError>) -> Option<T> {
    let text = query.get(key).filter(|text| !text.is_empty())?;
    text.parse().map_err(|_| errors.push(FieldError::invalid(key, text, why))).ok()
}

impl LogQuery {
    /// `None` if no parameter is set.
    pub fn parse(query: &Query) -> Result<Option<LogQuery>, Refusal> {
        let (mut parsed, mut errors) = (LogQuery::default(), Vec::new());
        for name in query.all("query").filter(|name| !name.trim().is_empty()) {
            let list = if name.contains(['/', '\\']) { &mut parsed.files } else { &mut parsed.services };
            list.push(name.to_owned());
        }
        if query.get("query").is_some() && parsed == LogQuery::default() {
            errors.push(FieldError::invalid("query", query.all("query").collect::<Vec<_>>(), "may not be empty"));
        }
        parsed.filter = Filter {
            since: parameter(query, "sinceTime", "invalid time format", &mut errors),
            until: parameter(query, "untilTime", "invalid time format", &mut errors),
            boot: parameter(query, "boot", "must be an integer", &mut errors),
            tail_lines: parameter(query, "tailLines", "must be an integer", &mut errors),
            pattern: query.get("pattern").filter(|pattern| !pattern.is_empty()).map(str::to_owned),
        };
        refuse(StatusCode::BAD_REQUEST, &errors)?;
        Ok(Some(parsed).filter(|parsed| *parsed != LogQuery::default()))
    }

    /// A valid query has services, or one file and no filter.
    pub fn validate(&self) -> Result<(), Refusal> {
        let mut errors = Vec::new();
        for name in self.services.iter().map(String::as_str) {
            if name.len() > MAX_SERVICE_BYTES {
                errors.push(FieldError::invalid(
                    "query",
                    name,
                    format!("length must be less than {MAX_SERVICE_BYTES}"),
                ));
            } else if !name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.:@".contains(letter)) {
                errors.push(FieldError::invalid("query", name, "input contains unsupported characters"));
            }
        }
        if self.services.len() > MAX_SERVICES {
            errors.push(FieldError::too_many("query", self.services.len(), MAX_SERVICES));
        }
        let of_files = |why: &str| Some(FieldError::invalid("query", self.files.clone(), why));
        errors.extend(match (self.files.len(), self.services.len()) {
            (0, 0) => Some(FieldError::required("query", "cannot be empty with options")),
            (0, _) => None,
            (_, 1..) => of_files("cannot specify a file and service"),
            (2.., _) => of_files("cannot specify more than one file"),
            _ if !self.filter.is_empty() => of_files("cannot specify file with options"),
            _ => None,
        });
        self.filter.validate(&mut errors);
        refuse(StatusCode::NOT_ACCEPTABLE, &errors)
    }
}

impl Filter {
    pub fn is_empty(&self) -> bool {
        *self == Filter::default()
    }

    fn validate(&self, errors: &mut Vec<FieldError>) {
        if let Some((_, until)) = self.since.zip(self.until).filter(|(since, until)| since > until) {
            errors.push(FieldError::invalid("untilTime", until.to_string(), "must be after `sinceTime`"));
        }
        if let Some(boot) = self.boot.filter(|boot| *boot > 0) {
            errors.push(FieldError::invalid("boot", boot, "must be less than 1"));
        }
        if let Some(lines) = self.tail_lines.filter(|lines| !(0..=MAX_TAIL_LINES).contains(lines)) {
            let why = format!("must be between 0 and {MAX_TAIL_LINES}, inclusive");
            errors.push(FieldError::invalid("tailLines", lines, why));
        }
        if let Some(pattern) = self.pattern.as_deref()
            && let Err(error) = regexp::compile(pattern)
        {
            errors.push(FieldError::invalid("pattern", pattern, error.to_string()));
        }
    }

    /// As options of `journalctl`. Each value is in the word of its option, so none can be taken for another option.
    pub fn arguments(&self) -> Vec<String> {
        let time = |option: &str, at: Timestamp| format!("--{option}={}", at.strftime("%Y-%m-%d %H:%M:%S UTC"));
        let all = [
            self.since.map(|at| time("since", at)),
            self.until.map(|at| time("until", at)),
            self.tail_lines.map(|lines| format!("--lines={lines}")),
            self.pattern.as_ref().map(|pattern| format!("--grep={pattern}")),
            self.boot.map(|boot| format!("--boot={boot}")),
        ];
        all.into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(text: &str) -> Result<LogQuery, (u16, String)> {
        let checked = LogQuery::parse(&Query::parse(text)).map(Option::unwrap);
        checked.and_then(|query| query.validate().map(|()| query)).map_err(|Refusal(code, text)| (code.as_u16(), text))
    }

    #[test]
    fn a_filter_becomes_options_of_journalctl() {
        let query = checked("query=coracle&sinceTime=2027-01-02T04:00:00%2B01:00&tailLines=3&pattern=-f&boot=-1");
        let arguments = query.unwrap().filter.arguments();
        assert_eq!(arguments, ["--since=2027-01-02 03:00:00 UTC", "--lines=3", "--grep=-f", "--boot=-1"]);
    }

    #[test]
    fn invalid_queries_are_refused() {
        for (text, status, why) in [
            ("query=a&sinceTime=today", 400, "sinceTime: Invalid value: \"today\": invalid time format"),
            ("query=a%20b", 406, "input contains unsupported characters"),
            ("query=a&query=b&query=c&query=d&query=e", 406, "Too many"),
            (&format!("query={}", "a".repeat(257)), 406, "length must be less than 256"),
            ("boot=0", 406, "cannot be empty with options"),
            ("query=a&query=/b", 406, "cannot specify a file and service"),
            ("query=/a&query=/b", 406, "cannot specify more than one file"),
            ("query=/a&boot=0", 406, "cannot specify file with options"),
            ("query=a&boot=1", 406, "must be less than 1"),
            ("query=a&tailLines=100001", 406, "must be between 0 and 100000"),
            ("query=a&pattern=(", 406, "error parsing regexp"),
        ] {
            let error = checked(text).unwrap_err();
            assert!(error.0 == status && error.1.contains(why), "{text}: {error:?}");
        }
    }
}
