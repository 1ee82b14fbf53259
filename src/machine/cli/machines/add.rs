//! `coracle node add`: checks all machines, and then installs one after the other.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use clap::CommandFactory;
use coracle_apimachinery::error_chain::explain;
use coracle_server::admin::endpoints;

use super::binaries::Binaries;
use super::cluster::{self, Cluster};
use super::protocol::{Identity, Machine, Preflight, Request, Setup};
use super::shared_settings::SharedSettings;
use super::ssh::{Connection, WorkerVersion};
use super::{AddArgs, POLL_INTERVAL};
use crate::cli::args::Cli;
use crate::cli::client::{Client, Instance, age, print_line};
use crate::cli::invocation::Invocation;
use crate::cli::token;
use crate::configuration::sources;

/// How much longer than `--timeout` a token lasts.
const TOKEN_MARGIN: Duration = Duration::from_secs(600);
/// A larger difference between the clocks gets a warning.
const MAX_CLOCK_SKEW_SECONDS: i64 = 30;
/// The flags that this command sets itself, or that would not survive it.
const RESERVED_FLAGS: [&str; 5] = ["server", "token", "token-file", "witness", "cluster-reset"];

/// What is the same for all machines.
struct Addition<'a> {
    args: &'a AddArgs,
    client: Client,
    data_dir: &'a Path,
    setup: Setup,
    remote_data_dir: Option<PathBuf>,
}

/// A machine that has passed the checks.
struct Candidate {
    connection: Connection,
    /// With the address of a server. `None` for a running member, which is left as it is.
    installation: Option<(Setup, String)>,
}

pub fn run(instance: &Instance, args: &AddArgs) -> anyhow::Result<()> {
    let addition = Addition::new(instance, args)?;
    // Without a quorum, no machine needs to be contacted.
    addition.cluster()?;
    let mut binaries = Binaries::new(instance, &args.connection);
    let mut names = BTreeSet::new();
    let mut candidates = Vec::new();
    let mut failures = Vec::new();
    for host in &args.hosts {
        let connection = Connection::open(host, &args.connection, &mut binaries, WorkerVersion::Same);
        match connection.and_then(|connection| addition.check(connection, &mut names)) {
            Ok(candidate) => candidates.push(candidate),
            Err(error) => failures.push(format!("{host}: {}", explain(error.as_ref()))),
        }
    }
    ensure!(failures.is_empty(), "nothing was installed:\n{}", failures.join("\n"));
    for mut candidate in candidates {
        if let Err(error) = addition.join(&mut candidate) {
            failures.push(format!("{}: {}", candidate.connection.host, explain(error.as_ref())));
        }
    }
    if addition.setup.is_server {
        addition.advise();
    }
    ensure!(
        failures.is_empty(),
        "not every machine is ready; fix the cause and repeat the command:\n{}",
        failures.join("\n")
    );
    Ok(())
}

impl<'a> Addition<'a> {
    fn new(instance: &'a Instance, args: &'a AddArgs) -> anyhow::Result<Self> {
        ensure!(args.timeout.as_secs() > 0, "--timeout: expected at least 1s");
        let mut setup = Setup { is_server: args.server || args.witness, flags: args.flags.clone(), ..Setup::default() };
        let remote_data_dir = check_flags(&setup)?;
        let client = Client::open(instance)?;
        if args.witness {
            setup.flags.push("--witness".to_owned());
        }
        if setup.is_server {
            let invocation =
                Invocation::find(&instance.data_dir).context("this server is not running; start it first")?;
            setup.shared = SharedSettings::of(&invocation.load().context("read the settings of this server")?);
        }
        Ok(Self { args, client, data_dir: &instance.data_dir, setup, remote_data_dir })
    }

    fn cluster(&self) -> anyhow::Result<Cluster> {
        Cluster::read(&self.client, self.data_dir)
    }

    fn inspect(&self, connection: &mut Connection) -> anyhow::Result<Machine> {
        connection.call(&Request::Inspect { data_dir: self.remote_data_dir.clone() })
    }

    /// `names` are those of the machines that were checked before.
    fn check(&self, mut connection: Connection, names: &mut BTreeSet<String>) -> anyhow::Result<Candidate> {
        connection.report("checking the machine");
        let machine = self.inspect(&mut connection)?;
        if let Some(warning) = clock_warning(machine.time.saturating_sub(jiff::Timestamp::now().as_second())) {
            connection.report(warning);
        }
        let cluster = self.cluster()?;
        let mut setup = self.setup.clone();
        if let Some(identity) = cluster.identify(&machine)? {
            check_role(&cluster, identity, role(setup.is_server, self.args.witness))?;
            if machine.is_running {
                connection.report("the machine has already joined, and keeps its binary and its settings");
                return Ok(Candidate { connection, installation: None });
            }
            setup.shared = SharedSettings::default();
        }
        let request = Request::Check {
            setup: setup.clone(),
            addresses: self.addresses(&cluster)?,
            ca_hash: self.client.ca_hash(),
        };
        let Preflight { name, address } = connection.call(&request)?;
        if let Some(name) = name {
            // An earlier attempt may have made a server a member. If not, the servers refuse the machine.
            let may_own_name = machine.has_started && (setup.is_server || machine.identity.is_some());
            let is_taken = !may_own_name && (cluster.nodes.contains_key(&name) || cluster.member(&name).is_some());
            ensure!(
                !is_taken && names.insert(name.clone()),
                "another machine has the name {name}: change the host name, or end the command with `-- --node-name NAME` or \
                 `-- --with-node-id`. If this machine replaces a lost one, remove that from the cluster first"
            );
        }
        Ok(Candidate { connection, installation: Some((setup, address)) })
    }

    fn addresses(&self, cluster: &Cluster) -> anyhow::Result<Vec<String>> {
        if let Some(address) = &self.args.url {
            return Ok(vec![address.clone()]);
        }
        let urls = self.client.invoke(endpoints::URL)?;
        Ok(cluster.addresses(&urls))
    }

    fn join(&self, candidate: &mut Candidate) -> anyhow::Result<()> {
        let connection = &mut candidate.connection;
        if self.args.replication {
            connection.call::<()>(&Request::PrepareReplication)?;
        }
        if let Some((setup, address)) = candidate.installation.take() {
            let token = self.token(connection, &address)?;
            connection.report(format_args!("installing, and joining https://{address}"));
            let timeout_seconds = self.args.timeout.as_secs();
            // After a failure the token stays until it expires, because the agent keeps trying.
            connection.call::<()>(&Request::Install { setup, address, token: token.clone(), timeout_seconds })?;
            if !self.setup.is_server {
                cluster::delete(&self.client, &token::secret_path(&token)?).context("delete the join token")?;
            }
        }
        let identity = self.inspect(connection)?.identity.context("the machine has not joined")?;
        self.wait_until_ready(connection, &identity)?;
        let name = &identity.name;
        if self.cluster().is_ok_and(|cluster| cluster.nodes.get(name).is_some_and(|node| node.is_cordoned)) {
            connection.report(format_args!("the node is cordoned; to use it, run `kubectl uncordon {name}`"));
        }
        connection.report(format_args!("{} {name} is Ready", role(self.setup.is_server, self.args.witness)));
        Ok(())
    }

    fn token(&self, connection: &mut Connection, address: &str) -> anyhow::Result<String> {
        let lifetime = self.args.timeout.saturating_add(TOKEN_MARGIN);
        if !self.setup.is_server {
            let description = format!("coracle node add {}", connection.host);
            return token::create(&self.client, lifetime, &description, &["authentication".to_owned()], &[]);
        }
        let token = token::expiring_for_servers(&self.client, self.data_dir, lifetime)?;
        let request = Request::TryToken { address: address.to_owned(), token: token.clone() };
        if let Some(refusal) = connection.call::<Option<String>>(&request)? {
            bail!(
                "{address} refuses a short-lived token ({refusal}); check the servers' clocks with `coracle status`, \
                 or name another server with --url"
            );
        }
        Ok(token)
    }

    fn wait_until_ready(&self, connection: &mut Connection, identity: &Identity) -> anyhow::Result<()> {
        let begin = Instant::now();
        let mut has_reported = false;
        loop {
            let outcome = match connection.call::<Option<String>>(&Request::Readiness)? {
                Some(cause) => Err(anyhow!(cause)),
                None => self.cluster().and_then(|cluster| check_ready(&cluster, identity)),
            };
            let Err(error) = outcome else { return Ok(()) };
            if begin.elapsed() >= self.args.timeout {
                return Err(error);
            }
            if !has_reported {
                connection.report(format_args!("waiting: {}", error.to_string().replace('\n', " ")));
                has_reported = true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn advise(&self) {
        if let Ok(cluster) = self.cluster() {
            cluster.warn_of_two_voters();
        }
        let manifests = self.data_dir.join("server/manifests");
        if !self.args.witness && manifests.read_dir().is_ok_and(|mut entries| entries.next().is_some()) {
            print_line(format_args!(
                "Copy {} to the new servers: only the leader applies its manifests.",
                manifests.display()
            ));
        }
    }
}

/// Returns the data directory that the flags name.
fn check_flags(setup: &Setup) -> anyhow::Result<Option<PathBuf>> {
    let role = setup.role().name();
    let cli = Cli::command();
    let command = cli.find_subcommand(role).context("find the flags of the role")?;
    let given = sources::command_line(command, &setup.flags)
        .map_err(|argument| anyhow!("{argument:?} after `--` is not a flag of `coracle {role}`, or lacks its value"))?;
    if let Some(name) = RESERVED_FLAGS.into_iter().find(|name| given.contains_key(*name)) {
        bail!("--{name} cannot follow `--`: the command passes the token, and has --server, --witness and --url");
    }
    Ok(given.get("data-dir").and_then(|values| values.last()).map(|value| PathBuf::from(&value.text)))
}

fn role(is_server: bool, is_witness: bool) -> &'static str {
    match (is_server, is_witness) {
        (false, _) => "agent",
        (true, false) => "server",
        (true, true) => "witness",
    }
}

fn check_role(cluster: &Cluster, identity: &Identity, wanted: &str) -> anyhow::Result<()> {
    let name = &identity.name;
    let actual = match cluster.member(name) {
        // A witness records its role only after it has caught up.
        Some(member) if member.learner && wanted != role(false, false) => wanted,
        Some(member) => role(true, member.witness),
        None if identity.member_id.is_some() => {
            bail!("the server {name} has left the cluster: first run `coracle node remove` for it")
        }
        None => role(false, false),
    };
    ensure!(
        actual == wanted,
        "the machine is the {actual} {name}: to change its role, first run `coracle node remove` for it"
    );
    Ok(())
}

fn check_ready(cluster: &Cluster, identity: &Identity) -> anyhow::Result<()> {
    let name = &identity.name;
    if identity.member_id.is_some() {
        let member = cluster.member(name).context("the server is not a member")?;
        ensure!(!member.learner, "the server has no vote yet; the other servers must reach it at {}", member.address);
    }
    // A server may have no node.
    let is_ready = cluster.nodes.get(name).map_or(identity.member_id.is_some(), |node| node.is_ready);
    ensure!(is_ready, "the node {name} is not Ready; `coracle status` shows why");
    Ok(())
}

fn clock_warning(seconds_ahead: i64) -> Option<String> {
    let skew = seconds_ahead.saturating_abs();
    let direction = if seconds_ahead > 0 { "ahead of" } else { "behind" };
    (skew > MAX_CLOCK_SKEW_SECONDS)
        .then(|| format!("warning: the clock is {} {direction} this server's; enable NTP", age(skew)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::machines::cluster::tests::{cluster as example, identity};

    #[test]
    fn a_member_keeps_its_role_and_a_removed_server_stays_removed() {
        let check =
            |name, id, wanted| check_role(&example(), &identity(name, id), wanted).map_err(|error| error.to_string());
        assert_eq!(check("a1", None, "agent"), Ok(()));
        assert_eq!(check("s1", Some("1"), "server"), Ok(()));
        assert!(check("a1", None, "server").unwrap_err().contains("is the agent a1"));
        assert!(check("s1", Some("1"), "witness").unwrap_err().contains("is the server s1"));
        assert!(check("s2", Some("2"), "server").unwrap_err().contains("has left the cluster"));
    }

    #[test]
    fn an_agent_needs_a_ready_node_and_a_server_needs_a_vote() {
        let mut cluster = example();
        check_ready(&cluster, &identity("a1", None)).unwrap();
        cluster.nodes.clear();
        assert!(check_ready(&cluster, &identity("a1", None)).is_err());
        check_ready(&cluster, &identity("s1", Some("1"))).unwrap();
        cluster.members[0].learner = true;
        assert!(check_ready(&cluster, &identity("s1", Some("1"))).is_err());
    }

    #[test]
    fn flags_are_checked_before_any_connection() {
        let check = |flags: &str| {
            check_flags(&Setup { flags: flags.split(' ').map(str::to_owned).collect(), ..Setup::default() })
        };
        assert_eq!(check("--node-name a -d /srv/a").unwrap(), Some(PathBuf::from("/srv/a")));
        for bad in ["-t secret", "--server=https://a", "--node-nam a", "--node-name", "me@host"] {
            assert!(check(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_wrong_clock_gets_a_warning() {
        assert_eq!(clock_warning(-30), None);
        assert!(clock_warning(-300).unwrap().contains("5m behind"));
        assert!(clock_warning(31).unwrap().contains("31s ahead"));
    }
}
