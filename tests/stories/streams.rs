//! Exec, attach and port-forward over both transports: kubectl prefers WebSocket, many operators speak only SPDY.

use std::io::{Seek, Write};
use std::process::Stdio;

use crate::assert_eventually;
use crate::harness::{Background, Server};
use crate::storage::import_shell;

const POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: p}
spec:
  terminationGracePeriodSeconds: 1
  containers: [{name: c, image: shell:1, command: [sleep, '1000000']}]
";

#[test]
fn commands_get_their_input_and_return_output_and_exit_code_over_websocket_and_spdy() {
    let server = Server::start(&[]);
    import_shell(&server);
    assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
    server.apply(POD);
    server.kubectl(&["wait", "--for=condition=Ready", "--timeout=120s", "pod/p"]);
    for websocket in ["true", "false"] {
        let kubectl = |args: &[&str], input: &[u8]| {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(input).unwrap();
            file.rewind().unwrap();
            let mut command = server.kubectl_command(args);
            let output = command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websocket).stdin(file).output().unwrap();
            (output.status.code(), output.stdout, String::from_utf8(output.stderr).unwrap())
        };
        let (code, out, errors) = kubectl(&["exec", "p", "--", "sh", "-c", "echo out; echo err >&2; exit 7"], b"");
        assert_eq!((code, &out[..]), (Some(7), &b"out\n"[..]), "WebSocket {websocket}: {errors}");
        assert!(errors.starts_with("err\n"), "{errors}");

        let large: Vec<u8> = (0..1_000_000_u32).flat_map(u32::to_le_bytes).collect();
        let (code, out, errors) = kubectl(&["exec", "-i", "p", "--", "cat"], &large);
        assert!(code == Some(0) && out == large, "WebSocket {websocket}: {} bytes, {errors}", out.len());

        let unread = ["exec", "-i", "p", "--", "sh", "-c", "head -c1; exit 3"];
        let (code, out, errors) = kubectl(&unread, &vec![b'y'; 20 << 20]);
        assert_eq!((code, &out[..]), (Some(3), &b"y"[..]), "WebSocket {websocket}: {errors}");

        let (code, _, errors) = kubectl(&["exec", "p", "--", "missing"], b"");
        assert!(code == Some(1) && errors.contains("error executing command in container"), "{errors}");

        let name = format!("attached-{websocket}");
        let run = ["run", &name, "-i", "-q", "--restart=Never", "--image=shell:1", "--command", "--", "cat"];
        let (code, out, errors) = kubectl(&run, b"typed\n");
        assert_eq!((code, &out[..]), (Some(0), &b"typed\n"[..]), "WebSocket {websocket}: {errors}");
    }
}

#[test]
fn a_port_is_forwarded_over_websocket_without_a_fallback_and_over_spdy() {
    let server = Server::start(&[]);
    assert_eventually!(60, "the service account", server.kubectl_try(&["get", "sa/default"]));
    server.kubectl(&["run", "web", "--image=coracle.local/hello"]);
    server.kubectl(&["wait", "--for=condition=Ready", "--timeout=120s", "pod/web"]);
    for (websocket, port) in [(true, 18080), (false, 18081)] {
        let log = tempfile::NamedTempFile::new().unwrap();
        let mut command = server.kubectl_command(&["port-forward", "-v=6", "web", &format!("{port}:8080")]);
        command.env("KUBECTL_PORT_FORWARD_WEBSOCKETS", websocket.to_string());
        let _forward = Background(command.stdout(Stdio::null()).stderr(log.reopen().unwrap()).spawn().unwrap());
        assert_eventually!(60, "the page", server.fetch(&format!("http://127.0.0.1:{port}/"), false));
        // Only SPDY begins with a POST.
        let log = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(log.contains("POST"), !websocket, "{log}");
    }
}
