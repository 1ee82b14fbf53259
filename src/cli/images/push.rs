//! `coracle images push`, and the report on the workloads that run another digest of a pushed tag.

use std::collections::BTreeSet;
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

use super::args::{PushArgs, TargetArgs};
use super::cluster::Target;
use super::progress::{self, note};
use crate::cli::client::{Instance, print_line};
use crate::cli::credentials::account::Account;
use crate::cli::runtime;
use crate::cli::terminal::{escape, print_error, shell_word};

pub fn run(instance: &Instance, args: &PushArgs) -> anyhow::Result<ExitCode> {
    let Target { remote, namespace } = Target::open(instance, &args.target)?;
    // A mistake in the name is reported before a large image is exported.
    args.name.as_deref().map(|name| namespace.parse(name)).transpose().context("--name")?;
    let source = Source::open(&args.source, sudo_user()?.as_ref())?;
    let plan = Plan::new(&source, &namespace, args.name.as_deref());
    let plan = plan.with_context(|| format!("cannot push {}", source.origin))?;
    for warning in &plan.warnings {
        note(format_args!("warning: {warning}"));
    }
    note(format_args!("pushing {} to {}", source.origin, remote.server()));
    runtime()?.block_on(Box::pin(async {
        let push = Push::new(&plan);
        let pushed = progress::show(|| format!("pushing: {}", push.progress()), push.run(&remote)).await?;
        for warning in nodes::warnings(&remote, &plan).await {
            note(format_args!("warning: {warning}"));
        }
        note(push.summary());
        for image in &pushed {
            print_line(&image.name);
        }
        if args.restart {
            return restart(&remote, &pushed).await;
        }
        for image in &pushed {
            report_outdated(&remote, image, &args.target).await;
        }
        Ok(ExitCode::SUCCESS)
    }))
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
pub async fn report_outdated(remote: &Remote, image: &Pushed, target: &TargetArgs) {
    if !image.may_have_moved {
        return;
    }
    let outdated = match workloads::outdated(remote, image).await {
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

fn remedy(workload: &Workload, target: &TargetArgs) -> String {
    if !workload.can_restart() {
        return "only a new pod gets the new image".to_owned();
    }
    let mut command =
        format!("kubectl rollout restart -n {} {}", workload.namespace, shell_word(&workload.to_string()));
    if let Some(path) = &target.kubeconfig {
        command.push_str(&format!(" --kubeconfig {}", shell_word(&path.to_string_lossy())));
    }
    if let Some(context) = &target.context {
        command.push_str(&format!(" --context {}", shell_word(context)));
    }
    command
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
