//! Whether an NTP or PTP client keeps the system clock synchronized, according to the kernel.

/// Microseconds. The kernel raises the maximum error to this value when the clock is set, and within nine hours of the last
/// update. `STA_UNSYNC` would not do: chrony leaves it set unless it is configured with `rtcsync`.
const UNKNOWN_ERROR: i32 = 16_000_000;

/// The time in seconds since 1970, if it is synchronized.
#[must_use]
#[allow(clippy::useless_conversion, reason = "the fields have 32 bits on armv7")]
pub fn synchronized_time() -> Option<i64> {
    // SAFETY: `timex` consists of integers.
    let mut state: libc::timex = unsafe { std::mem::zeroed() };
    // SAFETY: `state` outlives the call. Its `modes` are 0, so the call only reads the clock.
    let result = unsafe { libc::adjtimex(&raw mut state) };
    (result >= 0 && state.maxerror < UNKNOWN_ERROR.into()).then(|| state.time.tv_sec.into())
}
