use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::net::TcpListener;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

/// A stream whose peer sends `bytes` each second for a minute, and then hangs.
fn trickle(progress: &Progress, bytes: usize) -> Measured<DuplexStream> {
    let (near, mut far) = tokio::io::duplex(1 << 20);
    tokio::spawn(async move {
        sleep(SECOND / 2).await;
        for _ in 0..60 {
            let _ = far.write_all(&vec![0; bytes]).await;
            sleep(SECOND).await;
        }
        std::future::pending::<()>().await;
    });
    Measured::new(near, progress.clone())
}

#[tokio::test(start_paused = true)]
async fn a_transfer_extends_a_deadline_and_pings_do_not() {
    for (bytes, seconds) in [(8000, 65), (39, 5)] {
        let progress = Progress::default();
        let mut stream = trickle(&progress, bytes);
        let begin = Instant::now();
        assert!(progress.unless_stalled(5 * SECOND, stream.read_to_end(&mut Vec::new())).await.is_none());
        assert_eq!(begin.elapsed().as_secs(), seconds);
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_fails_once_its_peer_has_been_silent_for_the_interval_and_the_timeout() {
    let progress = Progress::default();
    progress.keep_alive(KeepAlive { interval: 5 * SECOND, timeout: 4 * SECOND });
    let begin = Instant::now();
    let error = trickle(&progress, 1).read_to_end(&mut Vec::new()).await.unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::TimedOut);
    assert_eq!(begin.elapsed().as_secs(), 59 + 9);
    assert!(progress.has_timed_out());
}

#[test]
fn acknowledgements_count_only_while_they_shorten_a_backlog() {
    let sample = |queued, acknowledged| Sample {
        received: 0,
        socket: SocketState { queued, acknowledged, round_trip: Duration::ZERO },
    };
    assert!(sample(9000, 1000).has_moved_since(&sample(10_000, 0)));
    assert!(!sample(0, 1000).has_moved_since(&sample(0, 0)), "the peer may be frozen");
    assert!(!sample(11_000, 0).has_moved_since(&sample(10_000, 0)), "the link may be down");
}

#[test]
fn only_a_slow_link_has_slack() {
    let seconds = [1, 100, 600, 60_000].map(|millis| slack(Duration::from_millis(millis)).as_secs());
    assert_eq!(seconds, [0, 0, 5, 30]);
}

#[tokio::test]
async fn the_kernel_accounts_for_the_written_bytes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let progress = Progress::default();
    let mut stream = progress.attach(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
    assert!(!progress.has_backlog());
    let written = stream.write(&vec![0; 32 << 20]).await.unwrap();
    assert!(progress.has_backlog());
    assert!(!progress.round_trip().is_zero());
    let (mut peer, _) = listener.accept().await.unwrap();
    peer.read_exact(&mut vec![0; written]).await.unwrap();
    peer.write_u8(0).await.unwrap();
    stream.read_u8().await.unwrap();
    // The SYN counts as one byte.
    assert_eq!(progress.sample().socket.acknowledged, written as u64 + 1);
}
