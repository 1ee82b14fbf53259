//! `--quickstart`: deploys the example, requests its page, and prints commands to try.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use bytes::Bytes;
use coracle_common::child;
use coracle_http::client::{Http1Options, http1_once};
use coracle_node::DATA_DIR;
use coracle_schema::yaml;
use http::{Method, Request, header};
use http_body_util::{BodyExt, Limited};
use serde_json::{Value, json};
use tokio::net::TcpStream;

use super::Plan;
use super::start::Started;
use super::wait::{self, Poll};
use crate::cli::client::{Client, Refused, print_line};
use crate::cli::kubectl;
use crate::cli::terminal::shell_word;

const EXAMPLE: &str = include_str!("../../../../examples/web.yaml");
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
const INGRESS_CLASS: &str = "/apis/networking.k8s.io/v1/ingressclasses/coracle";
const ATTEMPTS: usize = 30;
const RETRY_DELAY: Duration = Duration::from_millis(500);
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);
const MAX_PAGE: usize = 4096;

pub fn run(plan: &Plan, started: &mut Started) -> anyhow::Result<()> {
    let client = plan.client()?;
    for (collection, document) in [DEPLOYMENTS, SERVICES].into_iter().zip(EXAMPLE.split("\n---\n")) {
        let (object, _) = yaml::to_json(document.as_bytes()).map_err(|error| anyhow!("read the example: {error}"))?;
        apply(&client, collection, "web", object)?;
    }
    wait::until(plan, started, "3 pods to be available", &|| {
        let available = field(&client, &format!("{DEPLOYMENTS}/web"), "/status/availableReplicas");
        Ok(if available == Some(json!(3)) { Poll::Done(String::new()) } else { Poll::Pending(String::new()) })
    })?;
    let port = field(&client, &format!("{SERVICES}/web"), "/spec/ports/0/nodePort");
    let port = port.and_then(|port| u16::try_from(port.as_u64()?).ok()).context("the Service web has no node port")?;
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    retry(&mut || print_page(plan, address)).context("the example Service did not respond")?;
    if client.send(Method::GET, INGRESS_CLASS, &()).is_ok() {
        publish(plan, &client)?;
    }
    print_next_steps(plan)
}

/// Creates or updates an object. The annotation lets `kubectl apply` take it over without a warning.
fn apply(client: &Client, collection: &str, name: &str, mut object: Value) -> anyhow::Result<()> {
    object["metadata"]["annotations"] = json!({"kubectl.kubernetes.io/last-applied-configuration": object.to_string()});
    let path = format!("{collection}/{name}");
    let applied = match client.send(Method::POST, collection, &object) {
        Err(error) if matches!(error.downcast_ref(), Some(Refused { code: 409, .. })) => {
            client.send(Method::PATCH, &path, &object)
        }
        created => created,
    };
    applied.with_context(|| format!("apply {path}"))?;
    print_line(format_args!("applied {}/{name}", collection.rsplit('/').next().unwrap_or_default()));
    Ok(())
}

/// Another program may hold port 80. The quick start succeeds without it.
fn publish(plan: &Plan, client: &Client) -> anyhow::Result<()> {
    let backend = json!({"service": {"name": "web", "port": {"name": "http"}}});
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": {"name": "hello"},
        "spec": {"ingressClassName": "coracle", "defaultBackend": backend},
    });
    apply(client, INGRESSES, "hello", ingress)?;
    let path = format!("{INGRESSES}/hello");
    let address = || {
        let ip = field(client, &path, "/status/loadBalancer/ingress/0/ip")?.as_str()?.parse::<IpAddr>().ok()?;
        Some(SocketAddr::from((ip, 80)))
    };
    if retry(&mut || print_page(plan, address().context("the Ingress has no address")?)).is_ok() {
        return Ok(());
    }
    match address() {
        Some(address) => print_line(format_args!(
            "the Ingress has the address http://{}/, which does not respond from this machine",
            authority(address)
        )),
        None => {
            client.send(Method::DELETE, &path, &()).context("remove the example Ingress")?;
            print_line("removed the Ingress again: port 80 is not available");
        }
    }
    Ok(())
}

/// Prints the page, below the command that requests it.
fn print_page(plan: &Plan, address: SocketAddr) -> anyhow::Result<()> {
    let request = Request::get("/").header(header::HOST, authority(address)).body(Bytes::new().into())?;
    let exchange = async {
        let stream = TcpStream::connect(address).await?;
        let (response, _connection) = http1_once(Http1Options::new(), Box::new(stream), request).await?;
        ensure!(response.status().is_success(), "the response has the status {}", response.status());
        Ok(Limited::new(response.into_body(), MAX_PAGE).collect().await.map_err(|error| anyhow!(error))?.to_bytes())
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let page = runtime.block_on(async { tokio::time::timeout(PAGE_TIMEOUT, exchange).await })??;
    let has_proxy = ["http_proxy", "ALL_PROXY", "all_proxy"].iter().any(|name| plan.options.text(name).is_some());
    let direct = if has_proxy { "--noproxy '*' " } else { "" };
    print_line(format_args!("$ curl {direct}http://{}/", authority(address)));
    String::from_utf8_lossy(&page).lines().for_each(print_line);
    Ok(())
}

fn print_next_steps(plan: &Plan) -> anyhow::Result<()> {
    if kubectl::find(kubectl::NAME).is_none() && !plan.kubectl().exists() {
        print_line("kubectl is not installed; trying to download it");
    }
    let mut command = child::command_with_credentials("timeout");
    command.arg(plan.options.timeout.as_secs().to_string()).arg(&plan.binary.path);
    command.args([kubectl::NAME, "version", "--client"]).envs(&plan.settings.variables);
    let trial = command.env("CORACLE_DATA_DIR", &plan.effective.data_dir).output().context("try kubectl")?;
    let mut steps = vec!["status", "dashboard"];
    if trial.status.success() {
        steps.push("kubectl get pods -o wide");
        steps.push("kubectl logs -l app=web --prefix");
        steps.push("kubectl scale deployment/web --replicas=5");
    }
    steps.push("uninstall");
    print_line("");
    print_line("Coracle is running. Next steps:");
    let coracle = typed_command(plan);
    steps.iter().for_each(|step| print_line(format_args!("  {coracle} {step}")));
    if !trial.status.success() {
        print_line("");
        print_line("kubectl is not available yet:");
        String::from_utf8_lossy(&[trial.stdout, trial.stderr].concat()).lines().for_each(print_line);
    }
    Ok(())
}

/// The words that run Coracle on this cluster in the shell from which the installer was started.
fn typed_command(plan: &Plan) -> String {
    let (options, data_dir) = (&plan.options, &plan.effective.data_dir);
    let sudo_user = options.text("SUDO_USER").filter(|user| *user != "root");
    let homes = [options.path("HOME"), options.path("SUDO_HOME").or_else(|| home_of(sudo_user?))];
    let mut environment = String::new();
    if options.text("KUBECONFIG").is_some() {
        environment += "-u KUBECONFIG ";
    }
    // Beside a context of another cluster, a command that changes something needs a choice.
    if data_dir != Path::new(DATA_DIR) || homes.iter().flatten().any(|home| home.join(".kube/config").exists()) {
        environment += &format!("CORACLE_DATA_DIR={} ", shell_word(&data_dir.to_string_lossy()));
    }
    let is_on_path = kubectl::find("coracle").is_some_and(|found| found == plan.binary.path);
    let program = if is_on_path { "coracle".to_owned() } else { shell_word(&plan.binary.path.to_string_lossy()) };
    let sudo = if sudo_user.is_some() { "sudo " } else { "" };
    let env = if environment.is_empty() { "" } else { "env " };
    format!("{sudo}{env}{environment}{program}")
}

/// A static binary cannot use NSS.
fn home_of(user: &str) -> Option<PathBuf> {
    let accounts = std::fs::read_to_string("/etc/passwd").ok()?;
    accounts.lines().find(|line| line.split(':').next() == Some(user))?.split(':').nth(5).map(PathBuf::from)
}

/// One field of an object, if the API responds and the object has it.
fn field(client: &Client, path: &str, pointer: &str) -> Option<Value> {
    client.call::<Value>(Method::GET, path, &()).ok()?.pointer(pointer).cloned()
}

fn retry(attempt: &mut dyn FnMut() -> anyhow::Result<()>) -> anyhow::Result<()> {
    for _ in 1..ATTEMPTS {
        if attempt().is_ok() {
            return Ok(());
        }
        std::thread::sleep(RETRY_DELAY);
    }
    attempt()
}

fn authority(address: SocketAddr) -> String {
    address.to_string().trim_end_matches(":80").to_owned()
}
