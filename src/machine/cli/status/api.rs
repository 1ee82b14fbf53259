//! `coracle status` through the Kubernetes API, with the rights of a kubeconfig: a namespace, an object or a URL.

use std::net::IpAddr;
use std::process::ExitCode;

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::status::Status;
use coracle_common::cluster_client::{Caller, Cluster};
use coracle_common::findings::Reference;
use coracle_dashboard::gather::{Occasion, gather};
use coracle_diagnosis::{Kind, Link, LinkState, Overview, Report, Scope, Snapshot, Target, Totals, Trace, Traffic};
use serde::Serialize;

use super::subject::{Subject, Url};
use super::verdict::Verdict;
use super::{StatusArgs, basis, overview, request, server};
use crate::cli::choice::Choice;
use crate::cli::client::{MAX_RESPONSE, Output, print_line, print_table};
use crate::cli::terminal;

/// The JSON of a diagnosis.
#[derive(Serialize)]
struct View<'a> {
    #[serde(flatten)]
    verdict: &'a Verdict,
    pending: &'a [Reference],
    links: &'a [Link],
    #[serde(skip_serializing_if = "Option::is_none")]
    traffic: Option<&'a [Traffic]>,
}

struct Api<'a> {
    args: &'a StatusArgs,
    /// That of `-n`, or of `namespace/NAME`.
    namespace: Option<String>,
    cluster: Cluster,
    caller: Caller,
}

pub fn run(args: &StatusArgs, choice: &Choice) -> anyhow::Result<ExitCode> {
    let subject = args.target.as_deref().map(|first| Subject::parse(first, args.name.as_deref())).transpose()?;
    let is_url = matches!(subject, Some(Subject::Url(_)));
    ensure!(args.address.is_none() || is_url, "--address applies only to a URL, such as https://shop.example.com");
    let (subject, namespace) = match subject {
        Some(Subject::Object { kind: Kind::Namespace, name }) => {
            if let Some(other) = args.namespace.as_ref().filter(|other| **other != name) {
                bail!("-n {other:?} contradicts the namespace {name:?}; give only one of them");
            }
            (None, Some(name))
        }
        subject => (subject, args.namespace.clone()),
    };
    let api = Api { args, namespace, cluster: choice.open()?, caller: Caller::default() };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(Box::pin(async {
        api.cluster.prepare().await.context("the kubeconfig cannot be used")?;
        if choice.is_local_cluster
            && args.kubeconfig.is_none()
            && let Err(error) = api.get("/version").await
        {
            return server::fail(&args.instance, args.output, error);
        }
        match subject {
            None => api.overview().await,
            Some(Subject::Url(url)) => api.url(&url).await,
            Some(Subject::Object { kind, name }) => {
                let namespace = api.namespace.as_deref().unwrap_or(api.own_namespace());
                let within = (!matches!(kind.info().scope, Scope::Cluster)).then_some(namespace);
                let target = Target::Object { kind, namespace: within.unwrap_or_default().to_owned(), name };
                api.show(api.gather(within, Some(&target)).await?.trace(&target)?, None, within)
            }
        }
    }))
}

impl Api<'_> {
    fn own_namespace(&self) -> &str {
        Some(self.cluster.namespace()).filter(|name| !name.is_empty()).unwrap_or("default")
    }

    /// The inner error is a path that the user may not read, or that does not exist.
    async fn get(&self, path: &str) -> anyhow::Result<Result<bytes::Bytes, Status>> {
        match self.cluster.get(path, MAX_RESPONSE, &self.caller).await {
            Err(status) if !matches!(status.code(), 403 | 404) => Err(self.explain(&status)),
            response => Ok(response),
        }
    }

    fn explain(&self, status: &Status) -> anyhow::Error {
        match status.code() {
            401 => anyhow::anyhow!("{} rejects the credential of the kubeconfig", self.cluster.server()),
            _ => anyhow::anyhow!(terminal::escape(status.message())),
        }
    }

    /// The namespace of `-n`, else all of them if the user may read those, else that of the context.
    async fn widest_namespace(&self) -> anyhow::Result<Option<&str>> {
        if self.namespace.is_none() && self.get("/api/v1/pods?limit=1").await?.is_ok() {
            return Ok(None);
        }
        let own = self.namespace.as_deref().unwrap_or(self.own_namespace());
        if self.get(&format!("/api/v1/namespaces/{own}/pods?limit=1")).await?.is_err_and(|status| status.code() == 403)
        {
            bail!("this user may list pods neither in all namespaces nor in {own:?}; select another one with -n");
        }
        Ok(Some(own))
    }

    async fn gather(&self, namespace: Option<&str>, target: Option<&Target>) -> anyhow::Result<Snapshot> {
        let snapshot = Box::pin(gather(&self.cluster, &self.caller, namespace, target, Occasion::Command)).await;
        let snapshot = snapshot.map_err(|status| self.explain(&status))?;
        // The lists of a misspelled namespace are empty, which would pass for healthy.
        if let Some(name) = namespace
            && self.get(&format!("/api/v1/namespaces/{name}")).await?.is_err_and(|status| status.code() == 404)
        {
            bail!("the namespace {name:?} does not exist; `kubectl get namespaces` lists them");
        }
        Ok(snapshot)
    }

    async fn overview(&self) -> anyhow::Result<ExitCode> {
        if self.namespace.is_none()
            && let Ok(status) =
                self.get(&server::endpoint(self.args.output).call.into_request()?.uri().to_string()).await?
        {
            let status = serde_json::from_slice(&status).context("parse the server's response")?;
            return server::show(&status, self.args);
        }
        let namespace = self.widest_namespace().await?;
        let snapshot = self.gather(namespace, None).await?;
        self.show(Trace { links: Vec::new(), report: snapshot.diagnose() }, snapshot.overview().as_ref(), namespace)
    }

    async fn url(&self, url: &Url) -> anyhow::Result<ExitCode> {
        let namespace = self.widest_namespace().await?;
        let sent = Box::pin(request::visit(url, self.args.address));
        let (host, path) = (url.host.clone(), url.path.clone());
        let target = Target::Url { is_https: url.is_https, host, port: url.port, path };
        let (snapshot, result) = tokio::join!(self.gather(namespace, Some(&target)), sent);
        let mut trace = snapshot?.trace(&target)?;
        request::add_to(&mut trace, url, &result, self.address());
        self.show(trace, None, namespace)
    }

    /// That of the API server, if the kubeconfig has no name for it.
    fn address(&self) -> Option<IpAddr> {
        self.cluster.server().parse::<http::Uri>().ok()?.host()?.trim_matches(['[', ']']).parse().ok()
    }

    fn show(
        &self,
        Trace { links, mut report }: Trace,
        overview: Option<&Overview>,
        namespace: Option<&str>,
    ) -> anyhow::Result<ExitCode> {
        let traffic = report.traffic.take();
        let traffic = traffic.as_deref();
        if self.args.output == Output::Json {
            let verdict = Verdict::from(report);
            terminal::print_json(&View { verdict: &verdict, pending: &verdict.pending, links: &links, traffic })?;
            return Ok(verdict.exit_code());
        }
        let chain = rows(&links, &report);
        let verdict = Verdict::from(report.shortened());
        verdict.print();
        print_line("");
        if verdict.problems.is_empty() {
            basis::of_objects(&links, traffic.map(Totals::of)).into_iter().for_each(print_line);
            print_line("");
        }
        if !chain.is_empty() {
            print_table(["", "CHAIN", "STATE", "DETAIL"], &chain);
            print_line("");
        }
        if let Some(overview) = overview {
            overview::print(overview, self.args.detail());
        }
        let scope = namespace.map_or_else(|| "all namespaces".to_owned(), |name| format!("namespace {name}"));
        print_line(format_args!("Cluster  {}, {scope}", self.cluster.server()));
        Ok(verdict.exit_code())
    }
}

/// The mark is on the link of the first problem, which need not be the request from this machine.
fn rows(links: &[Link], report: &Report) -> Vec<[String; 4]> {
    let is_broken = |link: &Link| matches!(link.state, LinkState::Broken);
    let cause = report.findings.first().and_then(|finding| finding.object.as_deref());
    let marked = links.iter().position(|link| is_broken(link) && Some(&link.object) == cause);
    let marked = marked.or_else(|| links.iter().position(is_broken));
    let row = |(index, link): (usize, &Link)| {
        let mark = if Some(index) == marked { ">" } else { "" };
        [mark.to_owned(), link.object.to_string(), link.state.as_str().to_owned(), link.detail.clone()]
    };
    links.iter().enumerate().map(row).collect()
}
