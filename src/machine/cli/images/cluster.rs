//! The cluster of a command, and `coracle images ls --cluster` and `rm --cluster`.

use std::process::ExitCode;

use coracle_apimachinery::error_chain::explain;
use coracle_common::cluster_images::{DOMAIN, ListedImage, Listing};
use coracle_image_format::format_size;
use coracle_push::name::Namespace;
use coracle_push::remote::Remote;

use super::args::{ListArgs, RemoveArgs, TargetArgs};
use super::progress::note;
use crate::cli::choice::{Effect, Request, choose};
use crate::cli::client::{Output, age, print_line, print_table};
use crate::cli::instance::Lookup;
use crate::cli::runtime;
use crate::cli::terminal::{escape, print_error, print_json, shell_word};

/// The length of a digest in a table, with `sha256:`.
const SHORT_DIGEST: usize = 19;

/// A cluster, and the namespace in it.
pub struct Target {
    pub remote: Remote,
    pub namespace: Namespace,
    /// The flags that lead kubectl to the same cluster, each with a leading blank.
    pub kubectl_flags: String,
}

impl Target {
    /// Sends no request.
    pub fn open(lookup: &Lookup, args: &TargetArgs, effect: Effect) -> anyhow::Result<Target> {
        let choice = choose(&Request::new(lookup, args.kubeconfig.as_deref(), args.context.as_deref(), effect))?;
        let cluster = if choice.is_local { choice.open()? } else { choice.open()?.with_proxies() };
        let namespace = Namespace::choose(args.namespace.as_deref(), cluster.namespace())?;
        let mut kubectl_flags = String::new();
        if let Some(path) = choice.sources.first().filter(|_| choice.is_local || args.kubeconfig.is_some()) {
            kubectl_flags.push_str(&format!(" --kubeconfig {}", shell_word(&path.to_string_lossy())));
        }
        if let Some(context) = &args.context {
            kubectl_flags.push_str(&format!(" --context {}", shell_word(context)));
        }
        Ok(Target { remote: Remote::new(cluster, Box::new(|text| note(text))), namespace, kubectl_flags })
    }
}

pub fn list(lookup: &Lookup, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let Target { remote, namespace, .. } = Target::open(lookup, &args.target, Effect::Read)?;
    let within = if args.all_namespaces { None } else { Some(namespace.as_str()) };
    let listing = runtime()?.block_on(remote.list(within))?;
    match args.output {
        Some(Output::Json) => print_json(&listing)?,
        Some(Output::Table) | None => print_listing(&listing, args.digests),
    }
    Ok(ExitCode::SUCCESS)
}

fn print_listing(listing: &Listing, full_digests: bool) {
    let mut rows = Vec::new();
    for namespace in &listing.namespaces {
        rows.extend(namespace.images.iter().map(|image| row(&namespace.name, image, full_digests)));
    }
    print_table(["IMAGE", "DIGEST", "SIZE", "AGE"], &rows);
    for namespace in &listing.namespaces {
        let (used, quota) = (format_size(namespace.used), format_size(namespace.quota));
        note(format_args!("the namespace {} uses {used} of {quota}", namespace.name));
    }
}

fn row(namespace: &str, image: &ListedImage, full_digest: bool) -> [String; 4] {
    let name = match &image.tag {
        Some(tag) => format!("{DOMAIN}/{namespace}/{}:{tag}", image.repository),
        None => format!("{DOMAIN}/{namespace}/{}@{}", image.repository, image.digest),
    };
    let digest = image.digest.chars().take(if full_digest { usize::MAX } else { SHORT_DIGEST }).collect();
    let pushed = image.pushed.parse::<jiff::Timestamp>().ok();
    let seconds = pushed.map(|time| jiff::Timestamp::now().duration_since(time).as_secs().max(0));
    [name, digest, format_size(image.size), seconds.map(age).unwrap_or_default()]
}

pub fn remove(lookup: &Lookup, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let Target { remote, namespace, .. } = Target::open(lookup, &args.target, Effect::Change)?;
    let names = args.images.iter().map(|text| namespace.parse(text)).collect::<Result<Vec<_>, _>>()?;
    let runtime = runtime()?;
    let mut code = ExitCode::SUCCESS;
    for name in names {
        match runtime.block_on(remote.remove(&name)) {
            Ok(()) => print_line(format_args!("removed {name}")),
            Err(error) if error.status().is_none() => return Err(error.into()),
            Err(error) => {
                print_error(escape(explain(&error)));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}
