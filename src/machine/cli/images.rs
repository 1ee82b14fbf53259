//! `coracle images`. This file handles the images of this machine, with or without a running server.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`args`] | the subcommands and their flags |
//! | `cluster` | the cluster and its namespace; `ls --cluster` and `rm --cluster` |
//! | `push` | `push`, and the report on outdated workloads |
//! | `purge` | `purge` |
//! | `serve` | `serve` |
//! | `progress` | progress and notes on standard error |

pub mod args;
mod cluster;
mod progress;
mod purge;
mod push;
mod serve;

use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use anyhow::{Context, bail};
use coracle_apimachinery::error_chain::explain;
use coracle_image_format::format_size;
use coracle_images::collect::Thresholds;
use coracle_images::registry::{Credentials, Registries};
use coracle_images::{Collector, ImageStore, Progress, Puller, Requester};
use coracle_volumes::pod_copy;

use self::args::{ImagesArgs, ImagesCommand, PullArgs};
use super::client::Instance;
use super::instance::Lookup;
use super::terminal::{escape, print_error};

/// The image store, in the data directory.
pub(super) const STORE: &str = coracle_images::store::FOLDER;

/// Runs the command.
pub fn run(ImagesArgs { instance, command }: ImagesArgs, lookup: &Lookup) -> anyhow::Result<ExitCode> {
    match command {
        ImagesCommand::Push(args) => push::run(lookup, &args),
        ImagesCommand::Serve(args) => serve::run(lookup, &args),
        ImagesCommand::Purge(args) => purge::run(lookup, &args),
        ImagesCommand::Ls(args) if args.cluster => cluster::list(lookup, &args),
        ImagesCommand::Rm(args) if args.cluster => cluster::remove(lookup, &args),
        ImagesCommand::Ls(args) => list(&open(&instance)?, args.digests),
        ImagesCommand::Import { files } => import(&open(&instance)?, &files),
        ImagesCommand::Pull(args) => {
            let store = Arc::new(open(&instance)?);
            super::runtime()?.block_on(pull(store, args))
        }
        ImagesCommand::Rm(args) if args.prune => {
            prune(&Arc::new(open(&instance)?), &instance.data_dir.join("agent/pods"))
        }
        ImagesCommand::Rm(args) => remove(&open(&instance)?, &args.images),
    }
}

fn open(instance: &Instance) -> anyhow::Result<ImageStore> {
    coracle_agent::reset_umask();
    if !instance.data_dir.exists() {
        bail!(
            "--data-dir {:?}: no such directory; start a server first or specify its data directory. \
             For the images of a kubeconfig's cluster, use `push`, `ls --cluster` and `rm --cluster`",
            instance.data_dir.display()
        );
    }
    coracle_common::room::defer_to(&instance.data_dir);
    let folder = instance.data_dir.join(STORE);
    ImageStore::open(&folder, false).with_context(|| format!("open the image store {}", folder.display()))
}

fn list(store: &ImageStore, digests: bool) -> anyhow::Result<ExitCode> {
    let mut rows = Vec::new();
    for image in store.list()? {
        let id = image.id.strip_prefix("sha256:").unwrap_or(&image.id).to_owned();
        let id = if digests { id } else { id.chars().take(13).collect() };
        let names = if image.repo_tags.is_empty() { &image.repo_digests } else { &image.repo_tags };
        let names = if names.is_empty() { &vec!["<none>".to_owned()] } else { names };
        rows.extend(names.iter().map(|name| (escape(name), id.clone(), format_size(image.size))));
    }
    rows.sort();
    let width = |column: fn(&(String, String, String)) -> &String, title: &str| {
        rows.iter().map(|row| column(row).len()).max().unwrap_or(0).max(title.len())
    };
    let (name, id) = (width(|r| &r.0, "IMAGE"), width(|r| &r.1, "ID"));
    println!("{:name$}  {:id$}  SIZE", "IMAGE", "ID");
    for row in &rows {
        println!("{:name$}  {:id$}  {}", row.0, row.1, row.2);
    }
    Ok(ExitCode::SUCCESS)
}

fn import(store: &ImageStore, files: &[impl AsRef<Path>]) -> anyhow::Result<ExitCode> {
    for (i, file) in files.iter().enumerate() {
        let file = file.as_ref();
        let (file, shown) = match file.to_str() {
            Some("-") => (Path::new("/dev/stdin"), "standard input".to_owned()),
            _ => (file, file.display().to_string()),
        };
        eprintln!("importing {shown} ({} of {})", i + 1, files.len());
        let imported = store.import(file).with_context(|| format!("import {shown}"))?;
        for warning in imported.warnings {
            eprintln!("warning: {}", escape(warning));
        }
        for name in imported.names {
            println!("{}", escape(name));
        }
    }
    eprintln!(
        "note: imported images are only on this node; `coracle images push` makes an image available to all nodes"
    );
    Ok(ExitCode::SUCCESS)
}

/// Pulls one image after the other. They are for all pods, like imported ones.
async fn pull(store: Arc<ImageStore>, args: PullArgs) -> anyhow::Result<ExitCode> {
    let registries = Registries::new(args.registries.options(), args.resolv_conf).map_err(anyhow::Error::msg)?;
    for warning in registries.warnings() {
        eprintln!("coracle: warning: registries.yaml: {warning}");
    }
    let puller = Puller::new(store, Arc::new(registries));
    let credentials = match &args.username {
        Some(username) => {
            let secret = std::io::read_to_string(std::io::stdin()).context("read the password from standard input")?;
            let secret = secret.trim_end_matches(['\r', '\n']).to_owned();
            vec![Credentials { username: username.clone(), secret }]
        }
        None => Vec::new(),
    };
    let mut code = ExitCode::SUCCESS;
    for image in &args.images {
        let progress = Progress::default();
        let pull = puller.pull(image, Requester::Administrator(&credentials), &progress);
        match show_progress(image, &progress, pull).await {
            Ok(pulled) => println!("{}", pulled.repo_digests.first().unwrap_or(&pulled.id)),
            Err(error) => {
                print_error(escape(explain(&error)));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}

/// Shows on standard error how far a pull is until it ends.
pub(super) async fn show_progress<T>(image: &str, progress: &Progress, pull: impl Future<Output = T>) -> T {
    progress::show(|| describe(image, progress), pull).await
}

fn describe(image: &str, progress: &Progress) -> String {
    let [received, total] = [&progress.received, &progress.total].map(|bytes| bytes.load(Ordering::Relaxed));
    let [complete, layers] = [&progress.complete, &progress.layers].map(|layers| layers.load(Ordering::Relaxed));
    if layers == 0 {
        return format!("pulling {image}");
    }
    format!("pulling {image}: {} of {}, {complete} of {layers} layers", format_size(received), format_size(total))
}

/// The copies of the pods also cover a node that is stopped. The node deletes the layers once no container has them.
fn prune(store: &Arc<ImageStore>, pods: &Path) -> anyhow::Result<ExitCode> {
    for folder in pods.try_exists()?.then(|| pods.read_dir()).transpose()?.into_iter().flatten() {
        let folder = folder?.path();
        let Some(spec) = pod_copy::load_copy(&folder).and_then(|pod| pod.spec) else {
            // An imported image cannot be pulled again.
            anyhow::ensure!(!folder.is_dir(), "cannot read the pod in {}; nothing was removed", folder.display());
            continue;
        };
        let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten()).map(|it| &it.image);
        let ephemeral = spec.ephemeral_containers.iter().flatten().map(|it| &it.image);
        let volumes = spec.volumes.iter().flatten().filter_map(|it| it.image.as_ref()).map(|it| &it.reference);
        for name in containers.chain(ephemeral).chain(volumes).flatten() {
            if let Some(image) = store.find(name)? {
                store.hold(&image.id, &image.id)?;
            }
        }
    }
    let before = store.list()?;
    Collector::new(store.clone(), Thresholds::default()).remove_unused()?;
    let mut removed = Vec::new();
    for image in before {
        if store.find(&image.id)?.is_none() {
            removed.extend(if image.repo_tags.is_empty() { vec![image.id] } else { image.repo_tags });
        }
    }
    if removed.is_empty() {
        eprintln!("there are no unused images to remove");
    }
    for name in removed {
        println!("removed {}", escape(name));
    }
    Ok(ExitCode::SUCCESS)
}

fn remove(store: &ImageStore, images: &[String]) -> anyhow::Result<ExitCode> {
    let mut code = ExitCode::SUCCESS;
    for image in images {
        match store.remove(image) {
            Ok(_) => println!("removed {image}"),
            Err(error) => {
                print_error(format_args!("{image}: {}", explain(&error)));
                code = ExitCode::FAILURE;
            }
        }
    }
    Ok(code)
}
