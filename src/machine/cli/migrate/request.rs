//! From the arguments to a confirmed request. Nothing here changes the machine or the cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::error_chain::explain;
use coracle_common::child;
use coracle_common::join::JoinToken;
use coracle_migrate::installation::{Installation, Role};
use coracle_migrate::network::Ingress;
use coracle_migrate::network::K3sNetwork;
use coracle_migrate::paths::data_dir;
use coracle_migrate::report::Report;
use coracle_migrate::source::Source;
use coracle_migrate::switch::journal::{Journal, Progress, Request};
use coracle_migrate::switch::machines::{self, Machine, OFFER, Offer, Serving};
use coracle_migrate::switch::rendezvous::{self, Distribution, Secret};
use coracle_migrate::switch::step::Step;
use coracle_migrate::switch::{applications, memory, service};
use coracle_migrate::worker::{coracle_client, k3s_kubeconfig, lost_changes, names};
use coracle_migrate::{containers, datastore, keys, storage};

use super::progress::print_lines;
use super::{MigrateArgs, check, preflight, settings};
use crate::cli::terminal;

/// How long a real revert may take to withdraw the offer after k3s has started.
const WITHDRAWAL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const WRONG_SECRET: &str =
    "--secret belongs to no current migration: copy the command from `coracle migrate --status` on the first server";
const UNKNOWN_LOSS: &str = "k3s will have none of the API changes since the migration, and may repeat Jobs.";

/// `coracle migrate`, with or without `--join`.
pub async fn begin(args: &MigrateArgs) -> anyhow::Result<Request> {
    let k3s = settings::find()?.context("this machine has no k3s service: run the command on a k3s server")?;
    // Reading all objects will inflate it.
    let memory = memory::of_k3s(&k3s);
    let mut report = Report::default();
    let secret = args.secret.clone().unwrap_or_else(Secret::generate);
    let (address, offer, token) = match args.join {
        Some(address) => {
            let offer = find_offer(&k3s, address, &secret).await?;
            let plan = check::this_machine(&k3s, &mut report).await?;
            offer.network.check_ports(Ingress::Undecided, &mut report)?;
            let token = match &args.token {
                Some(token) => JoinToken::parse(token).context("--token").map(|_| token.trim().to_owned())?,
                None => keys::join_token(&k3s, plan.k3s_token()).context("find a join token (or set --token)")?,
            };
            (address, offer, Some(token))
        }
        None => {
            ensure!(k3s.role == Role::Server, "this is an agent: begin on a server, which prints the command for it");
            let source = Source::open(std::slice::from_ref(&k3s.kubeconfig)).await.context("connect to k3s")?;
            let address = own_address(&source, &k3s).await?;
            let network = settings::plan(&k3s, &mut report)?.network();
            report = check::report(&source, Some(&k3s), &args.allow_storage_driver).await?;
            let storage = Some(storage::announced(&report));
            (address, Offer { id: secret.id(), first: k3s.node_name.clone(), network, storage }, None)
        }
    };
    let datastore = if args.join.is_none() { settings::datastore(&k3s)? } else { None };
    print_lines(&report);
    ensure!(!report.is_blocked(), "the migration is blocked; nothing was changed");
    print_lines("The migration is experimental: it has never been tried on k3s's own binary. Back up k3s first.");
    terminal::consent(args.yes, "The pods of this machine will restart under Coracle.")?;
    Ok(Request::Begin(Box::new(Journal {
        step: Step::Prepare,
        reached: Step::Prepare,
        k3s,
        offer,
        address,
        secret,
        token,
        allowed_drivers: args.allow_storage_driver.clone(),
        timeout: args.timeout,
        progress: Progress { memory, datastore, ..Progress::default() },
    })))
}

/// Also verifies that this server can be the first.
async fn own_address(source: &Source, k3s: &Installation) -> anyhow::Result<SocketAddr> {
    let (all, endpoints) = (Machine::list(source.client()).await?, machines::endpoints(source.client()).await?);
    let mut offers = all.iter().filter_map(|machine| machine.offer.as_ref());
    if let Some(Offer { first, .. }) = offers.find(|offer| offer.first != k3s.node_name) {
        bail!(
            "the migration has begun on {first}, where `coracle migrate --status` prints the command for this machine\n\
             If that server is lost, run: kubectl annotate nodes --all {OFFER}-"
        );
    }
    let servers = 1 + all.iter().filter(|machine| machine.is_server && machine.name != k3s.node_name).count();
    ensure!(
        endpoints.len() <= servers,
        "one of the API servers {endpoints:?} has no Node, so it cannot take part: stop and disable it, or restart it \
         without --disable-agent"
    );
    let own = all.iter().find(|machine| machine.name == k3s.node_name);
    let ip = own.map_or(endpoints.first().copied().filter(|_| servers == 1), |own| own.api_address(&endpoints));
    let ip =
        ip.with_context(|| format!("there is no Node {} with an address: begin on another server", k3s.node_name))?;
    Ok(SocketAddr::new(ip, k3s.port))
}

async fn find_offer(k3s: &Installation, address: SocketAddr, secret: &Secret) -> anyhow::Result<Offer> {
    let own = Machine::get(&machines::client(k3s_kubeconfig(k3s), Some(address)), &k3s.node_name).await;
    let own =
        own.with_context(|| format!("read the Node {} from {address} (retry if it is switching)", k3s.node_name))?;
    ensure!(
        own.is_server == (k3s.role == Role::Server),
        "the labels of the Node {} do not match its role: all servers, and only they, must have \
         node-role.kubernetes.io/control-plane or /etcd",
        own.name
    );
    own.offer.filter(|offer| offer.id == secret.id() && offer.first != k3s.node_name).context(WRONG_SECRET)
}

/// `--revert --join`, which suits every machine. An agent that has not moved gets a journal for the revert alone.
pub async fn join_revert(
    journal: Option<&Journal>,
    address: SocketAddr,
    args: &MigrateArgs,
) -> anyhow::Result<Option<Request>> {
    let secret = args.secret.clone().context("--join requires --secret")?;
    match journal {
        Some(journal) if journal.offer.id != secret.id() => ensure!(journal.step.is_final(), WRONG_SECRET),
        Some(journal) if journal.step != Step::RolledBack => return revert(journal, args).await,
        _ => {}
    }
    let k3s = settings::find()?.filter(|k3s| k3s.role == Role::Agent);
    let k3s = k3s.context(
        "this machine has not moved, and has no k3s agent; if it joined later, uninstall Coracle and delete its Node",
    )?;
    ensure!(
        args.without.is_empty(),
        "--without: if the first server is lost, turn this machine off until k3s runs again"
    );
    let own = rendezvous::Report { node: k3s.node_name.clone(), stopped: None };
    let offer = if runs_k3s(&k3s, address).await {
        bail!("{address} runs k3s; if it went back without this machine, reboot this machine");
    } else if rendezvous::report(address, &secret, &own).await.is_some_and(|it| it.stop == Distribution::Coracle) {
        // There is no API to read the offer from, and the network of this machine stays as it is.
        Offer { id: secret.id(), first: address.to_string(), network: K3sNetwork::default(), storage: None }
    } else {
        find_offer(&k3s, address, &secret).await?
    };
    let mut report = Report::default();
    preflight::check(&k3s, &mut report);
    containers::check(&k3s, &mut report).await;
    ensure!(
        !report.is_blocked(),
        "{report}\nNothing was changed. Or turn this machine off, and add --without {} on the first server.",
        k3s.node_name
    );
    Ok(Some(Request::Begin(Box::new(Journal {
        step: Step::GatherRevert,
        reached: Step::Prepare,
        k3s,
        offer,
        address,
        secret,
        token: None,
        allowed_drivers: Vec::new(),
        timeout: args.timeout,
        progress: Progress { has_seen_coracle: true, ..Progress::default() },
    }))))
}

/// `--cancel-revert`.
pub fn cancel_revert(journal: &Journal) -> anyhow::Result<Request> {
    ensure!(
        journal.step != Step::AwaitMachines,
        "Coracle has stopped, so it is too late to cancel: complete the revert (see --status), and migrate again"
    );
    ensure!(journal.step == Step::GatherRevert, "no revert is waiting here: {}", journal.step.description());
    Ok(Request::CancelRevert)
}

/// `--revert`; `None` if it is done already.
pub async fn revert(journal: &Journal, args: &MigrateArgs) -> anyhow::Result<Option<Request>> {
    const FINISHED: &str = "the migration was finished, so there is no way back";
    ensure!(journal.step < Step::Release, FINISHED);
    if journal.step.is_final() {
        return Ok(None);
    }
    check_without(journal, args).await?;
    let accepted_storage = BTreeSet::from_iter(args.accept_stale_storage.iter().cloned());
    if args.without.contains(&journal.offer.first) || Box::pin(first_runs_stray_k3s(journal)).await {
        storage::verify_without_first(journal, &accepted_storage)?;
    }
    let mut confirmed = (!args.yes).then(BTreeSet::new);
    if journal.has_started() && journal.step <= Step::GatherRevert {
        let client = coracle_client(journal);
        if machines::probe(&client).await == Serving::Api(Distribution::Coracle) {
            // Any server may have finished it for the cluster.
            let own = Machine::get(&client, &journal.k3s.node_name).await;
            ensure!(own.ok().is_none_or(|own| own.has(&journal.offer)), FINISHED);
        }
        if journal.is_first() {
            verify_datastore(journal)?;
            storage::verify(journal, client, data_dir(), &accepted_storage).await?;
            confirmed = confirm_changes(journal, args).await?;
        } else if args.without.contains(&journal.offer.first) {
            terminal::consent(args.yes, UNKNOWN_LOSS)?;
        }
    }
    Ok(Some(Request::Revert { without: args.without.clone(), timeout: args.timeout, confirmed, accepted_storage }))
}

fn verify_datastore(journal: &Journal) -> anyhow::Result<()> {
    // An earlier release has recorded neither the datastore nor the cluster.
    let found = match &journal.progress.datastore {
        None if journal.progress.cluster_uid.is_none() => settings::datastore(&journal.k3s).unwrap_or_default(),
        recorded => recorded.clone(),
    };
    if let Some(found) = found {
        found.verify(&journal.k3s.data_dir, datastore::COPY.as_ref())?;
    }
    Ok(())
}

/// This machine would follow a k3s that was started by hand on the first server, although no revert was verified there.
async fn first_runs_stray_k3s(journal: &Journal) -> bool {
    let has_switched = (Step::AwaitServers..=Step::Migrated).contains(&journal.step);
    if journal.is_first() || !has_switched || !runs_k3s(&journal.k3s, journal.address).await {
        return false;
    }
    let k3s = machines::client(k3s_kubeconfig(&journal.k3s), Some(journal.address));
    let withdrawal = async {
        while !Machine::get(&k3s, &journal.k3s.node_name).await.is_ok_and(|own| !own.has(&journal.offer)) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(WITHDRAWAL_TIMEOUT, withdrawal).await.is_err()
}

async fn check_without(journal: &Journal, args: &MigrateArgs) -> anyhow::Result<()> {
    for name in &args.without {
        let first = &journal.offer.first;
        ensure!(args.revert || !journal.is_server(), "--without {name}: to finish without it, delete its Node");
        ensure!(journal.is_first() || name == first, "--without {name}: this machine waits only for {first}");
        let known = &journal.progress.machines;
        let exists = async || name != first && Machine::get(&coracle_client(journal), name).await.is_ok();
        ensure!(
            !journal.is_first() || known.contains(name) || exists().await,
            "--without {name}: expected one of the other machines, {known:?}"
        );
    }
    Ok(())
}

/// Returns [`Progress::confirmed`].
async fn confirm_changes(journal: &Journal, args: &MigrateArgs) -> anyhow::Result<Option<BTreeSet<String>>> {
    let changes = lost_changes(journal).await.inspect(|changes| print_lines(changes));
    match &changes {
        Ok(changes) if changes.needs_confirmation() => terminal::consent(args.yes, "The marked changes will be lost.")?,
        Ok(_) => terminal::consent_if_attended(args.yes, "All pods will restart under k3s.")?,
        Err(error) => {
            terminal::print_error(format_args!("failed to list the changes: {}", explain(error.as_ref())));
            terminal::consent(args.yes, UNKNOWN_LOSS)?;
        }
    }
    Ok(changes.ok().filter(|_| !args.yes).map(|changes| changes.critical()))
}

/// `--finish`; `None` if it has begun already.
pub async fn finish(journal: &Journal, args: &MigrateArgs) -> anyhow::Result<Option<Request>> {
    if journal.step >= Step::Release {
        return Ok(None);
    }
    ensure!(journal.step == Step::Migrated, "there is nothing to finish now: {}", journal.step.description());
    check_without(journal, args).await?;
    let ready = service::run("coracle ready", child::command(std::env::current_exe()?).arg("ready"));
    ready.context("k3s is kept while Coracle does not work here")?;
    let mut volumes = volumes_to_spare(journal, args).await?;
    if !args.yes {
        let consequence = "k3s's datastore, images and service will be deleted, and the cluster cannot go back.";
        terminal::consent(false, consequence)?;
        // Others may have been created while the question was open.
        volumes.extend(volumes_to_spare(journal, args).await?);
    }
    Ok(Some(Request::Finish { volumes }))
}

/// Also verifies that the cluster lets this machine finish.
async fn volumes_to_spare(journal: &Journal, args: &MigrateArgs) -> anyhow::Result<Vec<PathBuf>> {
    let (client, name, first) = (coracle_client(journal), &journal.k3s.node_name, &journal.offer.first);
    let mut volumes = Vec::new();
    if journal.is_server() {
        let all = Machine::list(&client).await?;
        let pending = names(all.iter().filter(|machine| machine.is_pending).map(|machine| &machine.name));
        ensure!(pending.is_empty(), "k3s still runs on {pending}: move these machines, or delete their Nodes");
        volumes = applications::host_paths_on(&client, name).await?;
        let persistent = Source::of(client).await?.list("/api/v1/persistentvolumes").await?;
        volumes.extend(persistent.iter().flat_map(applications::host_paths));
    } else if !args.without.contains(first) {
        let own = Machine::get(&client, name).await;
        let own = own.with_context(|| format!("check that the cluster has finished (--without {first} skips this)"))?;
        ensure!(
            !own.has(&journal.offer),
            "the cluster can still go back: run `coracle migrate --finish` on a server first"
        );
        volumes = applications::host_paths_on(&client, name).await?;
    }
    Ok(volumes)
}

pub async fn runs_k3s(k3s: &Installation, server: SocketAddr) -> bool {
    machines::probe(&machines::client(k3s_kubeconfig(k3s), Some(server))).await == Serving::Api(Distribution::K3s)
}
