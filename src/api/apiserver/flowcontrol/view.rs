//! What operators see: upstream's `/debug/api_priority_and_fairness/` pages, and the metrics under upstream's names.

use super::FlowControl;
use super::config::{Config, Schema, Share};
use super::queues::RequestView;
use coracle_apimachinery::body::Body;
use coracle_http::server::respond;
use http::{Response, StatusCode};
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Below this path are the pages.
pub const PATH: &str = "/debug/api_priority_and_fairness/";
const PLAIN: &str = "text/plain; charset=utf-8";

/// Rows with columns of equal width, as Go's `tabwriter` aligns them.
fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.first().map_or(0, Vec::len);
    let width = |column: usize| rows.iter().map(|row| row[column].len() + 2).max().unwrap_or(0).max(8);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let mut out = String::new();
    for row in rows {
        for (cell, width) in row.iter().zip(&widths).take(columns.saturating_sub(1)) {
            let _ = write!(out, "{:<width$}", format!("{cell},"));
        }
        out.push_str(row.last().map_or("", String::as_str));
        out.push('\n');
    }
    out
}

fn head(names: &[&str]) -> Vec<Vec<String>> {
    vec![names.iter().map(ToString::to_string).collect()]
}

fn levels(config: &Config) -> String {
    let mut rows = head(&[
        "PriorityLevelName",
        "ActiveQueues",
        "IsIdle",
        "IsQuiescing",
        "WaitingRequests",
        "ExecutingRequests",
        "DispatchedRequests",
        "RejectedRequests",
        "TimedoutRequests",
        "CancelledRequests",
    ]);
    for share in config.levels() {
        let queues = share.level.queues.lock();
        let ((waiting, running, _, _), counts) = (queues.load(), queues.counts());
        let active = queues.queues().filter(|queue| queue.waiting > 0).count();
        rows.push(vec![
            share.level.name.clone(),
            active.to_string(),
            queues.is_idle().to_string(),
            // A level that nobody wants any more is not in force, and not listed.
            false.to_string(),
            waiting.to_string(),
            running.to_string(),
            counts.dispatched.to_string(),
            (counts.queue_full + counts.concurrency_limit).to_string(),
            counts.timed_out.to_string(),
            counts.cancelled.to_string(),
        ]);
    }
    table(&rows)
}

fn queues(config: &Config) -> String {
    let mut rows = head(&[
        "PriorityLevelName",
        "Index",
        "PendingRequests",
        "ExecutingRequests",
        "SeatsInUse",
        "NextDispatchR",
        "InitialSeatsSum",
        "MaxSeatsSum",
        "TotalWorkSum",
    ]);
    for share in config.levels() {
        for queue in share.level.queues.lock().queues() {
            rows.push(vec![
                share.level.name.clone(),
                queue.number.to_string(),
                queue.waiting.to_string(),
                queue.running.to_string(),
                queue.seats.to_string(),
                format!("{:.8}ss", queue.next),
                queue.initial_seats.to_string(),
                queue.max_seats.to_string(),
                format!("{:.8}ss", queue.waiting_work),
            ]);
        }
    }
    table(&rows)
}

fn requests(config: &Config) -> String {
    let mut rows = head(&[
        "PriorityLevelName",
        "FlowSchemaName",
        "QueueIndex",
        "RequestIndexInQueue",
        "FlowDistingsher",
        "ArriveTime",
        "InitialSeats",
        "FinalSeats",
        "AdditionalLatency",
        "StartTime",
    ]);
    let (now, clock) = (Instant::now(), jiff::Timestamp::now());
    let time = |at: Instant| clock.checked_sub(now.saturating_duration_since(at)).map(|t| t.to_string());
    for share in config.levels() {
        for request in share.level.queues.lock().requests() {
            let RequestView { note, queue, position, work, arrived, started } = request;
            rows.push(vec![
                share.level.name.clone(),
                note.schema.name.clone(),
                queue.map_or("-1".to_owned(), |queue| queue.to_string()),
                position.map_or("-1".to_owned(), |position| position.to_string()),
                note.flow().to_owned(),
                time(arrived).unwrap_or_default(),
                work.seats.to_string(),
                work.extra_seats.to_string(),
                format!("{:?}", work.extra_time),
                // Go's zero time for one that has not begun.
                started.map_or(Ok("0001-01-01T00:00:00Z".to_owned()), time).unwrap_or_default(),
            ]);
        }
    }
    table(&rows)
}

/// Writes one family of the metrics.
fn family(out: &mut String, name: &str, kind: &str, help: &str, samples: impl IntoIterator<Item = (String, u64)>) {
    let _ = writeln!(out, "# HELP apiserver_flowcontrol_{name} {help}\n# TYPE apiserver_flowcontrol_{name} {kind}");
    for (labels, value) in samples {
        let _ = writeln!(out, "apiserver_flowcontrol_{name}{{{labels}}} {value}");
    }
}

fn labels(schema: &Schema) -> String {
    format!("flow_schema=\"{}\",priority_level=\"{}\"", schema.name, schema.level.name)
}

/// The metrics in the text format of Prometheus.
fn metrics(config: &Config) -> String {
    let mut out = String::new();
    let mut gauge = |name: &str, help: &str, of: &dyn Fn(&Share) -> u32| {
        let sample = |share: &Share| (format!("priority_level=\"{}\"", share.level.name), u64::from(of(share)));
        family(&mut out, name, "gauge", help, config.levels().iter().map(sample));
    };
    gauge("nominal_limit_seats", "Nominal number of execution seats of a priority level", &|s| s.bounds.nominal);
    gauge("lower_limit_seats", "Lower bound of the execution seats of a priority level", &|s| s.bounds.min);
    gauge("upper_limit_seats", "Upper bound of the execution seats of a priority level", &|s| s.bounds.max);
    gauge("current_limit_seats", "Current number of execution seats of a priority level", &|s| {
        s.level.queues.lock().load().3
    });
    // Waiting requests, running requests, their seats.
    let mut now: BTreeMap<String, [u64; 3]> = config.schemas().iter().map(|schema| (labels(schema), [0; 3])).collect();
    for share in config.levels() {
        for request in share.level.queues.lock().requests() {
            let counts = now.entry(labels(&request.note.schema)).or_default();
            match request.started {
                None => counts[0] += 1,
                Some(_) => {
                    counts[1] += 1;
                    counts[2] += u64::from(request.work.width());
                }
            }
        }
    }
    for (at, name, help) in [
        (0, "current_inqueue_requests", "Requests waiting in the queues"),
        (1, "current_executing_requests", "Requests currently executing"),
        (2, "current_executing_seats", "Seats occupied by executing requests"),
    ] {
        family(&mut out, name, "gauge", help, now.iter().map(|(labels, counts)| (labels.clone(), counts[at])));
    }
    let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
    let dispatched = config.schemas().iter().map(|schema| (labels(schema), read(&schema.counts.dispatched)));
    family(&mut out, "dispatched_requests_total", "counter", "Requests that were executed", dispatched);
    let rejected = config.schemas().iter().flat_map(|schema| {
        let counts = &schema.counts;
        [
            ("queue-full", &counts.queue_full),
            ("concurrency-limit", &counts.concurrency_limit),
            ("time-out", &counts.time_out),
        ]
        .map(|(reason, count)| (format!("{},reason=\"{reason}\"", labels(schema)), read(count)))
    });
    family(&mut out, "rejected_requests_total", "counter", "Requests that were rejected", rejected);
    out
}

impl FlowControl {
    /// Answers a page below [`PATH`].
    pub fn page(&self, path: &str) -> Response<Body> {
        let config = self.config();
        let text = match path.strip_prefix(PATH).unwrap_or_default() {
            "dump_priority_levels" => levels(&config),
            "dump_queues" => queues(&config),
            "dump_requests" => requests(&config),
            _ => return respond(StatusCode::NOT_FOUND, PLAIN, "404 page not found\n".to_owned().into()),
        };
        respond(StatusCode::OK, PLAIN, text.into())
    }

    /// Its metrics in the text format of Prometheus.
    pub fn metrics(&self) -> String {
        metrics(&self.config())
    }
}
