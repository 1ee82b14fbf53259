//! `coracle images push`, and the report on the workloads that run another digest of a pushed tag.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use coracle_apimachinery::error_chain::explain;
use coracle_push::engine::SudoUser;
use coracle_push::nodes;
use coracle_push::plan::Plan;
use coracle_push::push::Push;
use coracle_push::remote::Remote;
use coracle_push::source::Source;
use coracle_push::workloads::{self, Pushed, Workload};

use super::args::PushArgs;
use super::cluster::Target;
use super::progress::{self, note};
use crate::cli::choice::Effect;
use crate::cli::client::print_line;
use crate::cli::credentials::account::Account;
use crate::cli::instance::Lookup;
use crate::cli::runtime;
use crate::cli::terminal::{escape, print_error, shell_word};

pub fn run(lookup: &Lookup, args: &PushArgs) -> anyhow::Result<ExitCode> {
    let target = Target::open(lookup, &args.target, Effect::Change)?;
    let plan = plan(&target, args)?;
    runtime()?.block_on(Box::pin(async {
        let remote = &target.remote;
        for warning in plan.warnings.iter().chain(&nodes::warnings(remote, &plan).await) {
            note(format_args!("warning: {warning}"));
        }
        let push = Push::new(&plan);
        let mut pushed = Vec::new();
        let outcome = progress::show(|| format!("pushing: {}", push.progress()), push.run(remote, &mut pushed)).await;
        for image in &pushed {
            print_line(&image.name);
        }
        outcome?;
        note(push.summary());
        if args.restart {
            return restart(remote, &pushed).await;
        }
        for image in &pushed {
            report_outdated(&target, image).await;
        }
        Ok(ExitCode::SUCCESS)
    }))
}

/// A wrong name or an unusable cluster is reported before a large image is exported.
fn plan(Target { remote, namespace, .. }: &Target, args: &PushArgs) -> anyhow::Result<Plan> {
    let chosen = args.name.as_deref().map(|name| namespace.parse(name)).transpose().context("--name")?;
    // This runtime ends before the export, which must be the only thread when it blocks signals.
    runtime()?.block_on(remote.check(chosen.as_ref().map_or(namespace.as_str(), |name| &name.namespace)))?;
    if args.source != Path::new("-") {
        note(format_args!("reading {}", args.source.display()));
    }
    let source = Source::open(&args.source, sudo_user()?.as_ref())?;
    let plan = Plan::new(&source, namespace, args.name.as_deref());
    let plan = plan.with_context(|| format!("cannot push {}", source.origin))?;
    note(format_args!("pushing {} to {}", source.origin, remote.server()));
    Ok(plan)
}

pub fn sudo_user() -> anyhow::Result<Option<SudoUser>> {
    Ok(Account::of_sudo()?.map(|account| SudoUser {
        name: std::env::var("SUDO_USER").unwrap_or_else(|_| account.uid.to_string()),
        uid: account.uid.as_raw(),
        gid: account.gid.as_raw(),
        home: account.home,
    }))
}

/// Lists the workloads that run an older digest of a tag that has moved, with the commands that restart them.
pub async fn report_outdated(target: &Target, image: &Pushed) {
    if !image.may_have_moved {
        return;
    }
    let outdated = match workloads::outdated(&target.remote, image).await {
        Ok(outdated) => outdated,
        Err(error) => return note(format_args!("pods may still run an older {}: {}", image.name, explain(&error))),
    };
    if !outdated.is_empty() {
        note(format_args!("these workloads still run an older {}:", image.name));
    }
    for workload in outdated {
        note(format_args!("  {workload} in {}: {}", workload.namespace, remedy(&workload, target)));
    }
}

fn remedy(workload: &Workload, target: &Target) -> String {
    if !workload.can_restart() {
        return "only a new pod gets the new image".to_owned();
    }
    format!(
        "kubectl rollout restart -n {} {}{}",
        workload.namespace,
        shell_word(&workload.to_string()),
        target.kubectl_flags
    )
}

/// It does not matter whether a tag has moved, since an earlier push may have left pods outdated.
async fn restart(remote: &Remote, pushed: &[Pushed]) -> anyhow::Result<ExitCode> {
    let mut outdated = BTreeSet::new();
    for image in pushed.iter().filter(|image| image.name.tag.is_some()) {
        let found = workloads::outdated(remote, image).await;
        outdated.extend(found.context("the image was pushed, but --restart cannot list the pods")?);
    }
    if outdated.is_empty() {
        note("no workload needs a restart");
    }
    let mut code = ExitCode::SUCCESS;
    for workload in outdated {
        let shown = format!("{workload} in {}", workload.namespace);
        if !workload.can_restart() {
            note(format_args!("{shown} still runs the older image; only a new pod gets the new one"));
        } else if let Err(error) = workload.restart(remote).await {
            print_error(escape(format_args!("{shown} was not restarted: {}", explain(&error))));
            code = ExitCode::FAILURE;
        } else {
            note(format_args!("restarted {shown}"));
        }
    }
    Ok(code)
}
