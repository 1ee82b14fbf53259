//! The age of this server's backups. A scrape reads no file, because the directory may be a network share that hangs.

use coracle_apimachinery::metrics::Text;
use jiff::Timestamp;
use parking_lot::Mutex;

const AGE: &str = "coracle_backup_age_seconds";
const LAST_SUCCESS: &str = "coracle_backup_last_success_timestamp_seconds";
const FAILING: &str = "coracle_backup_failing";

/// The backups in one location.
#[derive(Clone, Copy)]
pub(crate) struct State {
    pub(crate) last_success: Option<Timestamp>,
    pub(crate) is_failing: bool,
}

pub(crate) static LOCAL: Mutex<State> = Mutex::new(State { last_success: None, is_failing: false });
/// `None` while uploads are disabled.
pub(crate) static S3: Mutex<Option<State>> = Mutex::new(None);

/// Writes all of them.
pub fn write(text: &mut Text) {
    let (local, s3, now) = (*LOCAL.lock(), *S3.lock(), Timestamp::now().as_second());
    let mut gauge = |name, help, value: &dyn Fn(State) -> Option<i64>| {
        text.metric(name, "gauge", help);
        for (location, state) in [("local", Some(local)), ("s3", s3)] {
            if let Some(value) = state.and_then(value) {
                text.sample(name, &[("location", location)], value);
            }
        }
    };
    let seconds = |state: State| state.last_success.map(Timestamp::as_second);
    // A date in the future must not pass for a recent backup.
    gauge(AGE, "Age of this server's last snapshot.", &|state| Some((now - seconds(state)?).abs()));
    gauge(LAST_SUCCESS, "Time of this server's last snapshot, or 0.", &|state| seconds(state).or(Some(0)));
    gauge(FAILING, "1 while snapshots fail.", &|state| Some(state.is_failing.into()));
}
