//! A Deployment with one replica, a claim and the default strategy.

use std::path::PathBuf;

use serde_json::{Value, json};

use super::import_postgres;
use crate::assert_eventually;
use crate::environment::number;
use crate::harness::Server;
use crate::image::ImageFiles;

/// Commits rows without end, and notes each one that the server has confirmed.
const WRITER: &str = r#"
/entry-point postgres & server=$!
trap 'kill -INT $server; wait $server; exit' INT
sql() { psql -U shop -qtAc "$1" 2>/dev/null; }
until sql 'CREATE TABLE IF NOT EXISTS orders (id text)'; do sleep 0.05; done
count=0
while :; do
    count=$((count + 1))
    sql "INSERT INTO orders VALUES ('$HOSTNAME $count')" && echo "$HOSTNAME $count" >>/store/confirmed
    sleep 0.02
done"#;

/// Notes its start and its end, which takes long enough for a successor to overlap.
const LOGGER: &str =
    "trap 'sleep 0.3; echo stop >>/store/data/log; exit' TERM; echo start >>/store/data/log; sleep 9999 & wait";

/// Creates the Deployment `db`, whose claim is mounted at `/store`.
fn deploy(server: &Server, mut container: Value, security: &Value) {
    let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "db"}, "spec": claim});
    server.apply(&claim.to_string());
    container["name"] = json!("db");
    container["volumeMounts"] = json!([{"name": "store", "mountPath": "/store"}]);
    let volumes = json!([{"name": "store", "persistentVolumeClaim": {"claimName": "db"}}]);
    let pod = json!({"containers": [container], "volumes": volumes, "securityContext": security});
    let template = json!({"metadata": {"labels": {"app": "db"}}, "spec": pod});
    let spec = json!({"selector": {"matchLabels": {"app": "db"}}, "template": template});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "db"}, "spec": spec});
    server.apply(&deployment.to_string());
    rolled_out(server);
}

fn rolled_out(server: &Server) {
    server.kubectl(&["rollout", "status", "deployment/db", "--timeout=120s"]);
}

/// `kubectl rollout restart` refuses a second restart within one second.
fn restart(server: &Server, round: usize) {
    server.kubectl(&["set", "env", "deployment/db", &format!("ROUND={round}")]);
}

fn store(server: &Server) -> PathBuf {
    let mut volumes = std::fs::read_dir(server.data_dir().join("storage")).unwrap().map(|entry| entry.unwrap().path());
    volumes.find(|path| path.to_string_lossy().ends_with("_db")).unwrap()
}

#[test]
fn postgresql_keeps_every_committed_row_through_restarts() {
    let server = Server::start(&[]);
    import_postgres(&server);
    let env = [("PGDATA", "/store/data"), ("POSTGRES_USER", "shop"), ("POSTGRES_PASSWORD", "secret")];
    let env = env.map(|(name, value)| json!({"name": name, "value": value}));
    // With a probe, an ordinary rolling update keeps the old server writing until the new one has opened the files.
    let probe = json!({"exec": {"command": ["pg_isready", "-U", "shop"]}, "periodSeconds": 1, "timeoutSeconds": 30});
    let container =
        json!({"image": "postgres:17", "command": ["sh", "-c", WRITER], "env": env, "readinessProbe": probe});
    deploy(&server, container, &json!({"runAsUser": 999}));
    let file = store(&server).join("confirmed");
    let confirmed = || std::fs::read_to_string(&file).unwrap_or_default();
    for round in 0..=number("RESTARTS", 5) {
        if round > 0 {
            restart(&server, round);
        }
        let writers = assert_eventually!(120, "the new pod commits rows", {
            let mut pods: Vec<_> =
                confirmed().lines().filter_map(|row| Some(row.split_once(' ')?.0.to_owned())).collect();
            pods.dedup();
            if pods.len() > round { Ok(pods) } else { Err(format!("only {pods:?} have written")) }
        });
        assert_eq!(writers.len(), round + 1, "pods have written at the same time: {writers:?}");
        rolled_out(&server);
    }
    let expected = confirmed();
    let stored =
        server.kubectl(&["exec", "deployment/db", "--", "psql", "-U", "shop", "-qtAc", "SELECT id FROM orders"]);
    let lost: Vec<_> = expected.lines().filter(|row| !stored.lines().any(|found| found == *row)).collect();
    assert!(lost.is_empty(), "{lost:?}");
    println!("all {} confirmed rows are stored", expected.lines().count());
}

#[test]
fn the_pods_of_one_replica_take_turns_on_a_claim_above_the_images_volume() {
    let server = Server::start(&[]);
    let files = ImageFiles::shell(&server, "logger", &["sh", "sleep"]);
    files.open_folder("/store/data").script("/store/data/log", "image\n");
    files.import(&server, "logger:1", json!({"Env": ["PATH=/bin"], "Volumes": {"/store/data": {}}}));
    deploy(&server, json!({"image": "logger:1", "command": ["sh", "-c", LOGGER]}), &json!({}));
    let (log, mut expected) = (store(&server).join("data/log"), "image".to_owned());
    let mut logs = |more: &str| {
        expected = format!("{expected} {more}");
        let found = assert_eventually!(120, expected, {
            let found = std::fs::read_to_string(&log).unwrap_or_default().trim().replace('\n', " ");
            if found.len() >= expected.len() { Ok(found) } else { Err(found) }
        });
        assert_eq!(found, expected);
    };
    let shows = |reason: &str| {
        assert_eventually!(120, reason, {
            let reasons = server.kubectl(&["get", "pods", "-o", "jsonpath={..waiting.reason}"]);
            if reasons.contains(reason) { Ok(()) } else { Err(reasons) }
        });
    };
    let patch = |patch: Value| server.kubectl(&["patch", "deployment/db", "-p", &patch.to_string()]);
    let template = |container: Value| json!({"spec": {"template": {"spec": {"containers": [container]}}}});
    logs("start");

    restart(&server, 1);
    logs("stop start");
    rolled_out(&server);
    server.kubectl(&["delete", "pod", "-l", "app=db", "--force", "--grace-period=0"]);
    logs("stop start");
    let name = server.kubectl(&["get", "pods", "-o", "jsonpath={.items[0].metadata.name}"]);
    let (eviction, url) =
        (server.dir.path().join("eviction"), format!("/api/v1/namespaces/default/pods/{name}/eviction"));
    let request = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
    std::fs::write(&eviction, request.to_string()).unwrap();
    server.kubectl(&["create", "--raw", &url, "-f", &eviction.to_string_lossy()]);
    logs("stop start");

    // The old pod serves while the new one lacks its image.
    patch(template(json!({"name": "db", "image": "absent:1", "imagePullPolicy": "Never"})));
    shows("ErrImageNeverPull");
    server.kubectl(&["rollout", "undo", "deployment/db"]);
    rolled_out(&server);

    // It also serves while a Secret is missing or the Deployment is paused. The annotation or a second replica ends the turns.
    patch(template(json!({"name": "db", "envFrom": [{"secretRef": {"name": "late"}}]})));
    shows("CreateContainerConfigError");
    server.kubectl(&["rollout", "pause", "deployment/db"]);
    server.kubectl(&["create", "secret", "generic", "late"]);
    shows("WaitingForPreviousPod");
    let refused = server.kubectl_try(&["annotate", "deployment/db", "coracle.io/allow-overlap=yes"]).unwrap_err();
    assert!(refused.contains(r#"allow-overlap]: Unsupported value: "yes": supported values: "true""#), "{refused}");
    server.kubectl(&["annotate", "deployment/db", "coracle.io/allow-overlap=true"]);
    logs("start");
    server.kubectl(&["rollout", "resume", "deployment/db"]);
    logs("stop");
    server.kubectl(&["annotate", "deployment/db", "coracle.io/allow-overlap-"]);
    server.kubectl(&["scale", "deployment/db", "--replicas=2"]);
    logs("start");
    assert_eq!(server.kubectl(&["get", "deployment/db", "-o", "jsonpath={.spec.strategy.type}"]), "RollingUpdate");
}
