//! Settings of the kubelet for machines that nobody attends: a short crash-loop back-off, and systemd's watchdog.

use std::os::unix::net::UnixDatagram;
use std::process::Stdio;
use std::time::Duration;

use crate::assert_eventually;
use crate::harness::{Background, Server};
use crate::storage::import_shell;

#[test]
fn a_crashing_container_waits_no_longer_than_the_kubelets_configuration_says() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "kind: KubeletConfiguration\ncrashLoopBackOff: {maxContainerRestartPeriod: 3s}\n")
        .unwrap();
    let server = Server::start(&[&format!("--kubelet-arg=config={}", file.path().display())]);
    import_shell(&server);
    server.kubectl(&["run", "crash", "--image=shell:1", "--command", "--", "sh", "-c", "exit 1"]);
    let fields =
        "jsonpath={.status.containerStatuses[0].restartCount} {.status.containerStatuses[0].state.waiting.message}";
    let message = assert_eventually!(120, "the container waits after its third restart", {
        let text = server.kubectl_try(&["get", "pod", "crash", "-o", fields])?;
        let (count, message) = text.split_once(' ').unwrap_or_default();
        if count.parse().is_ok_and(|count: u32| count >= 3) { Ok(message.to_owned()) } else { Err(text) }
    });
    assert!(message.starts_with("back-off 3s restarting"), "{message}");
}

#[test]
fn the_watchdog_is_fed_and_suspended_across_an_exec() {
    const FEED: &str = "WATCHDOG_USEC=2000000\nWATCHDOG=1";
    let mut server = Server::start(&["--disable-agent"]);
    let saved = server.coracle(&["snapshot", "save"]);
    server.stop();
    let path = server.dir.path().join("notify");
    let manager = UnixDatagram::bind(&path).unwrap();
    manager.set_read_timeout(Some(Duration::from_secs(120))).unwrap();
    let receive = || {
        let mut buffer = [0; 256];
        let length = manager.recv(&mut buffer).unwrap();
        String::from_utf8_lossy(&buffer[..length]).into_owned()
    };
    let command = |microseconds: &str| {
        let mut command = server.command();
        command.env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", microseconds).env_remove("WATCHDOG_PID");
        command
    };
    let _process = Background(command("2000000").stderr(Stdio::null()).spawn().unwrap());
    assert_eq!([receive(), receive()], [FEED; 2]);
    assert_eventually!(120, "the server is ready", server.kubectl_try(&["get", "--raw", "/readyz"]));

    // A running server executes itself again to restore a snapshot.
    std::thread::scope(|scope| {
        scope.spawn(|| server.coracle(&["snapshot", "restore", saved.split_whitespace().next().unwrap()]));
        assert_eventually!(120, "the watchdog is suspended", {
            let message = receive();
            if message == "WATCHDOG_USEC=0" { Ok(()) } else { Err(message) }
        });
        assert_eq!([receive(), receive()], [FEED; 2]);
    });

    let refusal = String::from_utf8(command("1000000").output().unwrap().stderr).unwrap();
    assert!(refusal.contains("WATCHDOG_USEC is \"1000000\""), "{refusal}");
}
