//! The choice of the cluster, and `coracle images ls --cluster` and `rm --cluster`.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use coracle_apimachinery::error_chain::explain;
use coracle_auth::pki::files::ADMIN;
use coracle_common::cluster_images::{DOMAIN, ListedImage, Listing};
use coracle_dashboard::cluster::Cluster;
use coracle_images::format_size;
use coracle_push::name::Namespace;
use coracle_push::remote::Remote;

use super::args::{ListArgs, RemoveArgs, TargetArgs};
use super::progress::note;
use crate::cli::client::{Instance, Output, age, print_line, print_table};
use crate::cli::dashboard::kubeconfigs;
use crate::cli::terminal::{escape, print_error, print_json, shell_word};
use crate::cli::{kubectl, runtime};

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
    /// Chooses the cluster that `coracle kubectl` would use, unless flags name another. It sends no request.
    pub fn open(instance: &Instance, args: &TargetArgs) -> anyhow::Result<Target> {
        let own = kubectl::kubeconfig_of(&instance.data_dir);
        let own_path = own.as_ref().ok().cloned();
        let paths = match &args.kubeconfig {
            None if args.names_instance => vec![own?],
            named => kubeconfigs(named.as_deref(), &instance.data_dir).map_err(mention_sudo)?,
        };
        let own_path = own_path.filter(|own| args.kubeconfig.is_none() && paths == [own.as_path()]);
        let cluster = open_cluster(paths, args.context.as_deref(), own_path.is_some()).map_err(mention_sudo)?;
        let namespace = Namespace::choose(args.namespace.as_deref(), cluster.namespace())?;
        let mut kubectl_flags = String::new();
        if let Some(path) = args.kubeconfig.as_ref().or(own_path.as_ref()) {
            kubectl_flags.push_str(&format!(" --kubeconfig {}", shell_word(&path.to_string_lossy())));
        }
        if let Some(context) = &args.context {
            kubectl_flags.push_str(&format!(" --context {}", shell_word(context)));
        }
        Ok(Target { remote: Remote::new(cluster, Box::new(|text| note(text))), namespace, kubectl_flags })
    }
}

/// `is_own` means that the file is that of the server on this machine, which is reached without a proxy.
fn open_cluster(paths: Vec<PathBuf>, context: Option<&str>, is_own: bool) -> anyhow::Result<Cluster> {
    let open = |context| Cluster::open(paths.clone(), context);
    let opened = match context {
        // `coracle kubectl config use-context` changes the server's file, and must not redirect the command.
        None if is_own => open(Some(ADMIN.context)).or_else(|_| open(None)),
        context => open(context),
    };
    let files: Vec<_> = paths.iter().map(|path| path.display().to_string()).collect();
    let cluster = opened.with_context(|| format!("the kubeconfig {} cannot be used", files.join(", ")))?;
    Ok(if is_own { cluster } else { cluster.with_proxies() })
}

fn mention_sudo(error: anyhow::Error) -> anyhow::Error {
    if std::env::var_os("SUDO_UID").is_none() {
        return error;
    }
    anyhow::anyhow!("{}; to use your own ~/.kube/config, run the command without sudo", explain(error.as_ref()))
}

pub fn list(instance: &Instance, args: &ListArgs) -> anyhow::Result<ExitCode> {
    let Target { remote, namespace, .. } = Target::open(instance, &args.target)?;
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

pub fn remove(instance: &Instance, args: &RemoveArgs) -> anyhow::Result<ExitCode> {
    let Target { remote, namespace, .. } = Target::open(instance, &args.target)?;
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
