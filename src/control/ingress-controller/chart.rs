//! Reports the values of the HelmChartConfig `kube-system/traefik` that have no effect, and stores the valid ones.

use coracle_apimachinery::client::resource::SECRETS;
use coracle_apimachinery::client::{ApiResult, Client, PatchKind};
use coracle_apimachinery::defaults::NAMESPACE;
use coracle_apimachinery::json::text;
use coracle_routes::Objects;
use coracle_routes::cluster;
use coracle_routes::cluster::services::{self, Balancer};
use serde_json::Value;

use crate::notices::{Notice, Remedy, Severity};

/// The HelmChartConfig then applies to that chart, and its IngressClass takes the routes over.
fn install_traefik(version: &Value) -> String {
    format!(
        "to run the real Traefik with these values: echo 'apiVersion: helm.cattle.io/v1;kind: HelmChart;metadata: {{name: traefik, \
         namespace: kube-system}};spec: {{chart: traefik, version: {version}.x, repo: \"https://traefik.github.io/charts\"}}' \
         | tr ';' '\\n' | coracle kubectl apply -f -"
    )
}

pub(crate) async fn save(client: &Client, secret: Option<&Value>) -> ApiResult<()> {
    let Some(secret) = secret else { return Ok(()) };
    let path = SECRETS.object(NAMESPACE, text(&secret["metadata"], "name"));
    client
        .patch::<_, Value>(&format!("{path}?fieldManager=coracle-ingress&force=true"), PatchKind::Apply, secret)
        .await
        .map(drop)
}

/// `refusal` is why the API has not accepted a Service of the chart.
pub(crate) fn notices(objects: &Objects, balancer: Balancer, refusal: &str) -> Vec<Notice> {
    let (object, mut notices) = (cluster::object(objects), Vec::new());
    let mut add = |reason, what: &str, detail: &str, remedy: Option<Remedy>| {
        let severity =
            if matches!(reason, "IgnoredValues" | "AccessLogMoved") { Severity::Ignored } else { Severity::NotReady };
        let (origin, message, remedy) = (cluster::origin(), format!("{what}: {detail}"), remedy.unwrap_or_default());
        if !detail.is_empty() && !objects.cluster().has_traefik {
            notices.push(Notice { origin, severity, reason, message, remedy, cause: None });
        }
    };
    let effect = match object["spec"]["isBroken"] == true {
        true => "routes respond with 503",
        false => "the previous values apply",
    };
    add("InvalidValues", effect, text(object, "error"), None);
    add("InvalidValues", "its Service was refused", refusal, None);
    add(
        "UnsupportedValues",
        "the built-in proxy does not support",
        text(object, "unsupported"),
        Some(install_traefik(&object["chart"]).as_str().into()),
    );
    add("IgnoredValues", "these values have no effect on the built-in proxy", text(object, "ignored"), None);
    if objects.cluster().access_log.file() == Some(cluster::telemetry::NO_FILE) {
        add("AccessLogMoved", "no pod has the access log", "each node writes DATA/agent/logs/traefik.log", None);
    }
    if balancer == Balancer::Nodes {
        let remedy = "set loadbalancer-pool, install MetalLB, or for kube-vip add servicelb to --disable";
        add(
            "NoAddress",
            "these Services need an address of their own",
            &services::needing_address(objects).join(", "),
            Some(remedy.into()),
        );
    }
    notices
}
