//! Carries out the steps of one round.

use std::path::PathBuf;
use std::process::Command;

use super::checks;
use super::plan::{Clock, Damage, Machine, Scope, Step};
use super::site::Site;
use crate::clock;
use crate::cluster::upgrade::publisher::Publisher;
use crate::harness::run;

pub struct Round<'a> {
    pub site: &'a mut Site,
    /// No step was taken yet, so a command has no reason to fail.
    is_healthy: bool,
    /// The snapshot or the disk image from the beginning.
    past: PathBuf,
}

impl<'a> Round<'a> {
    pub fn begin(site: &'a mut Site, steps: &[Step]) -> Round<'a> {
        site.user.set_rewinding(steps.iter().any(|step| step.rewinds()));
        let mut past = PathBuf::new();
        for step in steps {
            match step {
                Step::OldImage(machine) => past = site.image(*machine),
                Step::Restore(_) => {
                    let save = format!("snapshot save --dir {}", site.publisher.dir.path().display());
                    past = site.order(0, &save, 120).unwrap().split_whitespace().next().unwrap().into();
                    site.order(0, &format!("snapshot verify {}", past.display()), 120).unwrap();
                    let note = format!("after={}", past.display());
                    site.until("a later change", |site| {
                        site.cluster.kubectl(0, &["annotate", "--overwrite", "secret/kept", &note])
                    });
                }
                _ => {}
            }
        }
        checks::no_write_is_lost(site);
        Round { site, is_healthy: true, past }
    }

    pub fn take(&mut self, step: Step) {
        self.site.note(&format!("  {step:?}"));
        match step {
            Step::Off(machine) => self.site.cut_power(machine),
            Step::Partition(machine) => self.isolate(machine),
            Step::OfflineBoot(machine) => {
                self.isolate(machine);
                self.while_off(Scope::One(machine), |_, _| {});
            }
            Step::FullDisk(machine) => {
                let script = "fallocate -l 2G filler; cat /dev/zero >>filler-rest; sync filler*";
                run(Command::new("sh").args(["-c", script]).current_dir(&self.site.disks[machine].at));
            }
            Step::WrongClock(scope, clock) => self.set_clocks(scope, clock),
            Step::Copy(machine) => self.copy(machine),
            Step::Kill(machine) => {
                self.site.kill(machine);
                self.site.boot(machine);
            }
            Step::PowerCut(scope) => self.while_off(scope, |_, _| {}),
            Step::NewAddress(scope) => self.while_off(scope, Site::readdress),
            Step::NewBoard(machine) => self.while_off(Scope::One(machine), |site, machine| {
                site.replace_network_card(machine);
                // Without hardware of their own, machines also differ by the inodes of their directories.
                let script = r#"rm -f filler*; for d in server/db agent; do [ ! -d $d ] ||
                    { cp -al $d $d.new && rm -r $d && mv $d.new $d; } || exit; done; sync -f ."#;
                run(Command::new("sh").args(["-c", script]).current_dir(&site.disks[machine].at));
            }),
            Step::OldImage(machine) => {
                let image = self.past.clone();
                self.while_off(Scope::One(machine), |site, machine| site.flash(machine, &image));
            }
            Step::DamagedFile(machine, how, number) => {
                self.while_off(Scope::One(machine), |site, machine| damage(site, machine, how, number));
            }
            Step::SavedRuleset(machine) => {
                let file = self.site.publisher.dir.path().join("ruleset");
                let saved = run(self.site.cluster.hosts[machine].command("nft").args(["list", "ruleset"]));
                std::fs::write(&file, saved.stdout).unwrap();
                self.while_off(Scope::One(machine), |site, machine| {
                    run(site.cluster.hosts[machine].command("nft").arg("-f").arg(&file));
                });
            }
            Step::Restore(scope) => self.restore(scope),
            Step::Reset(server) => self.reset(server),
            Step::Command(server, words) => self.order(server, words),
            Step::Upgrade(server) => {
                let release = self.release();
                self.order(server, &format!("upgrade {release}"));
                for machine in self.site.machines.clone().filter(|_| self.is_healthy) {
                    let installed = self.site.cluster.hosts[machine].program.as_ref().unwrap();
                    run(Command::new("cmp").arg(installed).arg(Publisher::binary_of(&release)));
                }
            }
            Step::UpgradeWithTypo(machine) => self.upgrade_with_typo(machine),
        }
        self.is_healthy = false;
    }

    /// Power, network, space and time return, and the copy is discarded.
    pub fn end_faults(mut self) {
        self.site.note("  the faults end");
        if self.site.has_power(self.site.spare) {
            self.site.clear(self.site.spare);
        }
        self.site.cluster.switch.heal();
        for machine in self.site.machines.clone() {
            run(Command::new("rm").args(["-f", "filler", "filler-rest"]).current_dir(&self.site.disks[machine].at));
            if self.site.cluster.hosts[machine].clock.is_some_and(|offset| offset != 0) {
                self.set_clocks(Scope::One(machine), Clock::Days(0));
            }
            self.site.boot(machine);
        }
    }

    fn machines(&self, scope: Scope) -> Vec<Machine> {
        self.site.machines.clone().filter(|machine| scope == Scope::All || scope == Scope::One(*machine)).collect()
    }

    fn while_off(&mut self, scope: Scope, change: impl Fn(&mut Site, Machine)) {
        let machines = self.machines(scope);
        // All end before the first disk is handled, which takes long enough for an election.
        for machine in &machines {
            self.site.kill(*machine);
        }
        for machine in &machines {
            self.site.cut_power(*machine);
            change(self.site, *machine);
        }
        for machine in machines {
            self.site.boot(machine);
        }
    }

    /// The client and the spare machine reach both sides, so a copy could give each a majority.
    fn isolate(&self, machine: Machine) {
        self.site.cluster.part(&[machine], &self.machines(Scope::All));
    }

    fn set_clocks(&mut self, scope: Scope, clock: Clock) {
        if !clock::IS_SUPPORTED {
            return println!("SKIPPED a wrong clock needs amd64");
        }
        let Clock::Days(days) = clock else {
            return self.while_off(scope, |site, machine| site.cluster.hosts[machine].clock = Some(clock::to_1970()));
        };
        for machine in self.machines(scope) {
            let host = &mut self.site.cluster.hosts[machine];
            host.reap();
            if !host.set_clock(days * clock::DAY) && days != 0 {
                self.site.kill(machine);
                self.site.boot(machine);
            }
        }
    }

    fn copy(&mut self, machine: Machine) {
        let site = &mut *self.site;
        site.flash(site.spare, &site.image(machine));
        let [original, copy] = site.cluster.hosts.get_disjoint_mut([machine, site.spare]).unwrap();
        let program = copy.kubeconfig().with_file_name("coracle");
        run(Command::new("install").arg(original.program.as_ref().unwrap()).arg(&program));
        (copy.role, copy.name, copy.program) = (original.role, original.name.clone(), Some(program));
        copy.flags.clone_from(&original.flags);
        if machine == 0 {
            // Without this flag the harness would add the token of a first join.
            copy.flags.push(format!("--server=https://{}", original.api()));
        }
        site.boot(site.spare);
        if self.is_healthy {
            site.until("the copy is refused", |site| checks::explains(site, site.spare, "", checks::REFUSED));
        }
    }

    /// Beside a fault, a command may be refused, or wait until the administrator interrupts it.
    fn order(&mut self, machine: Machine, words: &str) {
        if self.is_healthy {
            self.site.until(words, |site| site.order(machine, words, 300));
        } else {
            let _ = self.site.order(machine, words, 10);
        }
    }

    fn restore(&mut self, scope: Scope) {
        let words = format!("snapshot restore {}", self.past.display());
        let Scope::One(server) = scope else {
            return self.on_stopped_servers(self.site.servers.clone(), &words);
        };
        self.order(server, &words);
        if self.is_healthy {
            let secret = self.site.until("the state is restored", |site| checks::get(site, server, checks::SECRET));
            assert_ne!(secret["metadata"]["annotations"]["after"].as_str(), self.past.to_str());
        }
    }

    fn reset(&mut self, server: Machine) {
        let words = format!("server --cluster-reset --node-name {}", self.site.cluster.hosts[server].name);
        self.on_stopped_servers(std::iter::once(server), &words);
    }

    fn on_stopped_servers(&mut self, servers: impl Iterator<Item = Machine>, words: &str) {
        self.site.servers.clone().for_each(|server| self.site.kill(server));
        for server in servers {
            let result = self.site.order(server, words, 120);
            assert!(result.is_ok() || !self.is_healthy, "{words}: {result:?}");
        }
        self.site.servers.clone().for_each(|server| self.site.boot(server));
    }

    fn release(&mut self) -> String {
        let version = format!("0.1.{}", self.site.serial());
        self.site.publisher.release(&version)
    }

    fn upgrade_with_typo(&mut self, machine: Machine) {
        let (config, words) = (self.site.cluster.hosts[machine].config.clone(), format!("upgrade {}", self.release()));
        std::fs::write(&config, "node-lable: a=b\n").unwrap();
        if self.is_healthy {
            self.site.until("the upgrade names the typo", |site| {
                let refusal = site.order(0, &words, 300).unwrap_err();
                if refusal.contains("node-lable") { Ok(()) } else { Err(refusal) }
            });
        } else {
            self.order(0, &words);
        }
        std::fs::write(&config, "").unwrap();
    }
}

/// The log, the snapshots and the cluster key are left out: their loss needs a backup, which other stories follow.
fn damage(site: &mut Site, machine: Machine, how: Damage, number: u16) {
    let data = site.disks[machine].at.clone();
    let script = r"find . agent/net agent/pods -maxdepth 3 -type f -size +0 -size -128 ! -name 'filler*' ! -name cluster.key | sort";
    let found = String::from_utf8(run(Command::new("sh").args(["-c", script]).current_dir(&data)).stdout).unwrap();
    let name = found.lines().cycle().nth(number.into()).unwrap();
    site.note(&format!("    {name}"));
    let file = std::fs::File::options().write(true).open(data.join(name)).unwrap();
    match how {
        Damage::Empty => file.set_len(0).unwrap(),
        Damage::Halve => file.set_len(file.metadata().unwrap().len() / 2).unwrap(),
        Damage::Delete => std::fs::remove_file(data.join(name)).unwrap(),
    }
}
