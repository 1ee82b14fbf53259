//! Passwords in every kind of place that an error quotes. The user sees them; neither a report nor an alert has them.

use std::io::Read;

use super::alerts::{Hook, start};
use super::hosts::{Cluster, Role};
use super::tasks::{shows, status};
use crate::assert_eventually;

/// Every password begins with it. Without a capital it does not look generated, so only a mark or a wording hides it.
const MARK: &str = "planted0";
const SECRET: &str = "apiVersion: v1\nkind: Secret\nmetadata: {name: db}\n";
const JOB: &str = "apiVersion: batch/v1\nkind: Job\nmetadata: {name: once}\nspec: {suspend: true, template: {spec: \
    {restartPolicy: Never, containers: [{name: c, image: coracle.local/hello, args: [ARGUMENT]}]}}}";
const POD: &str = "apiVersion: v1\nkind: Pod\nmetadata: {name: NAME}\n\
    spec: {volumes: [{name: v, emptyDir: {}}], containers: [{name: c, image: coracle.local/hello, FIELDS}]}\n";
/// The name of a pod, which its password ends with, and fields of its container.
const PODS: [(&str, &str); 5] = [
    ("command", "command: ['db -p planted0command']"),
    ("probe", "readinessProbe: {periodSeconds: 1, exec: {command: ['db planted0probe']}}"),
    ("query", "readinessProbe: {periodSeconds: 1, httpGet: {port: 81, path: '/?k=planted0query'}}"),
    ("hook", "lifecycle: {postStart: {exec: {command: [cat, planted0hook]}}}"),
    (
        "variable",
        "env: [{name: V, value: /planted0variable}], volumeMounts: [{name: v, mountPath: /v, subPathExpr: $(V)}]",
    ),
];
const OBJECTS: &str = r#"
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: quoting}
spec:
  matchConstraints:
    objectSelector: {matchLabels: {app: refused}}
    resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods]}]
  validations: [{expression: 'false', messageExpression: '"bad: " + object.spec.containers[0].args[0]'}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: quoting}
spec: {policyName: quoting, validationActions: [Deny]}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data: {zone.override: 'tsig planted0dns'}
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: chart}
spec: {chart: shop, repo: 'me:planted0chart@charts.test'}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: route, annotations: {nginx.ingress.kubernetes.io/whitelist-source-range: 'a"planted0annotation'}}
spec: {rules: [{http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: kubernetes, port: {number: 443}}}}]}}]}
"#;
const REFUSED: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: refused}
spec:
  selector: {matchLabels: {app: refused}}
  template:
    metadata: {labels: {app: refused}}
    spec: {containers: [{name: c, image: coracle.local/hello, args: [planted0policy]}]}
";
/// The ends of the passwords that the local user is shown, beside those of [`PODS`].
const SHOWN: [&str; 16] = [
    "dns",
    "name",
    "space",
    "alias",
    "label",
    "key",
    "field",
    "kind",
    "time",
    "job",
    "static",
    "setting",
    "unknown",
    "chart",
    "annotation",
    "policy",
];

fn pod(name: &str, fields: &str) -> String {
    POD.replace("NAME", name).replace("FIELDS", fields)
}

/// The names and texts of files that cannot be applied.
fn manifests() -> [(&'static str, String); 12] {
    [
        ("alias", format!("{SECRET}stringData:\n  password: *planted0alias")),
        ("tag", format!("{SECRET}stringData:\n  password: !!int planted0tag")),
        ("type", format!("{SECRET}stringData: planted0type")),
        ("base64", format!("{SECRET}data: {{password: planted0base64!}}")),
        ("label", SECRET.replace("db}", "db, labels: {a: 'planted0label!'}}")),
        ("key", format!("{SECRET}stringData: {{'password:planted0key': ''}}")),
        ("kind", SECRET.replace("Secret", "Secret\n  password:planted0kind")),
        ("name", SECRET.replace("{name: db}", "\n  name: db\n    password:planted0name")),
        ("space", SECRET.replace("{name: db}", "\n  name: db\n  namespace: default\n    db:planted0space")),
        ("time", SECRET.replace("db}", "db, deletionTimestamp: planted0time}")),
        ("job", JOB.replace("ARGUMENT", "planted0job")),
        ("update", pod("fixed", "args: [hello, planted0update]")),
    ]
}

fn report(cluster: &Cluster, server: usize) -> String {
    let (dir, mut text) = (tempfile::tempdir().unwrap(), String::new());
    let path = dir.path().join("report.tar.gz");
    cluster.hosts[server].coracle(&["report", "--timeout=5m", path.to_str().unwrap()]).unwrap();
    flate2::read::GzDecoder::new(std::fs::File::open(path).unwrap()).read_to_string(&mut text).unwrap();
    text
}

#[test]
fn values_that_errors_quote_reach_neither_a_report_nor_an_alert() {
    let (mut cluster, dir) = (Cluster::empty(), tempfile::tempdir().unwrap());
    let server = cluster.add(Role::Server, &["--alert-after=2s"]);
    let hook = Hook::on(&cluster, server);
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };
    let registries = write("registries.yaml", "configs: {r.test: {auth: {username: me, password:planted0registry}}}");
    let flags = [
        format!("--alert-url=http://{}/api/v2/alerts", hook.address),
        format!("--private-registry={}", registries.display()),
    ];
    start(&mut cluster, server, &flags.each_ref().map(String::as_str));
    // Only a member of a cluster starts with a bad setting.
    cluster.hosts[server].stop();
    let static_pods = cluster.hosts[server].data_dir().join("agent/pod-manifests");
    std::fs::create_dir_all(&static_pods).unwrap();
    std::fs::write(static_pods.join("static.yaml"), pod("static", "args: [*planted0static]")).unwrap();
    cluster.hosts[server].config = write("config.yaml", "event-ttl: planted0setting\ndb:planted0unknown: 1\n");
    start(&mut cluster, server, &[]);

    cluster.apply(server, OBJECTS);
    cluster.apply(server, &JOB.replace("ARGUMENT", "first"));
    cluster.apply(server, &pod("fixed", "args: [hello]"));
    PODS.iter().for_each(|(name, fields)| cluster.apply(server, &pod(name, fields)));
    let folder = cluster.hosts[server].data_dir().join("server/manifests");
    for (name, text) in manifests() {
        std::fs::write(folder.join(format!("{name}.yaml")), text).unwrap();
    }
    std::fs::write(folder.join("field.yaml"), pod("field", "env: [{name: A, value:planted0field}]")).unwrap();
    cluster.apply(server, REFUSED);

    let local = || -> Result<String, String> {
        let objects = cluster.kubectl(server, &["get", "-A", "events", "-o=json"])?;
        let pods = cluster.kubectl(server, &["get", "pods", "-o=jsonpath={.items[*].status}"])?;
        Ok(status(&cluster)? + &objects + &pods + &cluster.hosts[server].log())
    };
    let mut missing = Vec::from_iter(SHOWN.into_iter().chain(PODS.map(|(name, _)| name)));
    assert_eventually!(300, "the user sees every password", {
        let text = local()?;
        missing.retain(|end| !text.contains(&format!("{MARK}{end}")));
        if missing.is_empty() { Ok(()) } else { Err(format!("{missing:?} are missing in: {text}")) }
    });
    shows("alias.yaml is not applied: line 5: invalid YAML: unknown anchor 'planted0alias'", || status(&cluster));

    let alerts = || Ok(hook.requests.lock().unwrap().iter().map(|(_, body)| format!("{body}\n")).collect::<String>());
    let mut subjects = Vec::from(manifests().map(|(name, _)| format!("{name}.yaml is not applied")));
    let others = ["static.yaml", "event-ttl", "unknown key", "helmchart default/chart", "denied request", "exec: "];
    subjects.extend(others.map(str::to_owned));
    subjects.iter().for_each(|subject| shows(subject, alerts));
    let report = report(&cluster, server);
    for subject in &subjects {
        assert!(report.contains(subject), "the report lacks {subject}");
    }
    let sent = report + &alerts().unwrap();
    let leaks: Vec<&str> = sent.lines().filter(|line| line.contains(MARK)).collect();
    assert_eq!(leaks, [""; 0]);
}
