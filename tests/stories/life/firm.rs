//! The machines of the firm, each with a disk of its own, and its bucket.

use std::collections::HashMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;

use coracle_common::instance::Instance;
use tempfile::TempDir;

use super::customer::Customer;
use crate::assert_eventually;
use crate::cluster::disks::Disk;
use crate::cluster::hosts::{Cluster, Host, Role};
use crate::cluster::sites::Nat;
use crate::database::import_postgres_into;
use crate::harness::{binary, output, run};
use crate::offsite::Storage;
use crate::volumes::import_restic;

/// This only detects a hang.
const TIMEOUT: u64 = 300;
/// A server reports less than 1 GiB of free space. The image of a disk is sparse.
const DISK_SIZE: u64 = 3 << 30;
const RESTIC: &str = "restic:test";
/// By default, a node accepts pods only five minutes after its disk has room again.
const NODE_SETTINGS: &str = "eviction-pressure-transition-period: 2s\n";
/// The kernel of a machine without power must not respond to pings.
const SILENCE: &str = "table inet silence {
    chain input { type filter hook prerouting priority -500; iifname eth0 drop; }
    chain output { type filter hook postrouting priority 500; oifname eth0 drop; }
}";
/// All machines share one kernel, so the recorded boot ID changes instead of the current one.
const OUTDATE_BOOT_ID: &str = r#"cd /proc/sys/kernel/random
grep -rlZF --include='*.json' "$(cat boot_id)" "$0" | xargs -0r sed -i "s/$(cat boot_id)/$(cat uuid)/g""#;

/// The fields are dropped in this order, so that nothing uses a disk when it is unmounted.
pub struct Firm {
    pub customer: Customer,
    _bucket: Storage,
    pub cluster: Cluster,
    disks: HashMap<String, Disk>,
    dir: Arc<TempDir>,
    /// The servers that are not lost. The first is always host 0, which new machines join.
    pub servers: Vec<usize>,
    pub agent: usize,
    /// The router in front of the agent. It reaches all machines, so the shop is visited from there.
    pub router: usize,
    /// The order that was being placed when the backup began.
    pub backed_up_before: Option<usize>,
}

impl Firm {
    pub fn found() -> Firm {
        let mut cluster = Cluster::internet();
        let servers = (0..3).map(|_| cluster.add(Role::Server, &[])).collect();
        let office = cluster.site(Nat::Random);
        let agent = cluster.add_at(office, Role::Agent, &[]);
        let bucket = Storage::new(&mut cluster);
        let dir = Arc::new(tempfile::Builder::new().prefix("coracle-life-").tempdir().unwrap());
        std::fs::write(dir.path().join("server.yaml"), server_settings(&bucket)).unwrap();
        std::fs::write(dir.path().join("agent.yaml"), NODE_SETTINGS).unwrap();
        let mut firm = Firm {
            customer: Customer::start(&cluster, office.router, dir.path().join("shop.pem")),
            _bucket: bucket,
            cluster,
            disks: HashMap::new(),
            dir,
            servers,
            agent,
            router: office.router,
            backed_up_before: None,
        };
        firm.equip(&firm.machines());
        firm.machines().into_iter().for_each(|machine| firm.start(machine));
        firm
    }

    /// The servers that are not lost, and the agent.
    pub fn machines(&self) -> Vec<usize> {
        self.servers.iter().copied().chain([self.agent]).collect()
    }

    pub fn host(&self, machine: usize) -> &Host {
        &self.cluster.hosts[machine]
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn certificate(&self) -> PathBuf {
        self.path("shop.pem")
    }

    /// Gives new machines their disks, their settings and the public images.
    pub fn equip(&mut self, machines: &[usize]) {
        for &machine in machines {
            let host = &mut self.cluster.hosts[machine];
            host.config = self.dir.path().join(if host.role == Role::Server { "server.yaml" } else { "agent.yaml" });
            let image = self.dir.path().join(format!("{}.img", host.name));
            self.disks.insert(host.name.clone(), Disk::new(self.dir.clone(), &image, &host.data_dir(), DISK_SIZE));
        }
        self.import_public_images(machines);
    }

    /// This stands in for the public registries, which the machines cannot reach.
    pub fn import_public_images(&self, machines: &[usize]) {
        let data_dirs: Vec<_> = machines.iter().map(|machine| self.host(*machine).data_dir()).collect();
        import_postgres_into(self.path("postgres"), &data_dirs);
        data_dirs.iter().for_each(|data_dir| import_restic(data_dir, RESTIC));
    }

    /// Starts the service, and waits for the API of a server.
    pub fn start(&mut self, machine: usize) {
        self.cluster.start(machine);
        if machine != self.agent {
            self.cluster.wait_ready(machine);
        }
    }

    pub fn disconnect(&self, machine: usize) {
        self.host(machine).nft(SILENCE);
    }

    /// Ends the service and the pods at once.
    pub fn halt(&mut self, machine: usize) {
        self.cluster.hosts[machine].kill9();
        let instance = Instance::of(&self.host(machine).data_dir());
        let errors = coracle_runtime::purge(&instance.run_dir(), &instance.scoped_name());
        assert!(errors.is_empty(), "{errors:?}");
    }

    /// The machine also loses what it has not synced.
    pub fn cut_power(&mut self, machine: usize) {
        self.disconnect(machine);
        self.host(machine).freeze();
        self.disks[&self.host(machine).name].fail();
        self.halt(machine);
    }

    pub fn restore_power(&mut self, machine: usize) {
        let host = &self.cluster.hosts[machine];
        self.disks.get_mut(&host.name).unwrap().power_up();
        run(Command::new("sh").args(["-ec", OUTDATE_BOOT_ID]).arg(host.data_dir()));
        host.nft("flush ruleset");
        self.start(machine);
    }

    /// `coracle` on a machine, with its settings. The words are separated by spaces.
    pub fn command(&self, machine: usize, words: &str) -> Command {
        let host = self.host(machine);
        let mut command = host.command(binary());
        command.args(words.split(' ')).current_dir(self.dir.path());
        command.env("CORACLE_DATA_DIR", host.data_dir()).env("CORACLE_CONFIG_FILE", &host.config);
        command.env("KUBECONFIG", host.kubeconfig());
        command
    }

    /// Runs a command that must succeed at the first attempt.
    #[track_caller]
    pub fn coracle(&self, machine: usize, words: &str) -> String {
        let result = output(&mut self.command(machine, words));
        result.unwrap_or_else(|error| panic!("coracle {words} on {}: {error}", self.host(machine).name))
    }

    pub fn try_kubectl(&self, words: &str) -> Result<String, String> {
        self.cluster.kubectl(0, &words.split(' ').collect::<Vec<_>>())
    }

    #[track_caller]
    pub fn kubectl(&self, words: &str) -> String {
        self.try_kubectl(words).unwrap_or_else(|error| panic!("kubectl {words}: {error}"))
    }

    /// Waits for a condition. No supervisor restarts a service, so none may end meanwhile.
    pub fn until<T>(&mut self, what: &str, mut condition: impl FnMut(&Firm) -> Result<T, String>) -> T {
        assert_eventually!(TIMEOUT, what, {
            self.cluster.hosts.iter_mut().for_each(Host::assert_alive);
            condition(self)
        })
    }
}

impl Drop for Firm {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let kept = tempfile::Builder::new().prefix("coracle-life-logs-").tempdir().unwrap().keep();
            for host in self.cluster.hosts.iter().filter(|host| host.role != Role::Client) {
                let _ = std::fs::write(kept.join(format!("{}.log", host.name)), host.log());
            }
            let objects =
                self.try_kubectl("get nodes,pods,events --all-namespaces --output=wide --request-timeout=20s");
            eprintln!("{}\nlogs: {}", objects.unwrap_or_else(|error| error), kept.display());
        }
    }
}

/// The schedules are off, because the time of day must not decide which backups exist.
fn server_settings(bucket: &Storage) -> String {
    let mut text = format!(
        "{NODE_SETTINGS}snapshot-schedule-cron: ''
volume-backup: s3
volume-backup-image: {RESTIC}
volume-backup-schedule-cron: ''
"
    );
    for flag in bucket.flags().into_iter().chain([bucket.passphrase_flag()]) {
        let setting = flag.trim_start_matches('-');
        let (name, value) = setting.split_once('=').unwrap_or((setting, "true"));
        text += &[name, ": ", value, "\n"].concat();
    }
    text
}
