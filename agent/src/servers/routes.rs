//! Whether each server was last reached at its own address or at another one.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

/// An own address that has worked is the only one tried for this long after it fails. Otherwise a silent external address
/// would delay the reconnection to a server that restarts.
const OUTAGE_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// This exceeds the current and former servers of a list. A forgotten route is found again.
const MAX_ROUTES: usize = 64;

#[derive(Clone, Copy, Debug)]
enum Route {
    Direct { failing_since: Option<Instant> },
    Through(SocketAddr),
}

/// The routes by the servers' own addresses.
#[derive(Debug, Default)]
pub(super) struct Routes(BTreeMap<String, Route>);

impl Routes {
    /// Whether a dial should also try the server's other addresses.
    pub fn needs_aliases(&self, server: &str) -> bool {
        match self.0.get(server) {
            Some(Route::Direct { failing_since }) => {
                failing_since.is_some_and(|at| at.elapsed() >= OUTAGE_GRACE_PERIOD)
            }
            Some(Route::Through(_)) | None => true,
        }
    }

    pub fn alias_in_use(&self, server: &str) -> Option<SocketAddr> {
        match self.0.get(server)? {
            Route::Through(alias) => Some(*alias),
            Route::Direct { .. } => None,
        }
    }

    pub fn record_success(&mut self, server: &str, alias: Option<SocketAddr>) {
        if self.0.len() >= MAX_ROUTES {
            self.0.pop_first();
        }
        self.0.insert(server.to_owned(), alias.map_or(Route::Direct { failing_since: None }, Route::Through));
    }

    pub fn forget_alias(&mut self, server: &str) {
        if self.alias_in_use(server).is_some() {
            self.0.remove(server);
        }
    }

    pub fn record_failure(&mut self, server: &str) {
        if let Some(Route::Direct { failing_since }) = self.0.get_mut(server) {
            failing_since.get_or_insert_with(Instant::now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_address_that_has_worked_is_given_up_only_after_a_long_outage() {
        let mut routes = Routes::default();
        assert!(routes.needs_aliases("a:1"));
        routes.record_success("a:1", None);
        tokio::time::advance(2 * OUTAGE_GRACE_PERIOD).await;
        routes.record_failure("a:1");
        assert!(!routes.needs_aliases("a:1"));
        tokio::time::advance(OUTAGE_GRACE_PERIOD).await;
        routes.record_failure("a:1");
        assert!(routes.needs_aliases("a:1"));
    }
}
