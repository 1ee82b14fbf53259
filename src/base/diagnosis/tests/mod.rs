//! The rules on objects as controllers leave them, at any age. `tests/diagnosis` has the same on a real cluster.

mod attempts;
mod backends;
mod causes;
mod costs;
mod grouping;
mod images;
mod logs;
mod machine;
mod overview;
mod responses;
mod series;
mod situations;
mod traces;
mod verdicts;

use coracle_apimachinery::time::from_epoch;
use coracle_common::findings::Finding;
use serde_json::{Value, json};

use crate::{Kind, Outcome, Report, Snapshot};

const NOW: i64 = 1_800_000_000;

fn ago(seconds: i64) -> String {
    from_epoch(NOW - seconds, None)
}

fn condition(kind: &str, status: &str, reason: &str, message: &str) -> Value {
    json!({"type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": ago(900)})
}

fn controller(kind: Kind, name: &str) -> Value {
    json!([{"apiVersion": kind.info().api_version, "kind": kind.info().kind, "name": name, "controller": true}])
}

fn merge(into: &mut Value, patch: Value) {
    match (into, patch) {
        (Value::Object(into), Value::Object(patch)) => {
            patch.into_iter().for_each(|(key, value)| merge(into.entry(key).or_insert(Value::Null), value));
        }
        (into, patch) => *into = patch,
    }
}

/// Objects in the namespace `shop`, created an hour ago.
#[derive(Clone, Default)]
struct World {
    objects: Vec<(Kind, Value)>,
    /// The pods' open ports; without any, probes have no result.
    listening: Vec<u16>,
    forbidden: Vec<Kind>,
    route_findings: Option<Vec<Finding>>,
}

impl World {
    /// The nodes n1 and n2, and the application `web` on n1.
    fn shop() -> World {
        let mut world = World { listening: vec![8080], route_findings: Some(Vec::new()), ..World::default() };
        for name in ["n1", "n2"] {
            world.set(Kind::Node, name, json!({"status": {"conditions": [condition("Ready", "True", "", "")]}}));
        }
        world.set(Kind::IngressClass, "coracle", json!({})).application("web", 1);
        world
    }

    /// Creates an object, or merges into it.
    fn set(&mut self, kind: Kind, name: &str, patch: Value) -> &mut World {
        let at = self.objects.iter().position(|(other, it)| *other == kind && it["metadata"]["name"] == name);
        let at = at.unwrap_or_else(|| {
            let namespace = kind.named("shop", name).namespace;
            let metadata = json!({"name": name, "namespace": namespace, "uid": name, "creationTimestamp": ago(3600)});
            self.objects.push((kind, json!({"metadata": metadata})));
            self.objects.len() - 1
        });
        merge(&mut self.objects[at].1, patch);
        self
    }

    fn remove(&mut self, kind: Kind) -> &mut World {
        self.objects.retain(|(other, _)| *other != kind);
        self
    }

    /// An Ingress, a Service, a Deployment and the ready pods `NAME-0` and so on.
    fn application(&mut self, name: &str, replicas: usize) -> &mut World {
        let (labels, revision) = (json!({"app": name}), format!("{name}-r"));
        let spec = json!({"nodeName": "n1", "restartPolicy": "Always", "containers": [{"name": "c", "image": "i:1", "ports": [{"containerPort": 8080}]}]});
        let counts = json!({"replicas": replicas, "readyReplicas": replicas, "updatedReplicas": replicas});
        let workload = json!({"spec": {"replicas": replicas, "template": {"metadata": {"labels": labels}, "spec": spec}}, "status": counts});
        self.set(Kind::Deployment, name, workload.clone()).set(Kind::ReplicaSet, &revision, workload);
        self.set(
            Kind::ReplicaSet,
            &revision,
            json!({"metadata": {"ownerReferences": controller(Kind::Deployment, name)}}),
        );
        for index in 0..replicas {
            let metadata = json!({"labels": labels, "ownerReferences": controller(Kind::ReplicaSet, &revision)});
            let status =
                json!({"phase": "Running", "podIP": "10.42.0.2", "conditions": [condition("Ready", "True", "", "")]});
            self.set(
                Kind::Pod,
                &format!("{name}-{index}"),
                json!({"metadata": metadata, "spec": spec, "status": status}),
            );
        }
        self.set(
            Kind::Service,
            name,
            json!({"spec": {"selector": labels, "ports": [{"port": 80, "targetPort": 8080}]}}),
        );
        let path =
            json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": name, "port": {"number": 80}}}});
        let rules = json!([{"host": format!("{name}.test"), "http": {"paths": [path]}}]);
        self.set(Kind::Ingress, name, json!({"spec": {"rules": rules}, "status": {"loadBalancer": {"ingress": [{}]}}}))
    }

    /// Gives the container of a pod this status, in which it is not ready.
    fn container(&mut self, pod: &str, phase: &str, mut status: Value) -> &mut World {
        status["name"] = "c".into();
        let conditions = [condition("Ready", "False", "", "")];
        self.set(
            Kind::Pod,
            pod,
            json!({"status": {"phase": phase, "conditions": conditions, "containerStatuses": [status]}}),
        )
    }

    fn crash(&mut self, pod: &str) -> &mut World {
        let end = json!({"exitCode": 1, "startedAt": ago(22), "finishedAt": ago(20)});
        let state = json!({"waiting": {"reason": "CrashLoopBackOff"}});
        self.container(pod, "Running", json!({"restartCount": 4, "state": state, "lastState": {"terminated": end}}))
    }

    fn warn(&mut self, about: &str, reason: &str, message: &str) -> &mut World {
        let involved = json!({"uid": about, "fieldPath": "spec.containers{c}"});
        let event = json!({"involvedObject": involved, "type": "Warning", "reason": reason, "message": message, "lastTimestamp": ago(21), "eventTime": null});
        self.set(Kind::Event, &format!("{about}.{reason}"), event)
    }

    fn snapshot(&self, namespace: Option<&str>) -> Snapshot {
        let mut snapshot = Snapshot::new(NOW, namespace);
        for &kind in Kind::ALL {
            for (_, object) in self.objects.iter().filter(|(its, _)| *its == kind && !self.forbidden.contains(its)) {
                snapshot.add(kind, object.to_string().as_bytes());
            }
            match self.forbidden.contains(&kind) {
                true => snapshot.mark_unreadable(kind, "forbidden"),
                false => snapshot.mark_listed(kind, None),
            }
        }
        if let Some(findings) = &self.route_findings {
            let map = json!({"data": {"problems": serde_json::to_string(findings).unwrap()}});
            snapshot.add_route_findings(Some(map.to_string().as_bytes()));
        }
        for probe in snapshot.probes().into_iter().filter(|_| !self.listening.is_empty()) {
            let outcome = if self.listening.contains(&probe.port) { Outcome::Open } else { Outcome::Refused };
            snapshot.observe(probe, outcome);
        }
        snapshot
    }

    fn report(&self) -> Report {
        self.snapshot(None).diagnose()
    }

    fn found(&self) -> Vec<String> {
        summary(&self.report())
    }
}

/// `CODE KIND/NAME`, with `advice` in front where it is that.
fn summary(report: &Report) -> Vec<String> {
    let line = |finding: &Finding| {
        let object = finding.object.as_ref().map(|it| format!(" {}/{}", it.kind, it.name)).unwrap_or_default();
        format!("{}{}{object}", if finding.is_problem() { "" } else { "advice " }, finding.code)
    };
    report.findings.iter().map(line).collect()
}
