//! A cluster of both families whose nodes receive policies, pods and namespaces from the test.

use std::io::ErrorKind;
use std::net::SocketAddr;

use super::cluster::{Cluster, Families, at};
use super::*;
use crate::policy::testing::{self, yaml};
use crate::policy::{Input, Source};

/// A pod with servers on 8080 and 8081.
pub struct Pod {
    pub space: Space,
    pub ips: Vec<IpAddr>,
}

impl Pod {
    #[track_caller]
    pub fn reaches(&self, ips: &[IpAddr], port: u16) {
        for ip in ips {
            assert_eq!(self.space.ask(&at(ip, port)).err(), None, "{ip} {port}");
        }
    }

    #[track_caller]
    pub fn is_denied(&self, ips: &[IpAddr], port: u16) {
        for ip in ips {
            assert_eq!(self.space.probe(&at(ip, port)), Err(ErrorKind::TimedOut), "{ip} {port}");
        }
    }
}

impl Host {
    pub fn send(&self, source: Source, event: Event) {
        self.network.enforcer().worker.send(Input::Event(source, event));
    }

    /// Waits until everything that was sent is in the kernel. After a restart the old thread may still own the table.
    pub fn await_policies(&self) {
        until("policies are in the kernel", || {
            let (reply, mut outcome) = tokio::sync::mpsc::channel(1);
            self.network.enforcer().worker.send(Input::Barrier(reply));
            outcome.blocking_recv().unwrap().inspect_err(|error| eprintln!("{error}")).is_ok()
        });
    }

    /// Attaches `namespace/name` with the label `app: name`. The API does not report it.
    pub fn attach_labelled(&self, key: &str, space: &Space) -> Vec<IpAddr> {
        let RawObject { uid, namespace, name, .. } = testing::pod(key, yaml(""), "", &[]);
        let labels = [("app".to_owned(), name.clone())].into();
        self.request(PodNetworkRequest {
            uid,
            namespace,
            name,
            labels,
            annotations: Default::default(),
            can_route: false,
            netns: space.path.clone(),
            host_ports: Vec::new(),
        })
    }

    pub fn unreported_pod(&self, key: &str) -> Pod {
        let space = Space::new();
        let ips = self.attach_labelled(key, &space);
        for port in [8080, 8081] {
            ips.iter().for_each(|ip| space.serve(SocketAddr::new(*ip, port), "pod"));
        }
        Pod { space, ips }
    }

    /// The table as `nft` prints it with these options.
    pub fn policy_table(&self, options: &str) -> String {
        self.node.command(&format!("nft {options} list table inet {}", names::policy_table(&self.config.instance_id)))
    }

    /// Changes when the table is rebuilt, as it is after the kernel has refused a change.
    pub fn table_handle(&self) -> String {
        self.policy_table("-at").lines().next().unwrap().to_owned()
    }
}

impl Cluster {
    /// `None` when this machine cannot run it.
    pub fn for_policies(instance: &str, nodes: usize) -> Option<Self> {
        let cluster =
            cluster::can_vxlan().then(|| Self::new(instance, OverlayBackend::Vxlan, Families::Both, nodes))?;
        cluster.tell_all();
        cluster.list(Source::Namespaces, ["n", "kube-system"].map(|name| testing::namespace(name, yaml(""))).into());
        Some(cluster)
    }

    /// Delivers events and waits until they are enforced.
    pub fn deliver(&self, source: Source, events: &[Event]) {
        for host in &self.hosts {
            events.iter().for_each(|event| host.send(source, event.clone()));
            host.await_policies();
        }
    }

    /// These objects exist, and no others.
    pub fn list(&self, source: Source, objects: Vec<RawObject>) {
        let listed = objects.into_iter().map(Event::Applied).collect();
        self.deliver(source, &[vec![Event::Restarted], listed, vec![Event::Synced]].concat());
    }

    /// Creates or replaces the policy that selects the pods labelled `app` in `n`.
    pub fn policy(&self, app: &str, rules: &str) {
        let spec = yaml(&format!("podSelector: {{matchLabels: {{app: {app}}}}}, {rules}"));
        self.deliver(Source::Policies, &[Event::Applied(testing::policy(&format!("n/{app}"), spec))]);
    }

    /// A pod in `n` with the label `app: name`.
    pub fn pod(&self, node: usize, name: &str) -> Pod {
        let pod = self.hosts[node].unreported_pod(&format!("n/{name}"));
        self.report(node, name, name, &pod.ips);
        pod
    }

    /// The API reports a pod with this label.
    pub fn report(&self, node: usize, name: &str, app: &str, ips: &[IpAddr]) {
        let object =
            testing::pod(&format!("n/{name}"), yaml(&format!("app: {app}")), &self.hosts[node].config.node_name, ips);
        self.deliver(Source::Pods, &[Event::Applied(object)]);
    }
}
