//! The application: a pushed image behind an Ingress with TLS, which keeps its orders in the PostgreSQL of the example.

use serde_json::json;

use super::firm::Firm;
use super::plan::Home;
use crate::database::EXAMPLE;
use crate::image::ImageFiles;
use crate::ingress::HOST;
use crate::ingress::nodes::certificate;

pub const REPLICAS: usize = 3;

/// A POST stores the order in its query, and a GET lists all orders.
const ORDERS: &str = r#"#!/bin/sh
query='SELECT id FROM orders'
[ "$REQUEST_METHOD" = GET ] || query="INSERT INTO orders VALUES ($QUERY_STRING) RETURNING id"
rows=$(psql -qtAc "$query") && status='200 OK' || status='503 Service Unavailable'
printf 'Status: %s\r\n\r\n%s\n' "$status" "$rows"
"#;

const APPLICATION: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: shop, namespace: news}
spec:
  replicas: REPLICAS
  selector: {matchLabels: {app: shop}}
  template:
    metadata: {labels: {app: shop}}
    spec:
      terminationGracePeriodSeconds: 1
      securityContext: {runAsNonRoot: true, runAsUser: 65534, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: shop
          image: cluster.coracle.local/news/shop:1
          env:
            - {name: PGHOST, value: db}
            - {name: PGUSER, value: miniflux}
            - {name: PGPASSWORD, valueFrom: {secretKeyRef: {name: passwords, key: database}}}
            - {name: PGCONNECT_TIMEOUT, value: '5'}
          ports: [{containerPort: 8080}]
          readinessProbe: {tcpSocket: {port: 8080}, periodSeconds: 2}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
---
apiVersion: v1
kind: Service
metadata: {name: shop, namespace: news}
spec: {selector: {app: shop}, ports: [{port: 80, targetPort: 8080}]}
";

pub fn open(firm: &mut Firm, home: Home) {
    start_database(firm, if home == Home::Agent { firm.agent } else { firm.servers[1] });
    build_image(firm);
    firm.coracle(0, "images push shop/image.tar -n news");
    firm.cluster.apply(0, &APPLICATION.replace("REPLICAS", &REPLICAS.to_string()));
    let mut secret: serde_json::Value = serde_json::from_str(&certificate(&firm.certificate())).unwrap();
    secret["metadata"]["namespace"] = "news".into();
    firm.cluster.apply(0, &secret.to_string());
    firm.kubectl(&format!("-n news create ingress shop --class coracle --rule={HOST}/*=shop:80,tls=shop"));
}

/// The machines that have a pod of the workload `db` or `shop`.
pub fn machines_of(firm: &Firm, workload: &str) -> Vec<usize> {
    let running = "--field-selector=status.phase=Running";
    let nodes = firm.kubectl(&format!("-n news get pods -l app={workload} {running} -o jsonpath={{..nodeName}}"));
    firm.machines()
        .into_iter()
        .filter(|machine| nodes.split(' ').any(|node| node == firm.host(*machine).name))
        .collect()
}

/// The other nodes are cordoned meanwhile. A selector would keep the database from being recovered elsewhere.
fn start_database(firm: &mut Firm, machine: usize) {
    for node in firm.machines() {
        firm.until("the node is registered", |firm| firm.try_kubectl(&format!("get node {}", firm.host(node).name)));
    }
    let others = format!("--selector=kubernetes.io/hostname!={}", firm.host(machine).name);
    firm.kubectl(&format!("cordon {others}"));
    let (database, _) = EXAMPLE.split_once("---\napiVersion: batch/v1").unwrap();
    firm.cluster.apply(0, database);
    firm.kubectl("-n news create secret generic passwords --from-literal=database=secret");
    let psql = ["-n", "news", "exec", "db-0", "--", "psql", "-U", "miniflux", "-c"];
    let create = [&psql[..], &["CREATE TABLE IF NOT EXISTS orders (id integer)"]].concat();
    firm.until("the database has its table", |firm| firm.cluster.kubectl(0, &create));
    firm.kubectl(&format!("uncordon {others}"));
}

fn build_image(firm: &Firm) {
    let versions = std::fs::read_dir("/usr/lib/postgresql").unwrap();
    let programs = versions.flatten().map(|version| version.path().join("bin")).max().unwrap().display().to_string();
    let files = ImageFiles::shell_in(firm.path("shop"), &["sh", "httpd"]);
    files.program(&format!("{programs}/psql")).script("/www/cgi-bin/orders", ORDERS);
    let command = ["httpd", "-f", "-p", "8080", "-h", "/www"];
    files.archive("shop:1", json!({"Env": [format!("PATH={programs}:/bin")], "Cmd": command}));
}
