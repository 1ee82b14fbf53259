//! An object that ends the server twice is set aside.

use std::path::PathBuf;
use std::process::Command;

use crate::assert_eventually;
use crate::harness::{Server, run};

/// Aborts the server once its kubelet executes work for the pod `stuck` and does not get on.
fn abort_while_stuck(server: &mut Server) {
    let run_dir = coracle_common::instance::Instance::of(&server.data_dir()).run_dir();
    let is_marked = || {
        let marks = std::fs::read(run_dir.join("in-progress")).unwrap_or_default();
        marks.chunks(512).any(|slot| slot[0] != 0 && slot[2..].starts_with(b"kubelet\0default/stuck\0"))
    };
    let mut seen = 0;
    assert_eventually!(60, "the kubelet hangs in the pod", {
        seen = if is_marked() { seen + 1 } else { 0 };
        (seen >= 10).then_some(()).ok_or("no lasting mark".to_owned())
    });
    server.abort();
    server.start_again();
}

/// A FIFO. Dropping it releases its reader, without which the server could not end.
struct Fifo(PathBuf);

impl Drop for Fifo {
    fn drop(&mut self) {
        let _writer = std::fs::File::options().read(true).write(true).open(&self.0);
        let _ = std::fs::remove_file(&self.0);
    }
}

fn pod(name: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{terminationGracePeriodSeconds: 1, \
         restartPolicy: Never, containers: [{{name: c, image: coracle.local/hello}}]}}}}"
    )
}

#[test]
fn a_pod_that_ends_the_server_twice_is_set_aside_and_can_be_deleted() {
    let mut server = Server::start(&[]);
    // Before 1.33, kubectl takes a file that begins with a brace for JSON.
    assert_eventually!(
        60,
        "pods are admitted",
        server.apply_try(&format!("---\n{}\n---\n{}", pod("stuck"), pod("other")))
    );
    server.kubectl(&["wait", "pod/stuck", "pod/other", "--for=condition=Ready", "--timeout=60s"]);
    // The kubelet reads the termination message of a container that has ended, and opening a FIFO never returns.
    let uid = server.kubectl(&["get", "pod", "stuck", "-o", "jsonpath={.metadata.uid}"]);
    let message = server.data_dir().join("agent/pods").join(&uid).join("c.0.message");
    let fifo = message.with_extension("fifo");
    run(Command::new("mkfifo").arg(&fifo));
    std::fs::rename(fifo, &message).unwrap();
    let fifo = Fifo(message);
    crate::harness::kill9(crate::harness::container_of(&uid).unwrap());

    abort_while_stuck(&mut server);
    assert!(!server.log().contains("aside"), "{}", server.log());
    abort_while_stuck(&mut server);
    let finding = "kubelet has set default/stuck aside";
    assert_eventually!(60, "the event and the finding", {
        let events =
            server.kubectl_try(&["get", "events", "--field-selector=reason=SetAside", "-o", "jsonpath={..message}"])?;
        let status = server.coracle(&["status"]);
        (events.starts_with(finding) && status.contains(finding)).then_some(()).ok_or(events + &status)
    });
    assert_eq!(server.log().matches(" aside: ").count(), 1, "{}", server.log());

    drop(fifo);
    server.kubectl(&["delete", "pod", "stuck", "--timeout=60s"]);
    assert_eventually!(60, "the finding is gone", {
        let status = server.coracle(&["status"]);
        if status.contains(finding) { Err(status) } else { Ok(()) }
    });
    server.kubectl(&["wait", "pod/other", "--for=condition=Ready", "--timeout=60s"]);
}
