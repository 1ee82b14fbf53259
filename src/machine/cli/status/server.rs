//! The status that a server reports of itself and its cluster.

use std::path::Path;
use std::process::ExitCode;

use anyhow::ensure;
use coracle_common::endpoint::Endpoint;
use coracle_common::status::members::{Health, MemberHealth};
use coracle_diagnosis::status::{OVERVIEW, StatusView};
use coracle_node::lock::DataDirLock;
use coracle_server::admin::endpoints;

use super::verdict::Verdict;
use super::{Detail, StatusArgs, basis, overview, paths};
use crate::cli::client::{Client, Instance, Output, age, print_line, print_table, require_access};
use crate::cli::{backup, rotate_ca, stopped, terminal};

/// For the server on this machine.
pub fn run(args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let print_causes = |error| stopped::print(&args.instance.data_dir, args.output).and(Err(error));
    show(&request(&args.instance, args.output).or_else(print_causes)?, args)
}

/// The request. Only the text shows nodes and workloads.
pub fn endpoint(output: Output) -> Endpoint<(), StatusView> {
    match output {
        Output::Json => endpoints::STATUS,
        Output::Table => endpoints::STATUS.query(&format!("{OVERVIEW}=true")),
    }
}

/// Prints the known causes of a failed request to the server on this machine, and returns the most specific error.
pub fn fail(Instance { data_dir, .. }: &Instance, output: Output, error: anyhow::Error) -> anyhow::Result<ExitCode> {
    if require_access(data_dir).is_ok() {
        stopped::print(data_dir, output)?;
        require_running(data_dir)?;
    }
    Err(error)
}

fn require_running(data_dir: &Path) -> anyhow::Result<()> {
    ensure!(DataDirLock::holder(data_dir).is_some(), "no server is running in {}; start it first", data_dir.display());
    Ok(())
}

pub fn show(status: &StatusView, args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let StatusView { problems, advice, pending, unchecked, .. } = status.clone();
    let verdict = Verdict { problems, advice, unchecked, pending };
    match args.output {
        Output::Json => terminal::print_json(status)?,
        Output::Table => {
            verdict.print();
            print_line("");
            let has_workloads = status.overview.as_ref().is_some_and(|overview| !overview.namespaces.is_empty());
            if verdict.problems.is_empty() && has_workloads {
                basis::of_cluster(status.traffic_totals).into_iter().for_each(print_line);
                print_line("");
            }
            print(status, args.detail());
        }
    }
    Ok(verdict.exit_code())
}

fn request(instance: &Instance, output: Output) -> anyhow::Result<StatusView> {
    // A stopped server writes its kubeconfig again when it starts, so a damaged one is not the cause.
    let client = Client::open(instance);
    let is_server = client.is_ok() || coracle_auth::pki::record::cache_path(&instance.data_dir).exists();
    if is_server {
        require_running(&instance.data_dir)?;
    }
    client?.without_waiting().invoke(endpoint(output))
}

fn print(status: &StatusView, detail: Detail) {
    if let Some(overview) = &status.overview {
        overview::print(overview, detail);
    }
    paths::print(&status.paths, &status.members, detail);
    if detail == Detail::Verbose || status.members.iter().any(|member| member.health != Health::Ready) {
        print_members(status);
        print_line("");
    }
    print_summary(status);
    match detail {
        Detail::Summary => print_line("Add --verbose to see the servers, the disk, the clock and the certificates."),
        Detail::Verbose => print_internals(status),
    }
}

/// This server, and what the administrator has set up or started.
fn print_summary(status: &StatusView) {
    print_line(format_args!("Server   {} ({}), Coracle {}", status.name, status.address, status.version));
    if status.members.len() > 1 {
        let ready = status.members.iter().filter(|member| member.health == Health::Ready).count();
        let leader = status.leader.as_deref().unwrap_or("unknown");
        print_line(format_args!("Servers  {ready} of {} ready, leader: {leader}", status.members.len()));
    }
    for view in &status.api_addresses {
        let holder = view.holder.as_deref().unwrap_or("no server");
        print_line(format_args!("API      {}, announced by {holder}", view.address));
        for (server, reason) in &view.ineligible {
            print_line(format_args!("         {server} cannot announce it: {reason}"));
        }
    }
    if let Some(view) = &status.backup {
        print_line(backup::status_line(view, jiff::Timestamp::now()));
    }
    if let Some(upgrade) = &status.upgrade {
        print_line(format_args!("Upgrade  {}", upgrade.summary()));
    }
    if let Some(rotation) = &status.rotation {
        let ends = rotation.ends.map(|ends| format!("; the old keys expire at {ends:.0}")).unwrap_or_default();
        print_line(format_args!("Keys     rotating: {}{ends}", rotate_ca::summary(rotation)));
    }
}

fn print_members(status: &StatusView) {
    let row = |m: &MemberHealth| {
        let role = m.member.role();
        let lag = m.member.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string());
        let clock = m.clock_ahead.map_or_else(|| "-".to_owned(), |ahead| format!("{ahead:+}s"));
        [m.member.name.clone(), m.member.address.clone(), role.to_owned(), lag, clock, m.health.to_string()]
    };
    let rows: Vec<_> = status.members.iter().map(row).collect();
    print_table(["SERVER", "ADDRESS", "ROLE", "LAG", "CLOCK", "HEALTH"], &rows);
}

fn print_internals(status: &StatusView) {
    match status.leader.as_deref() {
        Some(leader) if leader == status.name => print_line(format_args!("Role     {}", status.role)),
        leader => print_line(format_args!("Role     {}, leader: {}", status.role, leader.unwrap_or("unknown"))),
    }
    let sync = status.disk.sync_microseconds.map_or_else(
        || "not writable".to_owned(),
        |took| format!("a durable write takes {}.{} ms", took / 1000, took % 1000 / 100),
    );
    print_line(format_args!("Disk     {} of {} MiB free, {sync}", status.disk.free >> 20, status.disk.size >> 20));
    print_line(format_args!("Clock    {}", status.clock));
    let next = status.certificates.iter().min_by_key(|certificate| certificate.seconds_left);
    if let Some(next) = next {
        print_line(format_args!("Certs    next expiry: {} ({})", age(next.seconds_left), next.name));
    }
    print_line("");
    let parts = status.disk_usage.iter().cloned();
    let rows: Vec<_> =
        parts.map(|part| [part.name, format!("{} MiB", part.used.div_ceil(1 << 20)), part.bound]).collect();
    print_table(["ON DISK", "USED", "LIMIT"], &rows);
}
