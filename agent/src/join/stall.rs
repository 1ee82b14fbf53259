//! Warnings about an attempt to join that takes long. Its timeouts are generous for slow links, so it must not wait in silence.

use std::time::Duration;

use coracle_common::dns::resolve::Resolver;
use coracle_network::diagnosis::PATH_MTU_REMEDY;
use tokio::net::TcpStream;

/// A join exchanges a few kilobytes, which take much less than this even at 64 kbit/s.
const WARNING_INTERVAL: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs `attempt` to its end, and logs the likely cause periodically while `server` keeps it waiting.
pub async fn warn_during<T>(resolver: &Resolver, server: &str, attempt: impl Future<Output = T>) -> T {
    repeat_during(attempt, || Box::pin(warn(resolver, server))).await
}

async fn repeat_during<T, F: Future<Output = ()>>(
    attempt: impl Future<Output = T>,
    mut report: impl FnMut() -> F,
) -> T {
    let mut attempt = std::pin::pin!(attempt);
    loop {
        let delayed = async {
            tokio::time::sleep(WARNING_INTERVAL).await;
            let reporting = report();
            reporting.await;
        };
        tokio::select! {
            result = &mut attempt => return result,
            () = delayed => {}
        }
    }
}

async fn warn(resolver: &Resolver, server: &str) {
    let cause = likely_cause(resolver, server).await;
    tracing::warn!(server, cause, "still waiting for the server to respond");
}

/// A TCP handshake has only small packets, so it succeeds on a path that drops large ones.
async fn likely_cause(resolver: &Resolver, server: &str) -> String {
    if tokio::time::timeout(CONNECT_TIMEOUT, accepts_connections(resolver, server)).await.unwrap_or(false) {
        format!(
            "the TCP connection opens but then stalls; unless the server is busy, the path MTU is probably too low \
             for large packets: {PATH_MTU_REMEDY}"
        )
    } else {
        "no TCP connection opens: check the address, its DNS name and the firewalls on the way".to_owned()
    }
}

async fn accepts_connections(resolver: &Resolver, server: &str) -> bool {
    let addresses = resolver.resolve(server).await.unwrap_or_default();
    for address in addresses {
        if TcpStream::connect(address).await.is_ok() {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_slow_attempt_is_reported_and_not_interrupted() {
        for (seconds, expected) in [(14, 0), (16, 1), (50, 3)] {
            let mut reports = 0;
            let attempt = async {
                tokio::time::sleep(Duration::from_secs(seconds)).await;
                "admitted"
            };
            let report = || {
                reports += 1;
                std::future::ready(())
            };
            let result = repeat_during(attempt, report).await;
            assert_eq!(result, "admitted");
            assert_eq!(reports, expected, "{seconds} s");
        }
    }

    #[tokio::test]
    async fn the_mtu_is_named_only_if_the_port_is_open() {
        let resolver = Resolver::new("/nonexistent".into());
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let server = socket.local_addr().unwrap().to_string();
        let closed = Box::pin(likely_cause(&resolver, &server)).await;
        assert!(closed.starts_with("no TCP connection opens"), "{closed}");
        let _listener = socket.listen(1).unwrap();
        let open = Box::pin(likely_cause(&resolver, &server)).await;
        assert!(open.ends_with(PATH_MTU_REMEDY), "{open}");
    }
}
