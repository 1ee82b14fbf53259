//! The Job of one restic command.

use std::num::NonZeroU64;

use serde_json::{Value, json};

use crate::record::LABEL;
use crate::repository::{Access, PASSWORD, PREVIOUS_PASSWORD, ROOTS, SECRET};
use crate::settings::Settings;

/// The label by which a pod names its Job.
pub(crate) const JOB_LABEL: &str = "coracle.io/restic-job";
/// Where the Secret is mounted.
pub(crate) const CREDENTIALS: &str = "/credentials";
/// An empty folder.
pub(crate) const TARGET: &str = "/target";
const REPOSITORY: &str = "/repository";
const USER: &str = "coracle.io/passwd";
/// An upload that reaches it is continued by the next one.
pub(crate) const DEADLINE: jiff::SignedDuration = jiff::SignedDuration::from_hours(48);
/// To read, and to recreate, all that a volume can hold. Attributes in `trusted.` need the last.
const READING: [&str; 2] = ["DAC_OVERRIDE", "SYS_ADMIN"];
const WRITING: [&str; 7] = ["CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "MKNOD", "SETFCAP", "SYS_ADMIN"];

/// What restic is to do.
#[derive(Clone, Debug, Default)]
pub(crate) struct Invocation {
    pub node: String,
    pub arguments: Vec<String>,
    pub mounts: Vec<Mount>,
    /// Paths at which it finds an empty folder.
    pub empty_folders: Vec<String>,
    /// The bytes that a backup reads, if they are known. restic then need not list all files once more to report its progress.
    pub length: Option<NonZeroU64>,
    /// It fails instead of waiting for a lock.
    pub gives_way: bool,
    /// Otherwise it takes no lock and changes nothing, so it also suits a drill.
    pub writes: bool,
    /// With the password from before the passphrase has changed.
    pub is_by_previous_password: bool,
}

/// A folder of the node.
#[derive(Clone, Debug)]
pub(crate) struct Mount {
    /// Of the pod's volume.
    pub name: String,
    pub host_path: String,
    pub path: String,
    pub is_writable: bool,
}

/// What is the same for the Jobs of an operation.
pub(crate) struct Template<'a> {
    pub access: &'a Access,
    pub settings: &'a Settings,
    /// The name and uid of its ConfigMap.
    pub operation: (&'a str, &'a str),
    /// restic writes it into its locks.
    pub user: &'a str,
    /// The node admits only critical pods, and its volumes need their backups most. Otherwise a Job must displace no pod.
    pub is_under_pressure: bool,
}

impl Invocation {
    pub fn new(node: &str, arguments: &[&str]) -> Self {
        Self {
            node: node.to_owned(),
            arguments: arguments.iter().map(|text| (*text).to_owned()).collect(),
            ..Self::default()
        }
    }

    /// A reading command on the same node and with the same password.
    pub fn sibling(&self, arguments: &[&str]) -> Self {
        Self { is_by_previous_password: self.is_by_previous_password, ..Self::new(&self.node, arguments) }
    }

    pub fn verb(&self) -> &str {
        self.arguments.first().map_or("", String::as_str)
    }

    pub fn writing(node: &str, arguments: &[&str]) -> Self {
        Self { writes: true, ..Self::new(node, arguments) }
    }
}

impl Template<'_> {
    pub fn job(&self, name: &str, command: &Invocation) -> Value {
        let mut volumes = vec![
            json!({"name": "tmp", "emptyDir": {}}),
            json!({"name": "target", "emptyDir": {}}),
            json!({"name": "credentials", "secret": {"secretName": SECRET}}),
            json!({"name": "user", "downwardAPI": {"items": [{"path": "passwd", "fieldRef": {"fieldPath": format!("metadata.annotations['{USER}']")}}]}}),
        ];
        let mut mounts = vec![
            json!({"name": "tmp", "mountPath": "/tmp"}),
            json!({"name": "target", "mountPath": TARGET}),
            json!({"name": "credentials", "mountPath": CREDENTIALS, "readOnly": true}),
            json!({"name": "user", "mountPath": "/etc/passwd", "subPath": "passwd", "readOnly": true}),
        ];
        mounts.extend(command.empty_folders.iter().map(|path| json!({"name": "target", "mountPath": path})));
        let folder = self.access.folder().map(|folder| Mount {
            name: "repository".to_owned(),
            host_path: folder.to_owned(),
            path: REPOSITORY.to_owned(),
            is_writable: command.writes,
        });
        for Mount { name, host_path, path, is_writable } in command.mounts.iter().chain(&folder) {
            volumes.push(json!({"name": name, "hostPath": {"path": host_path, "type": "Directory"}}));
            mounts.push(json!({"name": name, "mountPath": path, "readOnly": !is_writable}));
        }
        let capabilities = match command.mounts.first() {
            Some(mount) if mount.is_writable => &WRITING[..],
            Some(_) => &READING,
            None => &READING[..1],
        };
        let container = json!({
            "name": "restic", "image": self.settings.image(), "imagePullPolicy": "IfNotPresent",
            "command": ["restic"], "args": self.arguments(command), "env": self.environment(), "volumeMounts": mounts,
            // `repair packs` saves a copy of each pack there.
            "workingDir": "/tmp",
            // It must start on a node that is full.
            "resources": {"requests": {"memory": "0"}, "limits": {"memory": self.settings.memory.to_string()}},
            "securityContext": {
                "runAsUser": 0, "runAsGroup": 0, "readOnlyRootFilesystem": true,
                "capabilities": {"drop": ["ALL"], "add": capabilities}, "seccompProfile": {"type": "RuntimeDefault"},
            },
        });
        // In the host's network it reaches the endpoint as the server does, also on loopback.
        let pod = json!({
            "nodeName": command.node, "hostNetwork": true, "dnsPolicy": "Default", "restartPolicy": "Never",
            "automountServiceAccountToken": false, "enableServiceLinks": false, "tolerations": [{"operator": "Exists"}],
            "activeDeadlineSeconds": DEADLINE.as_secs(), "terminationGracePeriodSeconds": 10,
            "priorityClassName": self.is_under_pressure.then_some("system-cluster-critical"),
            "containers": [container], "volumes": volumes,
        });
        let (operation, uid) = self.operation;
        let labels = json!({LABEL: operation, JOB_LABEL: name});
        let owner = json!({"apiVersion": "v1", "kind": "ConfigMap", "name": operation, "uid": uid});
        let annotations = json!({USER: format!("{}:x:0:0::/tmp:/sbin/nologin\n", self.user)});
        json!({
            "apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": name, "labels": labels, "ownerReferences": [owner]},
            "spec": {"backoffLimit": 0, "template": {"metadata": {"labels": labels, "annotations": annotations}, "spec": pod}},
        })
    }

    fn arguments(&self, command: &Invocation) -> Vec<String> {
        let repository = &self.access.repository;
        let location = if self.access.folder().is_some() { REPOSITORY } else { &repository.location };
        let password = if command.is_by_previous_password { PREVIOUS_PASSWORD } else { PASSWORD };
        let mut all = command.arguments.clone();
        all.extend([
            format!("--repo={location}"),
            format!("--password-file={CREDENTIALS}/{password}"),
            "--json".to_owned(),
        ]);
        // A cache that ends with the Job only saves requests for single trees, which a folder serves as fast.
        all.push(if self.access.folder().is_some() { "--no-cache" } else { "--cache-dir=/tmp/cache" }.to_owned());
        all.extend(command.length.map(|_| "--no-scan".to_owned()));
        all.extend((!command.writes).then(|| "--no-lock".to_owned()));
        all.extend((!repository.roots.is_empty()).then(|| format!("--cacert={CREDENTIALS}/{ROOTS}")));
        all.extend(repository.options.iter().map(|option| format!("--option={option}")));
        // The kubelet expands `$(NAME)`.
        all.iter().map(|argument| argument.replace('$', "$$")).collect()
    }

    fn environment(&self) -> Vec<Value> {
        let soft_limit = (self.settings.memory / 4 * 3).to_string();
        let plain =
            [("GOMEMLIMIT", soft_limit.as_str()), ("RESTIC_PROGRESS_FPS", "0.5"), ("TZ", "UTC"), ("USER", self.user)];
        let secret =
            |name: &String| json!({"name": name, "valueFrom": {"secretKeyRef": {"name": SECRET, "key": name}}});
        let plain = plain.into_iter().map(|(name, value)| json!({"name": name, "value": value}));
        plain.chain(self.access.repository.environment.keys().map(secret)).collect()
    }
}

#[cfg(test)]
mod tests {
    use coracle_volume_types::Repository;

    use super::*;

    #[test]
    fn a_job_holds_no_credential_and_a_reading_one_cannot_change_the_repository() {
        let environment = [("AWS_SECRET_ACCESS_KEY".to_owned(), "hidden".to_owned())].into();
        let repository =
            Repository { location: "/mnt/nas".into(), password: "hidden".into(), environment, ..Repository::default() };
        let (access, settings) =
            (Access { repository, previous_password: None }, Settings { memory: 400, ..Settings::default() });
        let template = Template {
            access: &access,
            settings: &settings,
            operation: ("list-a", "u"),
            user: "coracle-1",
            is_under_pressure: false,
        };
        let job = template.job("j", &Invocation::new("n1", &["snapshots", "$(AWS_SECRET_ACCESS_KEY)"]));
        assert!(!job.to_string().contains("hidden"));
        let container = &job["spec"]["template"]["spec"]["containers"][0];
        assert_eq!(container["args"][1], "$$(AWS_SECRET_ACCESS_KEY)");
        assert!(container["args"].as_array().unwrap().contains(&json!("--no-lock")));
        assert_eq!(
            container["volumeMounts"][4],
            json!({"name": "repository", "mountPath": REPOSITORY, "readOnly": true})
        );
        assert_eq!(container["resources"]["limits"]["memory"], "400");
    }
}
