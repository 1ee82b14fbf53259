//! What controllers of workloads share.
//!
//! | module | what it holds |
//! | --- | --- |
//! | [`owner`] | adopting and releasing what a selector matches |
//! | [`template`] | pods from templates, comparison of templates |
//! | [`pace`] | how many pods one pass may create |
//! | [`hash`] | hashes of templates |
//! | [`history`] | ControllerRevisions |

pub mod hash;
pub mod history;
pub mod owner;
pub mod pace;
pub mod template;

use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::client::Object;
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// When the next ready pod becomes available, if that is still to come.
pub fn next_available(pods: &[Arc<Object>], min_ready_seconds: i32, now: Timestamp) -> Option<Duration> {
    let seconds = pods
        .iter()
        .filter(|pod| pod.pod.ready && !pod.is_available(min_ready_seconds, now))
        .map(|pod| pod.pod.ready_since + i64::from(min_ready_seconds) - now.as_second())
        .min()?;
    Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0).max(1)))
}

/// A number, or a percentage of `total`.
pub fn scaled(value: Option<&IntOrString>, total: i32, round_up: bool) -> i32 {
    match value {
        None => 0,
        Some(IntOrString::Int(value)) => *value,
        Some(IntOrString::String(text)) => {
            let percent = i64::from(text.trim_end_matches('%').parse::<i32>().unwrap_or(0));
            let product = percent * i64::from(total);
            i32::try_from(if round_up { (product + 99) / 100 } else { product / 100 }).unwrap_or(i32::MAX)
        }
    }
}
