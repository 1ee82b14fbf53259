//! What the failure of a probe shows about its cause. A probe often only notices that the program is broken.

use coracle_common::findings::Code;

use super::containers::events_of;
use super::list;
use super::pods::Subject;
use crate::faults::Fault;
use crate::model::pod::{Container, Probe};

/// How the node has described the failure of an HTTP or TCP probe.
#[derive(Clone, Copy)]
enum Failure {
    Status(u16),
    Refused,
    Timeout,
}

/// A probe of a container that fails.
pub(super) struct FailingProbe<'p> {
    pub container: &'p Container,
    pub spec: Option<&'p Probe>,
    /// As its events begin: `Liveness`, `Readiness` or `Startup`.
    pub title: &'p str,
    /// Whether the log of the failure is that of the container's previous run.
    pub is_previous: bool,
}

impl FailingProbe<'_> {
    /// The finding, whose remedy is `general` if the failure does not show whether the probe or the program is wrong.
    pub(super) fn fault<'a>(&self, subject: &Subject<'_, 'a>, code: Code, what: &str, general: &str) -> Fault<'a> {
        let of_program = |remedy: String| {
            subject.fault(code, what, remedy).command(subject.logs(&self.container.name, self.is_previous))
        };
        let of_probe = |remedy: &str| subject.to_edit(code, what, remedy);
        let if_slow = match self.title {
            "Liveness" => " (if it only starts slowly, add a startup probe)",
            "Startup" => " (if it only starts slowly, raise the probe's failureThreshold)",
            _ => "",
        };
        match self.failure(subject) {
            Some(Failure::Status(500..)) => {
                of_program(format!("the program itself reports a fault, so correct what its log names{if_slow}"))
            }
            Some(Failure::Status(401 | 403)) => of_probe("give the probe a path that needs no login"),
            Some(Failure::Status(404 | 405)) => {
                of_probe("set the probe's path to one that the program serves").conclusive()
            }
            Some(Failure::Refused) => match self.other_ports(subject) {
                Some(ports) => {
                    of_probe(&format!("set the probe's port to that of the program, which declares {ports}"))
                        .conclusive()
                }
                None => of_program(format!(
                    "the program does not listen there, so have it listen on 0.0.0.0 at that port, or correct what its log names{if_slow}"
                )),
            },
            Some(Failure::Timeout) => of_program(format!(
                "find in its log what the program waits for, and raise the probe's timeoutSeconds only if that is normal{if_slow}"
            )),
            Some(Failure::Status(_)) | None => of_probe(general),
        }
    }

    /// Whether its failure is one that a slow program causes too. A slow program still responds correctly, or with 503.
    pub(super) fn may_be_slow(&self, subject: &Subject<'_, '_>) -> bool {
        match self.failure(subject) {
            Some(Failure::Status(status)) => status == 503,
            Some(Failure::Refused) => self.other_ports(subject).is_none(),
            Some(Failure::Timeout) | None => true,
        }
    }

    /// The output of a command is the program's own text, which shows nothing.
    fn failure(&self, subject: &Subject<'_, '_>) -> Option<Failure> {
        self.spec?.tcp_socket.as_ref()?;
        let mut events = events_of(subject, &self.container.name);
        let message =
            &*events.find(|event| &*event.reason == "Unhealthy" && event.message.starts_with(self.title))?.message;
        if let Some((_, rest)) = message.split_once("HTTP probe failed with statuscode: ") {
            return rest.get(..3)?.parse().ok().map(Failure::Status);
        }
        if message.contains("connection refused") {
            return Some(Failure::Refused);
        }
        ["deadline exceeded", "i/o timeout"].iter().any(|text| message.contains(text)).then_some(Failure::Timeout)
    }

    /// The ports that the container declares, if the pod does not declare that of the probe.
    fn other_ports(&self, subject: &Subject<'_, '_>) -> Option<String> {
        let spec = &subject.pod.spec;
        let probed = spec.resolve(self.spec?.tcp_socket.as_ref()?.port.as_ref()?)?;
        let is_declared = spec.ports().any(|port| port.container_port == probed);
        let declared = &self.container.ports;
        (!is_declared && !declared.is_empty()).then(|| list(declared.iter().map(|port| port.container_port)))
    }
}
