//! The status that a server reports of itself and its cluster.

use std::path::Path;
use std::process::ExitCode;

use anyhow::ensure;
use coracle_node::lock::DataDirLock;
use coracle_server::admin::PREFIX;
use coracle_server::admin::member_health::MemberHealth;
use coracle_server::admin::status::StatusView;
use http::Method;

use super::verdict::Verdict;
use crate::cli::client::{Client, Instance, Output, age, print_line, print_table, require_access};
use crate::cli::{rotate_ca, stopped, terminal};

/// For the server on this machine.
pub fn run(instance: &Instance, output: Output) -> anyhow::Result<ExitCode> {
    show(request(instance).or_else(|error| stopped::print(&instance.data_dir, output).and(Err(error)))?, output)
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

pub fn show(status: StatusView, output: Output) -> anyhow::Result<ExitCode> {
    match output {
        Output::Json => terminal::print_json(&status)?,
        Output::Table => print(&status),
    }
    let StatusView { problems, advice, pending, unchecked, .. } = status;
    let verdict = Verdict { problems, advice, unchecked, pending };
    if output == Output::Table {
        verdict.print();
    }
    Ok(verdict.exit_code())
}

fn request(instance: &Instance) -> anyhow::Result<StatusView> {
    // A stopped server writes its kubeconfig again when it starts, so a damaged one is not the cause.
    let client = Client::open(instance);
    let is_server = client.is_ok() || coracle_auth::pki::record::cache_path(&instance.data_dir).exists();
    if is_server {
        require_running(&instance.data_dir)?;
    }
    client?.call(Method::GET, &format!("{PREFIX}status"), &())
}

fn print(status: &StatusView) {
    print_line(format_args!("Server   {} ({}), Coracle {}", status.name, status.address, status.version));
    match status.leader.as_deref() {
        Some(leader) if leader == status.name => print_line(format_args!("Role     {}", status.role)),
        leader => print_line(format_args!("Role     {}, leader: {}", status.role, leader.unwrap_or("unknown"))),
    }
    for view in &status.api_addresses {
        let holder = view.holder.as_deref().unwrap_or("no server");
        print_line(format_args!("API      {}, announced by {holder}", view.address));
        for (server, reason) in &view.ineligible {
            print_line(format_args!("         {server} cannot announce it: {reason}"));
        }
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
    let copies = status.offsite.iter().filter_map(|view| Some((view.age_seconds?, view.last_good.as_ref()?)));
    match copies.min_by_key(|(seconds, _)| *seconds) {
        Some((seconds, copy)) => {
            print_line(format_args!("Backup   last off-site copy: {} old ({})", age(seconds), copy.path.display()));
        }
        None if !status.offsite.is_empty() => print_line("Backup   no off-site copy yet"),
        None => {}
    }
    if let Some(upgrade) = &status.upgrade {
        print_line(format_args!("Upgrade  {}", upgrade.summary()));
    }
    if let Some(emulation) = &status.emulation {
        print_line(format_args!("Version  {emulation}"));
    }
    if let Some(rotation) = &status.rotation {
        let ends = rotation.ends.map(|ends| format!("; the old keys expire at {ends:.0}")).unwrap_or_default();
        print_line(format_args!("Keys     rotating: {}{ends}", rotate_ca::summary(rotation)));
    }
    print_line("");
    let row = |m: &MemberHealth| {
        let role = m.member.role();
        let lag = m.member.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string());
        let clock = m.clock_ahead.map_or_else(|| "-".to_owned(), |ahead| format!("{ahead:+}s"));
        [m.member.name.clone(), m.member.address.clone(), role.to_owned(), lag, clock, m.health.to_string()]
    };
    let rows: Vec<_> = status.members.iter().map(row).collect();
    print_table(["SERVER", "ADDRESS", "ROLE", "LAG", "CLOCK", "HEALTH"], &rows);
    print_line("");
    let parts = status.disk_usage.iter().cloned();
    let rows: Vec<_> =
        parts.map(|part| [part.name, format!("{} MiB", part.used.div_ceil(1 << 20)), part.bound]).collect();
    print_table(["ON DISK", "USED", "LIMIT"], &rows);
    print_line("");
}
