//! `coracle images serve`: runs the [registry on loopback](coracle_push::serve) until it is interrupted.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use coracle_common::cluster_images::DOMAIN;
use coracle_push::serve::{Hosting, Listener, Registry};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::mpsc;

use super::args::ServeArgs;
use super::cluster::Target;
use super::progress::note;
use super::push::{report_outdated, sudo_user};
use crate::cli::choice::Effect;
use crate::cli::client::print_line;
use crate::cli::instance::Lookup;
use crate::cli::runtime;

/// Pushes that have not been printed yet.
const PUSHES_QUEUED: usize = 256;
/// How long the end of the command waits for a cluster that does not respond.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(5);
const NOT_WITHDRAWN: &str =
    "the ConfigMap remains; remove it with `kubectl delete configmap -n kube-public local-registry-hosting`";

/// The signals that end the command.
struct Signals(Vec<Signal>);

impl Signals {
    fn new() -> std::io::Result<Signals> {
        let mut signals = vec![signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?];
        if !ignores_hangup() {
            signals.push(signal(SignalKind::hangup())?);
        }
        Ok(Signals(signals))
    }

    async fn receive(&mut self) {
        futures::future::select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}

/// Whether the command was started as by nohup. SIGHUP is the lowest bit of the mask.
fn ignores_hangup() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_some_and(|mask| mask & 1 == 1)
}

pub fn run(lookup: &Lookup, args: &ServeArgs) -> anyhow::Result<ExitCode> {
    let target = Target::open(lookup, &args.target, Effect::Change)?;
    let mut users = vec![nix::unistd::geteuid().as_raw()];
    users.extend(sudo_user()?.map(|user| user.uid));
    // Each connection of a client needs another to the cluster.
    coracle_node::process::use_all_descriptors();
    runtime()?.block_on(Box::pin(async {
        let listener = Listener::bind(args.port).await?;
        let mut signals = Signals::new()?;
        let hosting = tokio::select! {
            prepared = prepare(&target, args, listener.port()) => prepared?,
            () = signals.receive() => return Ok(ExitCode::SUCCESS),
        };
        tokio::select! {
            () = serve(listener, &target, users) => {}
            () = signals.receive() => {}
        }
        if let Some(hosting) = hosting {
            let withdrawn = tokio::time::timeout(WITHDRAW_TIMEOUT, hosting.withdraw()).await;
            withdrawn.context(NOT_WITHDRAWN)?.context(NOT_WITHDRAWN)?;
        }
        Ok(ExitCode::SUCCESS)
    }))
}

/// Checks that the cluster stores images, and writes the ConfigMap if that was requested.
async fn prepare(target: &Target, args: &ServeArgs, port: u16) -> anyhow::Result<Option<Hosting>> {
    target.remote.check(target.namespace.as_str()).await?;
    if !args.configmap {
        return Ok(None);
    }
    let hosting = Hosting::announce(&target.remote, &target.namespace, port).await?;
    if hosting.has_replaced {
        note("warning: replaced the ConfigMap local-registry-hosting of another `coracle images serve`");
    }
    Ok(Some(hosting))
}

async fn serve(listener: Listener, target: &Target, users: Vec<u32>) {
    let Target { remote, namespace, .. } = target;
    let in_cluster = format!("{DOMAIN}/{}/NAME", namespace.as_str());
    print_line(format_args!("localhost:{}/NAME is {in_cluster}", listener.port()));
    note(format_args!("forwarding to {} until Ctrl-C; pods must name the images {in_cluster}", remote.server()));
    let (pushes, mut pushed) = mpsc::channel(PUSHES_QUEUED);
    let registry = Registry::new(remote.clone(), namespace.clone(), users, pushes);
    let report = async {
        while let Some(image) = pushed.recv().await {
            print_line(format_args!("pushed {}", image.name));
            report_outdated(target, &image).await;
        }
    };
    tokio::join!(listener.serve(registry), report);
}
