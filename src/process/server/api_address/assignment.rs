//! The leader's choice of the server that holds an API address.

use std::time::Duration;

use coracle_apimachinery::ordering::Order;
use coracle_network::announce::floating::{LEASE, Report};
use tokio::time::{Instant, sleep, sleep_until};

/// Between renewals; the lease outlasts one that is lost.
const RENEW_INTERVAL: Duration = Duration::from_millis(LEASE.as_millis() as u64 / 3);
/// Between attempts while the previous holder may still respond for the address.
const HANDOVER_INTERVAL: Duration = Duration::from_millis(50);
/// Between rounds in which no server could take the address.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Keeps the address on the first of the `candidates` that can announce it, for as long as it can. Never returns.
///
/// `renew` returns none for a server that does not respond or is not ready.
pub(super) async fn run<F: Future<Output = Option<Report>>>(
    candidates: impl Fn() -> Vec<u64>,
    renew: impl Fn(u64) -> F,
) {
    let mut failed = None;
    loop {
        let mut round = candidates();
        // A holder that stopped responding would cost another timeout.
        round.order_by_key(|id| Some(*id) == failed);
        failed = None;
        for id in round {
            if keep(|| renew(id)).await {
                failed = Some(id);
                break;
            }
        }
        if failed.is_none() {
            sleep(RETRY_DELAY).await;
        }
    }
}

/// Renews the lease of one server until that fails. Returns whether it succeeded at least once.
async fn keep<F: Future<Output = Option<Report>>>(renew: impl Fn() -> F) -> bool {
    let (begin, mut has_renewed) = (Instant::now(), false);
    loop {
        let sent = Instant::now();
        // An address that another machine uses is no reason to change servers: all of them would find the same.
        let Some(report) = renew().await.filter(|report| report.obstacle.is_none()) else { return has_renewed };
        has_renewed = true;
        let is_handover = !report.held && begin.elapsed() < 2 * LEASE;
        sleep_until(sent + if is_handover { HANDOVER_INTERVAL } else { RENEW_INTERVAL }).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    /// The renewals of the first `milliseconds`, as `(time, server)`, among three servers that respond as `respond` says.
    async fn renewals(milliseconds: u64, respond: impl Fn(u128, u64) -> Option<Report>) -> Vec<(u128, u64)> {
        let (begin, calls) = (Instant::now(), RefCell::new(Vec::new()));
        let renew = |id| {
            let now = begin.elapsed().as_millis();
            calls.borrow_mut().push((now, id));
            std::future::ready(respond(now, id))
        };
        let _ = tokio::time::timeout(Duration::from_millis(milliseconds), run(|| vec![1, 2, 3], renew)).await;
        calls.into_inner()
    }

    fn held() -> Report {
        Report { held: true, ..Report::default() }
    }

    fn unable() -> Report {
        Report { obstacle: Some("no link".into()), ..Report::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_that_can_announce_involves_no_other_server() {
        assert_eq!(renewals(1000, |_, _| Some(held())).await, [(0, 1), (400, 1), (800, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_leader_without_a_link_assigns_a_follower_and_replaces_it_when_it_fails() {
        let respond = |now, id| match id {
            1 => Some(unable()),
            2 if now > 500 => None,
            _ => Some(held()),
        };
        assert_eq!(renewals(1300, respond).await, [(0, 1), (0, 2), (400, 2), (800, 2), (800, 1), (800, 3), (1200, 3)]);
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_in_use_is_retried_quickly_on_the_same_server() {
        let in_use = Report { used_by: Some("02:00:00:00:00:07".into()), ..Report::default() };
        let respond = |now, _| Some(if now < 100 { in_use.clone() } else { held() });
        assert_eq!(renewals(600, respond).await, [(0, 1), (50, 1), (100, 1), (500, 1)]);
    }

    #[tokio::test(start_paused = true)]
    async fn without_a_capable_server_the_rounds_are_slow() {
        let rounds = renewals(3000, |_, _| Some(unable())).await;
        assert_eq!(rounds, [(0, 1), (0, 2), (0, 3), (2000, 1), (2000, 2), (2000, 3)]);
    }
}
