//! The accidents and chores. Each uses the commands of the guide, and asks those questions that can be answered while it lasts.

use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

use super::firm::{Firm, PASSPHRASE};
use super::plan::{Step, Victim};
use super::questions::{serves_every_row, status_names};
use super::shop::machines_of;
use crate::cluster::full_disk::fill;
use crate::harness::{Background, run};
use crate::recover::{self, END_OF_COMMANDS, printed_for};

pub fn take(firm: &mut Firm, step: Step) {
    match step {
        Step::Backup => back_up(firm),
        Step::FullDisk(victim) => fill_disk(firm, machine_of(firm, victim)),
        Step::DeadMachine(victim) => lose_machine(firm, machine_of(firm, victim)),
        Step::RollingRestart => restart_in_turn(firm),
        Step::LossOfAllMachines => {
            lose_all_machines(firm);
            recover(firm);
        }
    }
}

fn back_up(firm: &mut Firm) {
    firm.backed_up_before = Some(firm.customer.current());
    firm.coracle(0, "volume backup");
    firm.coracle(0, "snapshot save");
}

/// Another program takes all free space.
fn fill_disk(firm: &mut Firm, victim: usize) {
    let has_database = machines_of(firm, "db").contains(&victim);
    let (name, data_dir) = (firm.host(victim).name.clone(), firm.host(victim).data_dir());
    let file = data_dir.join("foreign");
    // Allocating most of the space is much cheaper than writing it.
    let space = nix::sys::statvfs::statvfs(&data_dir).unwrap();
    let length = space.blocks_free() * space.fragment_size() - (64 << 20);
    run(Command::new("fallocate").arg(format!("--length={length}")).arg(&file));
    fill(&file);

    status_names(firm, victim, &["disk-full", "disk-space-low"], "");
    status_names(firm, other_server(firm, victim), &["node-pressure"], &name);
    if !has_database {
        serves_every_row(firm, &machines_but(firm, victim));
    }
    std::fs::remove_file(&file).unwrap();
    let has_room = format!("wait node/{name} --for=condition=DiskPressure=False --timeout=30s");
    firm.until("the pressure has ended", |firm| firm.try_kubectl(&has_room));
}

fn lose_machine(firm: &mut Firm, victim: usize) {
    let has_database = machines_of(firm, "db").contains(&victim);
    let (name, observer) = (firm.host(victim).name.clone(), other_server(firm, victim));
    firm.cut_power(victim);

    let code = if victim == firm.agent { "node-unreachable" } else { "server-unreachable" };
    status_names(firm, observer, &[code], &format!("node {name} is not ready"));
    if !has_database {
        serves_every_row(firm, &machines_but(firm, victim));
    } else if firm.backed_up_before.is_some() {
        status_names(firm, observer, &["volume-node-lost"], "data-db-0");
    }
    firm.restore_power(victim);
}

/// Restarts the service on each machine, which must leave the pods running, and then the application.
fn restart_in_turn(firm: &mut Firm) {
    let container = "-n news get pod db-0 -o jsonpath={.status.containerStatuses[0].containerID}";
    let before = firm.kubectl(container);
    for machine in firm.machines() {
        firm.cluster.hosts[machine].stop();
        if machine == firm.agent {
            status_names(firm, machine, &["agent-stopped"], "");
        } else {
            let name = firm.host(machine).name.clone();
            status_names(firm, other_server(firm, machine), &["server-unreachable"], &name);
        }
        firm.start(machine);
        serves_every_row(firm, &firm.machines());
    }
    firm.kubectl("-n news rollout restart deployment/shop");
    assert_eq!(firm.kubectl(container), before, "the database was restarted, or its status was out of date");
}

/// The agent outlasts the servers for a while.
fn lose_all_machines(firm: &mut Firm) {
    let agent = firm.agent;
    let has_database = machines_of(firm, "db").contains(&agent);
    let has_replica = machines_of(firm, "shop").contains(&agent);
    let servers = firm.servers.clone();
    servers.iter().for_each(|server| firm.disconnect(*server));
    servers.iter().for_each(|server| firm.halt(*server));

    status_names(firm, agent, &["no-server-ready"], "");
    if has_database && has_replica {
        serves_every_row(firm, &[agent]);
    }
    firm.disconnect(agent);
    firm.halt(agent);
    firm.customer.forfeit_since(firm.backed_up_before.expect("the backup comes first"));
}

/// One command on the first machine, and while that waits, the one that it prints for each other machine.
fn recover(firm: &mut Firm) {
    firm.replace_machines();
    let on = |machine: usize, arguments: &[&str]| {
        let mut command = recover::command(firm.host(machine));
        let (first, rest) = arguments.split_at(2);
        command.args(first);
        if machine != firm.agent {
            command.args(firm.access_flags()).env("CORACLE_SNAPSHOT_PASSPHRASE", PASSPHRASE);
        }
        command.args(rest).stdin(Stdio::null());
        command
    };
    let mut first = on(0, &["recover", &firm.destination(), "--", "--node-name", &firm.host(0).name]);
    let mut first = Background(first.stdout(Stdio::piped()).spawn().unwrap());
    let mut lines = BufReader::new(first.0.stdout.take().unwrap()).lines().map(Result::unwrap);
    let printed = Vec::from_iter(lines.by_ref().take_while(|line| !line.starts_with(END_OF_COMMANDS))).join("\n");
    println!("{printed}");
    // The agent comes first, because all volumes wait for it.
    for machine in [firm.agent, firm.servers[1], firm.servers[2]] {
        let (token, arguments) = printed_for(&printed, &firm.host(machine).name);
        run(on(machine, &arguments).env("CORACLE_TOKEN", token));
    }
    lines.for_each(|line| println!("{line}"));
    assert!(first.0.wait().unwrap().success());
    serves_every_row(firm, &firm.machines());
    for machine in firm.machines() {
        recover::stop_service(firm.host(machine));
        firm.start(machine);
    }
}

fn machine_of(firm: &Firm, victim: Victim) -> usize {
    match victim {
        Victim::Leader => firm.cluster.wait_leader(),
        Victim::Database => machines_of(firm, "db")[0],
        Victim::Agent => firm.agent,
    }
}

fn other_server(firm: &Firm, machine: usize) -> usize {
    machines_but(firm, machine)[0]
}

fn machines_but(firm: &Firm, excluded: usize) -> Vec<usize> {
    firm.machines().into_iter().filter(|machine| *machine != excluded).collect()
}
