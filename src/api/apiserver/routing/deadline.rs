//! `?timeout=`: how long a request may take. Watches, logs and connections that stay open have no such limit.

use super::query::Query;
use coracle_apimachinery::duration::parse_unsigned;
use coracle_apimachinery::status::Status;
use std::future::Future;
use std::time::Duration;

/// Upstream's `--request-timeout`: what requests get that ask for nothing, and the most that any gets.
pub const LONGEST: Duration = Duration::from_secs(60);
/// The largest body needs almost seven minutes at 64 kbit/s.
const LONGEST_UPLOAD: Duration = Duration::from_secs(600);

/// The time a request has.
///
/// # Errors
/// 400 when the parameter is no duration.
pub fn of(query: &Query<'_>) -> Result<Duration, Status> {
    let Some(text) = query.get("timeout").filter(|text| !text.is_empty()) else { return Ok(LONGEST) };
    match parse(text) {
        None => {
            let why = format!("invalid timeout specified in the request URL - time: invalid duration {text:?}");
            Err(Status::bad_request(why))
        }
        Some(Duration::ZERO) => Ok(LONGEST),
        Some(wanted) => Ok(wanted.min(LONGEST)),
    }
}

/// Runs a request for at most so long; a write that is already on its way may still happen, as with any lost answer.
///
/// # Errors
/// 504 when the time is over.
pub async fn within<T>(limit: Duration, work: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    match tokio::time::timeout(limit, work).await {
        Ok(answer) => answer,
        Err(_) => Err(exceeded()),
    }
}

/// Receives a body, and returns it with the rest of `limit`. The upload counts only if the client has shortened the limit.
///
/// # Errors
/// 504 when the time is over.
pub async fn upload<T>(
    limit: Duration,
    receive: impl Future<Output = Result<T, Status>>,
) -> Result<(T, Duration), Status> {
    let begin = tokio::time::Instant::now();
    let is_shortened = limit < LONGEST;
    let body = within(if is_shortened { limit } else { LONGEST_UPLOAD }, receive).await?;
    let left = if is_shortened { limit.saturating_sub(begin.elapsed()) } else { limit };
    Ok((body, left))
}

/// What a request is answered whose time is over.
pub fn exceeded() -> Status {
    Status::timeout("request did not complete within the allotted timeout", 0)
}

/// A duration as Go writes it: `1m30s`, `500ms`, `1.5h`, `0`. The Greek letter mu stands for the micro sign.
pub fn parse(text: &str) -> Option<Duration> {
    let unsigned = text.strip_prefix('+').filter(|rest| *rest != "0").unwrap_or(text);
    parse_unsigned(&unsigned.replace('\u{3bc}', "\u{b5}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_read_as_go_writes_them() {
        let limit = |text: &str| of(&Query::parse(Some(text)));
        assert_eq!(limit("").unwrap(), LONGEST);
        assert_eq!(limit("timeout=1500ms").unwrap(), Duration::from_millis(1500));
        assert_eq!(limit("timeout=30s").unwrap(), Duration::from_secs(30));
        assert_eq!(limit("timeout=1h2m").unwrap(), LONGEST);
        for bad in ["timeout=30", "timeout=x", "timeout=-1s", "timeout=5y", "timeout=1..2s"] {
            assert_eq!(limit(bad).unwrap_err().code(), 400, "{bad}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_counts_only_towards_a_shortened_limit() {
        let body = |time: Duration| async move {
            tokio::time::sleep(time).await;
            Ok::<_, Status>(())
        };
        assert_eq!(upload(LONGEST, body(LONGEST * 7)).await.unwrap().1, LONGEST);
        assert_eq!(upload(LONGEST, body(LONGEST_UPLOAD * 2)).await.unwrap_err().code(), 504);
        assert_eq!(upload(LONGEST / 2, body(LONGEST / 4)).await.unwrap().1, LONGEST / 4);
        assert_eq!(upload(LONGEST / 2, body(LONGEST)).await.unwrap_err().code(), 504);
    }

    #[tokio::test(start_paused = true)]
    async fn what_takes_too_long_times_out() {
        let slow = within(Duration::from_secs(1), std::future::pending::<Result<(), Status>>()).await;
        assert_eq!(slow.unwrap_err().code(), 504);
        assert!(within(Duration::from_secs(1), async { Ok::<_, Status>(()) }).await.is_ok());
    }
}
