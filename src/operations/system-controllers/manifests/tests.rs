use std::fs;

use coracle_apiserver::testing::Harness;
use coracle_schema::text::saved_forms;

use super::*;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

struct Folder {
    api: Harness,
    manifests: Manifests,
    findings: Findings,
    dir: tempfile::TempDir,
}

impl Folder {
    async fn new() -> Folder {
        let (api, findings) = (Harness::new(), Findings::default());
        assert_eq!(api.post("/api/v1/namespaces", json!({"metadata": {"name": "kube-system"}})).await.0, 201);
        let manifests = Manifests::new(&api.server, findings.clone());
        Folder { api, manifests, findings, dir: tempfile::tempdir().unwrap() }
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        fs::write(self.dir.path().join(name), content).unwrap();
    }

    /// The findings after one round, without the folder.
    async fn step(&mut self) -> Vec<String> {
        self.manifests.step(self.dir.path()).await;
        let folder = format!("{}/", self.dir.path().display());
        self.findings.list().iter().map(|finding| finding.what.replace(&folder, "")).collect()
    }

    /// One round now, and one as if `seconds` had passed.
    async fn stay(&mut self, seconds: u64) -> Vec<String> {
        self.step().await;
        for since in self.manifests.absences.values_mut().flat_map(|all| all.values_mut()) {
            *since -= Duration::from_secs(seconds);
        }
        self.step().await
    }

    async fn data(&self, name: &str) -> Value {
        self.api.get(&format!("{MAPS}/{name}")).await.1["data"].clone()
    }
}

fn map(name: &str) -> String {
    format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}}}\ndata: {{a: one}}\n")
}

#[tokio::test]
async fn files_are_applied_however_they_were_saved_and_named() {
    let mut folder = Folder::new().await;
    let forms = saved_forms(&format!("---\n{}---\n", map("form-@")));
    for index in 0..forms.len() {
        let (form, bytes) = saved_forms(&format!("---\n{}---\n", map(&format!("form-{index}")))).swap_remove(index);
        folder.write(&format!("{form} (1).YAML"), bytes);
    }
    folder.write("网.yml", map("first"));
    folder.write("页.yml", map("second"));
    folder.write(
        "pod.yaml",
        "apiVersion: v1\nkind: Pod\nmetadata:\n  name: p\n  namespace: ''\n  resourceVersion: '7'\n  uid: exported\n  \
         labels: &common {a: one}\nspec:\n  enableServiceLinks: no\n  nodeSelector: {<<: *common}\n  \
         containers: [{name: c, image: i}]\n  volumes: [{name: v, configMap: {name: m, defaultMode: 0755}}]\n",
    );
    assert_eq!(folder.step().await, [""; 0]);
    for name in (0..forms.len()).map(|index| format!("form-{index}")).chain(["first", "second"].map(str::to_owned)) {
        assert_eq!(folder.data(&name).await, json!({"a": "one"}), "{name}");
    }
    let spec = folder.api.get("/api/v1/namespaces/default/pods/p").await.1["spec"].clone();
    assert_eq!((&spec["enableServiceLinks"], &spec["nodeSelector"]), (&json!(false), &json!({"a": "one"})));
    assert_eq!(spec["volumes"][0]["configMap"]["defaultMode"], 0o755);
}

#[tokio::test]
async fn only_an_edit_that_changes_objects_is_reported() {
    let mut folder = Folder::new().await;
    let (sender, changes) = std::sync::mpsc::channel();
    folder.manifests.on_change = Box::new(move || sender.send(()).unwrap());
    for (what, file, content, expected) in [
        ("the start of a term", "a.yaml", map("a"), 0),
        ("a comment", "a.yaml", format!("# comment\n{}", map("a")), 0),
        ("a new value", "a.yaml", map("a").replace("one", "two"), 1),
        ("a new file", "b.yaml", format!("{}---\n{}", map("b"), map("c")), 2),
        ("a removed object", "b.yaml", map("b"), 1),
    ] {
        folder.write(file, content);
        assert_eq!(folder.stay(2 * pruning::DELAY.as_secs()).await, [""; 0], "{what}");
        assert_eq!(changes.try_iter().count(), expected, "{what}");
    }
}

#[tokio::test]
async fn a_failure_is_a_finding_until_the_file_is_mended_or_removed() {
    let mut folder = Folder::new().await;
    folder.write("a.yaml", "apiVersion: v1\nmetadata: {name: unclosed\n");
    folder.write("b.yaml", b"# caf\xe9\n");
    folder.write("c.yaml", format!("apiVersion: helm.cattle.io/v1\nkind: HelmChart\n---\n{}", map("beside")));
    folder.write("d.yaml", "\napiVersion: v1\nkind: Secret\nmetadata: {name: s}\nstringData: {pin: 987654}\n");
    let findings = folder.step().await;
    let expected = [
        "manifest a.yaml is not applied: line 2: invalid YAML: did not find expected ',' or '}'",
        "manifest b.yaml is not applied: line 1: the text is neither UTF-8 nor UTF-16 with a byte order mark; \
         save the file as UTF-8",
        "manifest c.yaml is not applied: document at line 1: no matches for kind \"HelmChart\" in version \
         \"helm.cattle.io/v1\"; check the spelling, and that --disable-helm-controller is not set",
        "manifest d.yaml is not applied: document at line 2: v1 secrets default/s: .stringData.pin: expected a string; \
         put the value in quotes",
    ];
    assert_eq!(findings, expected);
    assert_eq!(folder.data("beside").await, json!({"a": "one"}));
    folder.write("a.yaml", map("mended"));
    folder.write("b.yaml.skip", "");
    fs::remove_file(folder.dir.path().join("c.yaml")).unwrap();
    assert_eq!(folder.step().await, expected[3..]);
    drop(folder.manifests);
    assert_eq!(folder.findings.list(), [], "the next leader reports its own files");
}

#[tokio::test]
async fn a_broken_file_and_a_file_of_a_like_name_delete_nothing() {
    let mut folder = Folder::new().await;
    folder.write("web-app.yaml", map("one"));
    folder.write("web_app.yaml", map("two"));
    let findings = folder.step().await;
    assert!(matches!(&findings[..], [one] if one.contains("web_app.yaml") && one.contains("rename")), "{findings:?}");
    folder.write("web-app.yaml", "kind: [");
    folder.step().await;
    assert_eq!(folder.data("one").await, json!({"a": "one"}));
}

#[test]
fn each_file_has_a_record_whose_name_the_api_takes() {
    assert_eq!(record_name(Path::new("Web_App.yaml")), "manifest-web-app.yaml");
    assert_eq!(record_name(Path::new("shop/db.yml")), "manifest-shop-db.yml");
    for name in ["app (1).yaml", "a..yaml", "é.yaml", &"x/".repeat(200)] {
        assert_eq!(names::dns1123_subdomain(&record_name(Path::new(name))), [""; 0], "{name}");
    }
}

#[test]
fn a_file_that_only_a_follower_has_is_a_finding() {
    let (dir, mut world) = (tempfile::tempdir().unwrap(), coracle_storage::objects::testing::World::new());
    fs::write(dir.path().join("app.yaml"), "").unwrap();
    assert!(unapplied(dir.path(), &world.objects).unwrap().what.ends_with("/app.yaml"));
    world.put("", "configmaps", json!({"metadata": {"name": "manifest-app.yaml", "namespace": "kube-system"}}));
    assert_eq!(unapplied(dir.path(), &world.objects), None);
}

#[tokio::test]
async fn unknown_fields_are_dropped_with_a_finding() {
    let mut folder = Folder::new().await;
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: [{name: c, image: i, flavour: 1}]}}";
    folder.write("a.yaml", map("typo") + "comment: {a: b}\n---\n" + pod);
    assert!(folder.step().await[0].contains("applied without its unknown fields"));
    assert_eq!(folder.data("typo").await, json!({"a": "one"}));
    let events = folder.api.get(EVENTS).await.1.to_string();
    assert!(events.contains("v1 pods default/p: ignoring .spec.containers[0].flavour"), "{events}");

    // A retry reports nothing twice.
    folder.manifests.files.values_mut().for_each(|file| file.failure = Some((String::new(), Instant::now())));
    folder.step().await;
    assert_eq!(folder.api.get(EVENTS).await.1.to_string().matches("UnknownFields").count(), 2);

    for (field, remedy) in [
        ("volumes: [{name: v, persistentVolumeclaim: {claimName: a}}]", "the nearest is persistentVolumeClaim"),
        ("volumeMounts: []", "check its indentation"),
        ("hostname:a", "a colon and a space"),
    ] {
        folder.write("a.yaml", pod.replace("name: p", "name: q").replace("spec: {", &format!("spec: {{{field}, ")));
        let findings = folder.step().await;
        assert!(findings[0].ends_with(remedy), "{findings:?}");
        assert_eq!(folder.api.get("/api/v1/namespaces/default/pods/q").await.0, 404);
    }
}

#[tokio::test]
async fn a_disabled_file_loses_its_objects() {
    let mut folder = Folder::new().await;
    folder.write("app.yaml", map("one") + "---\n{apiVersion: v1, kind: Namespace, metadata: {name: kube-system}}");
    folder.write("app-db.yaml", map("two"));
    folder.step().await;
    folder.manifests.disabled = vec![folder.dir.path().join("app")];
    assert_eq!(folder.step().await, [""; 0]);
    assert_eq!([folder.data("one").await, folder.data("two").await], [Value::Null, json!({"a": "one"})]);
}

#[tokio::test]
async fn an_object_survives_a_change_of_its_api_version() {
    let mut folder = Folder::new().await;
    for version in ["v1", "v2"] {
        let scaler = json!({
            "apiVersion": format!("autoscaling/{version}"), "kind": "HorizontalPodAutoscaler", "metadata": {"name": "a"},
            "spec": {"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"}},
        });
        folder.write("a.json", scaler.to_string());
        assert_eq!(folder.step().await, [""; 0]);
        assert_eq!(folder.api.get("/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers/a").await.0, 200);
    }
}

#[tokio::test]
async fn a_refused_deletion_is_a_finding_and_is_retried() {
    let mut folder = Folder::new().await;
    let class = json!({"apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass",
        "metadata": {"name": "system-node-critical"}, "value": 2_000_001_000});
    folder.write("a.yaml", class.to_string());
    assert_eq!(folder.step().await, [""; 0]);
    folder.write("a.yaml", "");
    assert!(folder.stay(60).await[0].ends_with("this is a system priority class and cannot be deleted"));
    assert!(folder.manifests.files.values().all(|file| file.failure.is_some()));
}

#[tokio::test]
async fn each_lost_object_is_deleted_after_its_own_minute() {
    let mut folder = Folder::new().await;
    folder.write("a.yaml", [map("one"), map("two"), map("moved")].join("---\n"));
    folder.step().await;
    folder.write("a.yaml", map("one"));
    folder.stay(30).await;
    assert_eq!(folder.data("two").await, json!({"a": "one"}));
    folder.write("a.yaml", "# Nothing is left.\n");
    folder.write("b.yaml", map("moved"));
    folder.stay(30).await;
    assert_eq!([folder.data("one").await, folder.data("two").await], [json!({"a": "one"}), Value::Null]);
    assert_eq!(folder.stay(30).await, [""; 0]);
    assert_eq!([folder.data("moved").await, folder.data("one").await], [json!({"a": "one"}), Value::Null]);
    assert!(folder.manifests.recorded("manifest-a.yaml").await.unwrap().objects.is_empty());
    assert_eq!(folder.api.get(EVENTS).await.1.to_string().matches("PruningScheduled").count(), 2);
}

#[tokio::test]
async fn every_interruption_of_an_absence_starts_the_minute_again() {
    for interruption in ["rewritten", "invalid", "missing", "new leader"] {
        let mut folder = Folder::new().await;
        folder.write("a.yaml", map("one"));
        folder.step().await;
        folder.write("a.yaml", "");
        folder.stay(30).await;
        match interruption {
            "rewritten" => folder.write("a.yaml", map("one")),
            "invalid" => folder.write("a.yaml", "kind: ["),
            "missing" => fs::remove_file(folder.dir.path().join("a.yaml")).unwrap(),
            _ => folder.manifests = Manifests::new(&folder.api.server, folder.findings.clone()),
        }
        folder.step().await;
        folder.write("a.yaml", "");
        folder.stay(30).await;
        assert_eq!(folder.data("one").await, json!({"a": "one"}), "{interruption}");
        folder.stay(30).await;
        assert_eq!(folder.data("one").await, Value::Null, "{interruption}");
        let events = folder.api.get(EVENTS).await.1.to_string();
        assert_eq!(events.contains("PruningCanceled"), interruption == "missing", "{interruption}");
    }
}

#[tokio::test]
async fn a_namespace_stays_while_any_file_declares_an_object_in_it() {
    let namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}";
    for file in ["a.yaml", "b.yaml"] {
        let mut folder = Folder::new().await;
        folder.write("a.yaml", namespace);
        folder.step().await;
        folder.write("a.yaml", "");
        folder.write(file, map("one, namespace: shop"));
        let findings = folder.stay(60).await;
        assert!(matches!(&findings[..], [one] if one.contains("shop/one is still declared")), "{findings:?}");
        assert_eq!(folder.api.get("/api/v1/namespaces/shop").await.1["status"]["phase"], "Active");
        folder.write(file, "");
        assert_eq!(folder.stay(60).await, [""; 0]);
        assert_ne!(folder.api.get("/api/v1/namespaces/shop").await.1["status"]["phase"], "Active");
    }
}

#[tokio::test]
async fn a_namespace_stays_with_the_objects_of_a_removed_or_skipped_file() {
    for is_removed in [true, false] {
        let mut folder = Folder::new().await;
        folder.write("a.yaml", "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}");
        folder.write("b.yaml", map("one, namespace: shop"));
        folder.step().await;
        folder.write("a.yaml", "");
        folder.step().await;
        if is_removed {
            fs::remove_file(folder.dir.path().join("b.yaml")).unwrap();
        } else {
            folder.write("b.yaml.skip", "");
        }
        assert_eq!(folder.stay(60).await, [""; 0]);
        assert_eq!(folder.api.get("/api/v1/namespaces/shop").await.1["status"]["phase"], "Active");
    }
}

#[tokio::test]
async fn a_broken_file_postpones_the_deletions_that_it_may_concern() {
    for (content, is_readable) in [
        ((map("moved") + "---\nkind: [").into_bytes(), true),
        (map("moved").replace("kind", "Kind").into_bytes(), true),
        (b"# caf\xe9\n".to_vec(), false),
    ] {
        let mut folder = Folder::new().await;
        folder.write("a.yaml", [map("moved"), map("lost")].join("---\n"));
        folder.step().await;
        folder.write("a.yaml", "");
        folder.write("b.yaml", content);
        assert!(folder.stay(60).await.concat().contains("default/moved, because b.yaml has an error"));
        assert_eq!(folder.data("lost").await.is_null(), is_readable);
        fs::remove_file(folder.dir.path().join("b.yaml")).unwrap();
        assert_eq!(folder.stay(30).await, [""; 0]);
        assert_eq!(folder.data("moved").await, json!({"a": "one"}));
        folder.stay(30).await;
        assert_eq!(folder.data("moved").await, Value::Null);
    }
}

#[tokio::test]
async fn a_forgotten_separator_or_a_mistaken_name_is_a_finding_and_deletes_nothing() {
    for (name, content, expected) in [
        ("a.yaml", map("one") + &map("two"), "a.yaml is not applied: line 7: duplicate key \"metadata\""),
        ("a.yaml", map("two").replace("one", "!secret x"), "a.yaml is not applied: line 4: a: YAML drops"),
        ("b.yaml?raw=true", map("one"), "b.yaml?raw=true is not applied: its name"),
        ("b.yaml.txt", map("one"), "b.yaml.txt is not applied: its name does not end in .yaml"),
    ] {
        let mut folder = Folder::new().await;
        folder.write("a.yaml", map("one"));
        folder.write("old.yaml.bak", map("two"));
        folder.write("notes.txt", "These files are copied by a script.");
        assert_eq!(folder.step().await, [""; 0]);
        folder.write("a.yaml", "");
        folder.write(name, content);
        let findings = folder.stay(60).await.concat();
        assert!(findings.contains(expected), "{findings}");
        assert_eq!([folder.data("one").await, folder.data("two").await], [json!({"a": "one"}), Value::Null]);
    }
}

#[tokio::test]
async fn a_disabled_file_keeps_its_claims_and_namespaces() {
    let mut folder = Folder::new().await;
    let claim = "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: data, namespace: shop}, \
                 spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}}";
    let namespace = "{apiVersion: v1, kind: Namespace, metadata: {name: shop}}";
    folder.write("app.yaml", format!("{}---\n{namespace}\n---\n{claim}", map("one")));
    assert_eq!(folder.step().await, [""; 0]);
    folder.manifests.disabled = vec![folder.dir.path().join("app")];
    assert_eq!(folder.stay(60).await, [""; 0]);
    assert_eq!(folder.data("one").await, Value::Null);
    for path in ["/api/v1/namespaces/shop", "/api/v1/namespaces/shop/persistentvolumeclaims/data"] {
        let (code, object) = folder.api.get(path).await;
        assert_eq!((code, &object["metadata"]["deletionTimestamp"]), (200, &Value::Null), "{path}");
    }
}

impl Folder {
    /// Another server leads, whose copy of `a.yaml` was written `age` seconds ago.
    fn lead(&mut self, server: &str, content: &str, age: u64) {
        self.manifests = Manifests::new(&self.api.server, self.findings.clone());
        self.manifests.server = server.to_owned();
        self.write("a.yaml", content);
        let file = fs::File::open(self.dir.path().join("a.yaml")).unwrap();
        file.set_modified(std::time::SystemTime::now() - Duration::from_secs(age)).unwrap();
    }
}

#[tokio::test]
async fn a_new_leader_neither_applies_an_older_copy_nor_prunes_what_its_copy_never_had() {
    let mut folder = Folder::new().await;
    folder.lead("s1", &[map("first"), map("second")].join("---\n"), 1000);
    folder.step().await;
    let changed = map("first").replace("one", "two");
    folder.lead("s2", &changed, 2000);
    assert!(folder.stay(60).await[0].contains("server s1 has applied a newer version"));
    assert_eq!(folder.data("first").await, json!({"a": "one"}));

    // The second round is a restart of the same server.
    for _ in 0..2 {
        folder.lead("s2", &changed, 0);
        assert!(folder.stay(60).await[0].contains("default/second, because another server's copy"));
        assert_eq!(
            [folder.data("first").await, folder.data("second").await],
            [json!({"a": "two"}), json!({"a": "one"})]
        );
    }
    objects::delete(&folder.manifests.client, &format!("{MAPS}/second")).await.unwrap();
    assert_eq!(folder.step().await, [""; 0]);
}

#[tokio::test]
async fn a_new_leader_with_the_same_copy_finishes_the_pruning() {
    let mut folder = Folder::new().await;
    folder.lead("s1", &map("one"), 0);
    folder.step().await;
    folder.write("a.yaml", "");
    folder.step().await;
    folder.lead("s2", "", 1000);
    assert_eq!(folder.stay(60).await, [""; 0]);
    assert_eq!(folder.data("one").await, Value::Null);
}
