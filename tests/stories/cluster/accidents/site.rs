//! Servers and an agent with disks and binaries of their own under a supervisor, and a spare machine.

use std::fmt::Write;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use coracle_common::instance::Instance;

use super::plan::Machine;
use super::traits::Traits;
use super::user::{NODE_PORT, User};
use crate::cluster::disks::Disk;
use crate::cluster::hosts::{Cluster, Role, moved};
use crate::cluster::upgrade::publisher::Publisher;
use crate::harness::{Background, binary, ip, run};
use crate::web::WEB;

/// Detects a hang.
const DEADLINE: Duration = Duration::from_secs(180);
/// An upgrade copies the binary to each machine, which takes minutes on a thin link.
const SLOW_LINK_DEADLINE: Duration = Duration::from_secs(1800);
const RESTART_DELAY: Duration = Duration::from_secs(2);
const POLICY: &str = "---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: web}, spec: {podSelector: {}, ingress: [{ports: [{port: 8080}]}]}}";

pub struct Site {
    pub user: User,
    pub disks: Vec<Disk>,
    pub cluster: Cluster,
    pub publisher: Publisher,
    pub servers: Range<Machine>,
    /// The servers and the agent.
    pub machines: Range<Machine>,
    pub spare: Machine,
    /// When each machine that has power last started its process.
    pub started: Vec<Option<Instant>>,
    /// The spare machine has none.
    traits: Traits,
    /// The machines whose next start follows a loss of power.
    cold: Vec<Machine>,
    serial: u8,
    journal: String,
}

impl Site {
    fn empty(seed: u64, servers: usize, machines: usize, traits: Traits) -> Site {
        Site {
            user: User::default(),
            disks: Vec::new(),
            cluster: Cluster::empty(),
            publisher: Publisher::new(),
            servers: 0..servers,
            machines: 0..machines,
            spare: machines,
            started: vec![None; machines + 1],
            cold: Vec::new(),
            serial: 1,
            journal: format!("seed {seed}: {servers} servers among {machines} machines, {traits:?}\n"),
            traits,
        }
    }

    /// Machines with these roles and flags, the servers first. They are off, have no user, and share one disk and one binary.
    pub fn light(seed: u64, machines: &[(Role, &[&str])], traits: Traits) -> Site {
        let servers = machines.iter().filter(|(role, _)| *role == Role::Server).count();
        let mut site = Site::empty(seed, servers, machines.len(), traits);
        for (role, flags) in machines {
            let machine = site.cluster.add(*role, flags);
            let host = &mut site.cluster.hosts[machine];
            host.program = Some(binary());
            site.traits.equip(host);
        }
        site.cluster.add(Role::Client, &[]);
        site
    }

    pub fn start(seed: u64, servers: usize, traits: Traits) -> Site {
        let mut site = Site::empty(seed, servers, servers + 1, traits);
        for machine in site.machines.clone() {
            let role = if machine < servers { Role::Server } else { Role::Agent };
            site.cluster.add(role, &["--eviction-pressure-transition-period=2s"]);
            site.disks.push(site.cluster.disk_for_upgrades(machine));
            let host = &mut site.cluster.hosts[machine];
            host.program = Some(site.publisher.install(&host.name));
            host.config = host.kubeconfig().with_file_name("config.yaml");
            std::fs::write(&host.config, "").unwrap();
            host.clock = crate::clock::IS_SUPPORTED.then_some(0);
            site.traits.equip(host);
            site.boot(machine);
            if machine < servers {
                site.cluster.wait_ready(machine);
            }
        }
        let [_spare, client] = [(); 2].map(|()| site.cluster.add(Role::Client, &[]));
        let on_every_node = WEB.replace("kind: Deployment", "kind: DaemonSet").replace("  replicas: 3\n", "");
        site.cluster.apply(0, &format!("{on_every_node}      nodePort: {NODE_PORT}\n"));
        site.cluster.apply(0, POLICY);
        site.cluster.kubectl(0, &["create", "ingress", "web", "--rule=web.test/*=web:80"]).unwrap();
        site.cluster.kubectl(0, &["create", "secret", "generic", "kept", "--from-literal=key=value"]).unwrap();
        site.user.start(&site.cluster, client);
        site
    }

    /// Adds a line to what a failure prints.
    pub fn note(&mut self, text: &str) {
        writeln!(self.journal, "{} {text:.700}", jiff::Timestamp::now().strftime("%T")).unwrap();
    }

    /// Copies the journal and the machines' logs to a directory that outlasts the site.
    pub fn keep_logs(&self) -> PathBuf {
        let kept = tempfile::Builder::new().prefix("coracle-accident-").tempdir().unwrap().keep();
        for (machine, host) in self.cluster.hosts.iter().enumerate() {
            let _ = std::fs::write(kept.join(format!("{machine}.log")), host.log());
        }
        let _ = std::fs::write(kept.join("journal"), &self.journal);
        kept
    }

    /// A number that no earlier call has returned.
    pub fn serial(&mut self) -> u8 {
        self.serial += 1;
        self.serial
    }

    pub fn has_power(&self, machine: Machine) -> bool {
        self.started[machine].is_some()
    }

    pub fn boot(&mut self, machine: Machine) {
        if self.cold.contains(&machine) {
            self.cold.retain(|other| *other != machine);
            self.traits.equip(&mut self.cluster.hosts[machine]);
            self.traits.boot(&self.cluster.hosts[machine]);
        }
        self.started[machine] = Some(Instant::now());
        if !self.cluster.hosts[machine].runs() {
            self.cluster.start(machine);
        }
    }

    /// Kills the main process, and suspends the supervisor until [`Site::boot`].
    pub fn kill(&mut self, machine: Machine) {
        self.started[machine] = None;
        if self.cluster.hosts[machine].runs() {
            self.cluster.hosts[machine].kill9();
        }
    }

    /// Ends all processes, and removes what they have left in the kernel.
    pub fn clear(&mut self, machine: Machine) {
        self.kill(machine);
        let host = &self.cluster.hosts[machine];
        // Guards and standbys start other processes when the main one ends.
        let script = r#"while pids=$(ip netns pids "$0") && [ -n "$pids" ]; do kill -9 $pids; sleep 0.05; done"#;
        run(Command::new("sh").args(["-c", script, &host.namespace]));
        let instance = Instance::of(&host.data_dir());
        coracle_runtime::purge(&instance.run_dir(), &instance.scoped_name());
        let script = r#"findmnt -rno TARGET | grep "^$0/" | sort -r | xargs -r umount -l
            for link in $(ip -br link | awk -F'[@ ]' '$1 != "lo" && $1 != "eth0" { print $1 }'); do ip link delete "$link"; done
            ip route flush root 10.42.0.0/15; nft flush ruleset"#;
        run(host.command("sh").args(["-c", script]).arg(host.data_dir()));
    }

    /// The machine also loses what it has not synced.
    pub fn cut_power(&mut self, machine: Machine) {
        self.kill(machine);
        self.disks[machine].fail();
        self.clear(machine);
        self.disks[machine].power_up();
        outdate_boot_id(&self.disks[machine].at);
        self.cold.push(machine);
    }

    /// An archive of the disk at one instant, without the files that only take space.
    pub fn image(&self, machine: Machine) -> PathBuf {
        let (disk, archive) = (&self.disks[machine], self.publisher.dir.path().join("image.tar"));
        disk.stall();
        let options = ["--one-file-system", "--exclude=./reserve", "--exclude=./filler*", "-cf"];
        run(Command::new("tar").args(options).arg(&archive).arg(".").current_dir(&disk.at));
        disk.go_on();
        archive
    }

    /// Replaces the data of a machine that is off.
    pub fn flash(&self, machine: Machine, archive: &Path) {
        let data = self.cluster.hosts[machine].data_dir();
        let script = r#"mkdir -p "$0" && rm -rf --one-file-system "$0"/* && tar -C "$0" -xf "$1" && sync -f "$0""#;
        run(Command::new("sh").args(["-c", script]).arg(&data).arg(archive));
        outdate_boot_id(&data);
    }

    pub fn readdress(&mut self, machine: Machine) {
        self.traits.await_lease(&self.cluster.hosts[machine]);
        let address = moved(self.serial().into());
        self.cluster.readdress(machine, address);
        self.user.follow(&self.cluster);
    }

    pub fn replace_network_card(&mut self, machine: Machine) {
        let serial = self.serial();
        ip(&format!("-n {} link set eth0 address 02:00:00:00:00:{serial:02x}", self.cluster.hosts[machine].namespace));
        for host in &self.cluster.hosts {
            ip(&format!("-n {} neighbour flush dev eth0", host.namespace));
        }
    }

    /// Waits, and meanwhile restarts processes as `Restart=always` does.
    pub fn pause(&mut self, time: Duration) {
        let end = Instant::now() + time;
        while Instant::now() < end {
            for machine in 0..=self.spare {
                self.cluster.hosts[machine].reap();
                let is_due = self.started[machine].is_some_and(|last| last.elapsed() > RESTART_DELAY);
                if is_due && !self.cluster.hosts[machine].runs() {
                    self.boot(machine);
                }
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    pub fn until<T>(&mut self, what: &str, mut attempt: impl FnMut(&mut Site) -> Result<T, String>) -> T {
        let deadline = if self.traits.slows_links() { SLOW_LINK_DEADLINE } else { DEADLINE };
        let begin = Instant::now();
        loop {
            match attempt(self) {
                Ok(value) => return value,
                Err(why) => assert!(begin.elapsed() < deadline, "{what}: {why}"),
            }
            self.pause((begin.elapsed() / 4).clamp(Duration::from_millis(300), Duration::from_secs(3)));
        }
    }

    /// What a command prints; an error if it fails, or is interrupted after `seconds`.
    pub fn command(&mut self, machine: Machine, words: &str, seconds: u64) -> Result<String, String> {
        let (host, output) = (&self.cluster.hosts[machine], tempfile::NamedTempFile::new().unwrap());
        let mut command = host.command(host.program.as_ref().unwrap());
        command.args(words.split(' ')).arg("--data-dir").arg(host.data_dir()).env("CORACLE_CONFIG_FILE", &host.config);
        let file = || output.as_file().try_clone().unwrap();
        let mut child = Background(command.stdin(Stdio::null()).stdout(file()).stderr(file()).spawn().unwrap());
        let begin = Instant::now();
        while child.0.try_wait().unwrap().is_none() && begin.elapsed().as_secs() < seconds {
            self.pause(Duration::from_millis(50));
        }
        let is_success = child.0.try_wait().unwrap().is_some_and(|status| status.success());
        let text = std::fs::read_to_string(output.path()).unwrap();
        if is_success { Ok(text) } else { Err(text) }
    }

    /// As [`Site::command`], with an entry in the journal.
    pub fn order(&mut self, machine: Machine, words: &str, seconds: u64) -> Result<String, String> {
        let result = self.command(machine, words, seconds);
        self.note(&format!("    on {machine}: coracle {words}: {result:?}"));
        result
    }
}

/// All machines share one kernel, so the recorded boot ID changes instead of the current one.
fn outdate_boot_id(data: &Path) {
    let id = |name: &str| std::fs::read_to_string(format!("/proc/sys/kernel/random/{name}")).unwrap().trim().to_owned();
    let found = Command::new("grep").args(["-rlF", "--include=*.json", &id("boot_id")]).arg(data).output().unwrap();
    for path in String::from_utf8(found.stdout).unwrap().lines() {
        let text = std::fs::read_to_string(path).unwrap().replace(&id("boot_id"), &id("uuid"));
        // In place, since the disk may be full.
        let file = std::fs::File::options().write(true).open(path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, text.as_bytes(), 0).unwrap();
        file.sync_all().unwrap();
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("FAILED {}logs: {}", self.journal, self.keep_logs().display());
        }
        for machine in 0..self.cluster.hosts.len().min(self.spare + 1) {
            self.clear(machine);
            self.traits.remove(&self.cluster.hosts[machine]);
        }
    }
}
