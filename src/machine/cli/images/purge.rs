//! `coracle images purge`.

use std::process::ExitCode;

use coracle_common::cluster_images::{KeptCopy, KeptFor, Purge};
use coracle_push::name::Name;

use super::args::PurgeArgs;
use super::cluster::Target;
use super::progress::note;
use crate::cli::choice::Effect;
use crate::cli::client::print_line;
use crate::cli::instance::Lookup;
use crate::cli::runtime;
use crate::cli::terminal::{consent, escape, print_error};

pub fn run(lookup: &Lookup, args: &PurgeArgs) -> anyhow::Result<ExitCode> {
    let Target { remote, namespace, .. } = Target::open(lookup, &args.target, Effect::Change)?;
    let name = namespace.parse(&args.image)?;
    let runtime = runtime()?;
    let plan = runtime.block_on(remote.plan_purge(&name))?;
    let images: Vec<String> = plan.digests.iter().map(|digest| by_digest(&name, digest)).collect();
    let what = format!("{}{}", images.join(", "), tags(&plan));
    consent(args.yes, &escape(format!("{what} will be erased for good; no snapshot brings it back.")))?;

    let mut code = ExitCode::SUCCESS;
    let mut earlier = Vec::new();
    for (digest, image) in plan.digests.iter().zip(&images) {
        let purge = runtime.block_on(remote.purge(&name, digest))?;
        print_report(image, &purge);
        let remains = remains(&purge);
        if !remains.is_empty() {
            let remedy = format!("`coracle images purge {image}` checks again");
            print_error(format_args!(
                "the image is removed for good, but copies remain:\n{}\n{remedy}",
                remains.join("\n")
            ));
            code = ExitCode::FAILURE;
        }
        earlier = purge.earlier;
    }
    if !earlier.is_empty() {
        note(format_args!("these replaced or removed images are not purged: {}", escape(earlier.join(", "))));
    }
    Ok(code)
}

fn by_digest(name: &Name, digest: &str) -> String {
    Name { tag: None, digest: Some(digest.to_owned()), ..name.clone() }.to_string()
}

fn tags(purge: &Purge) -> String {
    if purge.tags.is_empty() { String::new() } else { format!(" (tags: {})", purge.tags.join(", ")) }
}

fn print_report(image: &str, purge: &Purge) {
    let Purge { erased_files, shared_files, copies, .. } = purge;
    print_line(format_args!("{image}{} is removed", tags(purge)));
    if !purge.servers.is_empty() {
        let count =
            if *erased_files == 0 { "no files to erase".to_owned() } else { format!("files erased: {erased_files},") };
        print_line(format_args!("{count} on the servers {}", purge.servers.join(", ")));
    }
    let holders = copies.kept.iter().filter(|copy| copy.reason != KeptFor::NoRecord).count();
    print_line(format_args!("nodes without a copy: {}", copies.nodes.saturating_sub(holders)));
    if *shared_files > 0 {
        print_line(format_args!("files that stay: {shared_files}, used by {}", purge.shared_with.join(", ")));
    }
    if let Some(place) = &purge.backup {
        print_line(format_args!("the earlier backups in {place} keep it, because the servers may not delete there"));
    }
    for copy in copies.kept.iter().filter(|copy| is_other_image(copy)) {
        print_line(describe(copy));
    }
}

/// The places from which the image should have gone, but has not.
fn remains(purge: &Purge) -> Vec<String> {
    let servers = purge
        .missing_servers
        .iter()
        .map(|failure| format!("{failure}; it erases the files when it is back and runs this release"));
    let nodes = purge.copies.missing_nodes.iter().map(|node| {
        format!("node {node} has not confirmed it; it deletes its copy when it is back and runs this release")
    });
    let kept = purge.copies.kept.iter().filter(|copy| !is_other_image(copy));
    servers.chain(nodes).chain(kept.map(describe)).collect()
}

fn is_other_image(copy: &KeptCopy) -> bool {
    matches!(copy.reason, KeptFor::OtherName | KeptFor::NoRecord)
}

fn describe(KeptCopy { node, image, reason }: &KeptCopy) -> String {
    let why = match reason {
        KeptFor::Pods(pods) if pods.is_empty() => {
            "until the pods of other namespaces that use it are deleted".to_owned()
        }
        KeptFor::Pods(pods) => format!("until the pods that use it are deleted: {}", pods.join(", ")),
        KeptFor::OtherName => "because the same image has another name".to_owned(),
        KeptFor::NoRecord => {
            format!(
                "of {image}, which the cluster does not know and which may share layers; `coracle images rm` there deletes it"
            )
        }
        KeptFor::Administrator => format!("because it was imported there; run `coracle images rm {image}` on it"),
    };
    format!("node {node} keeps its copy {why}")
}
