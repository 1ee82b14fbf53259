//! The machines of the firm, each with a disk of its own, and the destination of its backups.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use coracle_common::instance::Instance;
use tempfile::TempDir;

use super::customer::Customer;
use super::plan::Destination;
use crate::assert_eventually;
use crate::cluster::disks::Disk;
use crate::cluster::hosts::{Cluster, Host, Role};
use crate::cluster::sites::{Nat, Site};
use crate::database::import_postgres_into;
use crate::harness::{binary, output, run};
use crate::offsite::Storage;
use crate::volumes::import_restic;

/// This only detects a hang.
const TIMEOUT: u64 = 300;
/// A server reports less than 1 GiB of free space. The image of a disk is sparse.
const DISK_SIZE: u64 = 3 << 30;
pub const PASSPHRASE: &str = "a whole life of coracles";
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
    bucket: Option<Storage>,
    pub cluster: Cluster,
    /// By the folder of their machine, whose name a later one may have too.
    disks: HashMap<PathBuf, Disk>,
    dir: Arc<TempDir>,
    /// The servers that are not lost. The first is always host 0, which new machines join.
    pub servers: Vec<usize>,
    pub agent: usize,
    office: Site,
    /// The router in front of the agent. It reaches all machines, so the shop is visited from there.
    pub router: usize,
    /// The order that was being placed when the backup began.
    pub backed_up_before: Option<usize>,
}

impl Firm {
    pub fn found(destination: Destination) -> Firm {
        let mut cluster = Cluster::internet();
        let servers = (0..3).map(|_| cluster.add(Role::Server, &[])).collect();
        let office = cluster.site(Nat::Random);
        let agent = cluster.add_at(office, Role::Agent, &[]);
        let bucket = (destination == Destination::Minio).then(|| Storage::new(&mut cluster));
        let dir = Arc::new(tempfile::Builder::new().prefix("coracle-life-").tempdir().unwrap());
        std::fs::write(dir.path().join("agent.yaml"), NODE_SETTINGS).unwrap();
        let mut firm = Firm {
            customer: Customer::start(&cluster, office.router, dir.path().join("shop.pem")),
            bucket,
            cluster,
            disks: HashMap::new(),
            dir,
            servers,
            agent,
            office,
            router: office.router,
            backed_up_before: None,
        };
        std::fs::create_dir(firm.path("backups")).unwrap();
        std::fs::write(firm.path("passphrase"), PASSPHRASE).unwrap();
        std::fs::write(firm.path("server.yaml"), firm.server_settings()).unwrap();
        let settings = firm.path("server.yaml");
        firm.machines().into_iter().for_each(|machine| firm.equip(machine, &settings));
        firm.import_public_images();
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

    /// Gives a new machine its disk, and names its configuration file.
    fn equip(&mut self, machine: usize, server_settings: &Path) {
        let host = &mut self.cluster.hosts[machine];
        host.config =
            if host.role == Role::Server { server_settings.into() } else { self.dir.path().join("agent.yaml") };
        let image = self.dir.path().join(host.dir.file_name().unwrap()).with_extension("img");
        self.disks.insert(host.dir.clone(), Disk::new(self.dir.clone(), &image, &host.data_dir(), DISK_SIZE));
    }

    /// Puts blank machines with the old names and new addresses in the place of all. They have no images, and the servers no settings.
    pub fn replace_machines(&mut self) {
        let names: Vec<_> = self.machines().into_iter().map(|machine| self.host(machine).name.clone()).collect();
        let [first, second, third] = [(); 3].map(|()| self.cluster.add(Role::Server, &[]));
        self.agent = self.cluster.add_at(self.office, Role::Agent, &[]);
        self.cluster.hosts.swap(0, first);
        self.servers = vec![0, second, third];
        for (machine, name) in self.machines().into_iter().zip(names) {
            self.equip(machine, &self.host(machine).dir.join("config.yaml"));
            self.cluster.hosts[machine].name = name;
        }
        std::fs::remove_file(self.path("passphrase")).unwrap();
    }

    pub fn destination(&self) -> String {
        if self.bucket.is_some() {
            "s3://backups/site/one".to_owned()
        } else {
            self.path("backups").display().to_string()
        }
    }

    /// How to reach the destination.
    pub fn access_flags(&self) -> Vec<String> {
        let mut flags = self.bucket.as_ref().map(Storage::flags).unwrap_or_default();
        flags.retain(|flag| flag.starts_with("--etcd-s3-endpoint") || flag.contains("-key="));
        flags
    }

    /// The schedules are off, because the time of day must not decide which backups exist.
    fn server_settings(&self) -> String {
        let (destination, passphrase) = (self.destination(), self.path("passphrase"));
        let mut text = format!(
            "{NODE_SETTINGS}backup-to: {destination}
snapshot-passphrase-file: {}
snapshot-schedule-cron: ''
volume-backup-image: {RESTIC}
volume-backup-schedule-cron: ''
",
            passphrase.display()
        );
        for flag in self.access_flags() {
            text += &(flag.trim_start_matches('-').replacen('=', ": ", 1) + "\n");
        }
        text
    }

    /// This stands in for the public registries, which the machines cannot reach.
    fn import_public_images(&self) {
        let data_dirs: Vec<_> = self.machines().into_iter().map(|machine| self.host(machine).data_dir()).collect();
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
        self.disks[&self.host(machine).dir].fail();
        self.halt(machine);
    }

    pub fn restore_power(&mut self, machine: usize) {
        let host = &self.cluster.hosts[machine];
        self.disks.get_mut(&host.dir).unwrap().power_up();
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
                let _ = std::fs::write(kept.join(host.dir.file_name().unwrap()).with_extension("log"), host.log());
            }
            let objects =
                self.try_kubectl("get nodes,pods,events --all-namespaces --output=wide --request-timeout=20s");
            eprintln!("{}\nlogs: {}", objects.unwrap_or_else(|error| error), kept.display());
        }
    }
}
