//! Records an operation, and waits for its end.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use coracle_apimachinery::client::Resource;
use coracle_apimachinery::client::resource::{CONFIG_MAPS, NAMESPACES};
use coracle_apimachinery::reading::{Item, Unreadable};
use coracle_apimachinery::scan;
use coracle_server::admin::endpoints;
use coracle_volume_operations::inventory::Visitor;
use coracle_volume_operations::record::{
    self, Choice, GRANTS, NAMESPACE, Operation, Order, Phase, Restore, STATE, Source, State,
};
use http::Method;
use serde_json::{Value, json};

use crate::cli::client::{Client, Instance, Output, Refused, print_line};
use crate::cli::terminal;

const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(25), Duration::from_secs(1));
/// An operation outlasts the restart of a server.
pub(super) const OUTAGE_TIMEOUT: Duration = Duration::from_secs(300);
/// An operation that no leader has begun must not start long after its command has ended.
const PICKUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Without a terminal, progress within one step is printed this seldom.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Session {
    pub client: Client,
    pub output: Output,
}

impl Session {
    pub fn open(instance: &Instance, output: Output) -> anyhow::Result<Self> {
        let client = Client::open(instance)?;
        client.invoke(endpoints::MAJORITY)?;
        Ok(Self { client, output })
    }

    /// Leaves out unreadable objects with a warning.
    pub fn scan(&self, kind: &Resource, namespace: &str, visit: Visitor<'_>) -> anyhow::Result<()> {
        self.client.scan(&kind.collection(namespace), &mut |json| {
            let [namespace, name] =
                ["namespace", "name"].map(|key| scan::text(json, &["metadata", key]).unwrap_or_default());
            if let Err(error) = visit(Item { namespace: &namespace, name: &name, revision: 0, json }) {
                let unreadable = Unreadable::new(kind, &namespace, &name, 0, &error);
                eprintln!("Warning: {}", terminal::escape(unreadable.to_string()));
            }
            Ok(())
        })
    }

    pub fn operations(&self) -> anyhow::Result<Vec<Operation>> {
        let mut all = Vec::new();
        self.scan(&CONFIG_MAPS, NAMESPACE, &mut |item| item.decode().map(|map| all.extend(Operation::of(&map))))?;
        Ok(all)
    }

    pub fn state(&self) -> anyhow::Result<State> {
        let found = unless(404, self.client.send(Method::GET, &CONFIG_MAPS.object(NAMESPACE, STATE), &()))?;
        let Some(map) = found else { return Ok(State::default()) };
        Ok(State::of(&coracle_apimachinery::json::from_slice(&map)?))
    }

    /// Shows what the restore would use, and keeps it from using a backup that is made afterwards.
    pub fn preview(&self, order: &mut Restore) -> anyhow::Result<()> {
        let Source::Backup(choice) = &mut order.source else { return Ok(()) };
        let Operation { name, status, .. } = self.submit(&Order::List {
            namespace: order.claims.first().map(|claim| claim.namespace.clone()),
            claims: order.claims.iter().map(|claim| claim.name.clone()).collect(),
            choice: Some(choice.clone()),
        })?;
        self.delete(&name)?;
        if status.phase == Phase::Failed {
            bail!("{}", status.message);
        }
        for line in &status.results {
            eprintln!("{}", terminal::escape(line));
        }
        if *choice == Choice::Newest
            && let Some(time) = status.backups.iter().map(|backup| backup.time).max()
        {
            *choice = Choice::At(time);
        }
        Ok(())
    }

    /// Returns the finished operation.
    fn submit(&self, order: &Order) -> anyhow::Result<Operation> {
        self.create_namespace()?;
        let created: Value =
            self.client.call(Method::POST, &CONFIG_MAPS.collection(NAMESPACE), &order.config_map(None))?;
        self.follow(created["metadata"]["name"].as_str().unwrap_or_default(), order)
    }

    pub fn perform(&self, order: &Order) -> anyhow::Result<ExitCode> {
        let operation = self.submit(order)?;
        let (status, is_list) = (&operation.status, matches!(order, Order::List { .. }));
        match self.output {
            Output::Json if is_list && status.phase == Phase::Succeeded => terminal::print_json(&status.backups)?,
            Output::Json => terminal::print_json(&operation)?,
            Output::Table if is_list => {
                if status.phase == Phase::Succeeded {
                    let system: Value = self.client.call(Method::GET, &NAMESPACES.object("", "kube-system"), &())?;
                    super::list::print_backups(&status.backups, system["metadata"]["uid"].as_str().unwrap_or_default());
                }
                status.results.iter().for_each(print_line);
            }
            // The results were printed as they came.
            Output::Table => {}
        }
        if is_list {
            // It expires anyway.
            let _ = self.delete(&operation.name);
        }
        if status.phase == Phase::Failed {
            bail!("{}", status.message.replace('\n', ": "));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// For the namespace that has the name now. A later one needs its own grant.
    pub fn record_grant(&self, namespace: &str) -> anyhow::Result<()> {
        let found: Value = self.client.call(Method::GET, &NAMESPACES.object("", namespace), &())?;
        self.create_namespace()?;
        let (path, uid) = (CONFIG_MAPS.object(NAMESPACE, GRANTS), &found["metadata"]["uid"]);
        let existing = unless(404, self.client.call::<Value>(Method::GET, &path, &()))?;
        let (method, path) =
            if existing.is_some() { (Method::PUT, path) } else { (Method::POST, CONFIG_MAPS.collection(NAMESPACE)) };
        let mut grants = existing.unwrap_or_else(|| json!({"metadata": {"name": GRANTS}}));
        grants["data"][namespace] = uid.clone();
        self.client.send(method, &path, &grants).map(drop)
    }

    /// Also has the claims that were refused tried again at once.
    pub fn grant(&self, namespace: &str) -> anyhow::Result<()> {
        self.record_grant(namespace)?;
        for Operation { name, order, status, .. } in self.operations()? {
            if status.phase == Phase::Failed
                && matches!(order, Order::Fill { claim, .. } if claim.namespace == namespace)
            {
                self.delete(&name)?;
            }
        }
        Ok(())
    }

    pub fn cancel(&self, name: &str, is_confirmed: bool) -> anyhow::Result<()> {
        let Some(operation) = self.operations()?.into_iter().find(|operation| operation.name == name) else {
            bail!("there is no operation {name:?}; `coracle volume ls` shows the names");
        };
        if operation.holds_mixed_group(&self.volumes(operation.order.namespace())?) {
            eprintln!("Warning: without {name}, the pods that it keeps stopped start with only some claims restored.");
            terminal::consent_if_attended(is_confirmed, "The replaced data is kept until it is released.")?;
        }
        self.delete(name)
    }

    fn delete(&self, name: &str) -> anyhow::Result<()> {
        unless(404, self.client.send(Method::DELETE, &CONFIG_MAPS.object(NAMESPACE, name), &())).map(drop)
    }

    fn create_namespace(&self) -> anyhow::Result<()> {
        unless(409, self.client.send(Method::POST, &NAMESPACES.collection(""), &record::namespace())).map(drop)
    }

    fn follow(&self, name: &str, order: &Order) -> anyhow::Result<Operation> {
        let (begun, mut reached, mut shown) = (Instant::now(), Instant::now(), (String::new(), Instant::now()));
        let is_list = matches!(order, Order::List { .. });
        if !is_list {
            eprintln!("Operation {name} continues if this command ends; `coracle volume cancel {name}` stops it.");
        }
        let mut printed = std::collections::BTreeSet::new();
        loop {
            std::thread::sleep((begun.elapsed() / 100).clamp(POLL_INTERVAL.0, POLL_INTERVAL.1));
            let map = match unless(404, self.client.send(Method::GET, &CONFIG_MAPS.object(NAMESPACE, name), &())) {
                Ok(found) => found.with_context(|| format!("the operation {name} was cancelled"))?,
                Err(_) if reached.elapsed() < OUTAGE_TIMEOUT => continue,
                Err(error) => return Err(error.context(format!("the operation {name} may still be running"))),
            };
            reached = Instant::now();
            let operation =
                Operation::of(&coracle_apimachinery::json::from_slice(&map)?).context("the operation is unreadable")?;
            if !is_list && self.output == Output::Table {
                operation.status.results.iter().filter(|line| printed.insert(String::clone(line))).for_each(print_line);
            }
            if operation.is_finished() {
                return Ok(operation);
            }
            if operation.status.incarnation.is_none() && begun.elapsed() > PICKUP_TIMEOUT {
                self.delete(name)?;
                bail!("the leader has not begun the operation, so it is withdrawn");
            }
            let step = |text: &str| text.split(": ").next().unwrap_or_default().to_owned();
            let (message, is_due) =
                (operation.status.message, terminal::is_interactive() || shown.1.elapsed() > LOG_INTERVAL);
            if !message.is_empty() && message != shown.0 && (is_due || (!is_list && step(&message) != step(&shown.0))) {
                if !is_list || begun.elapsed() > LOG_INTERVAL {
                    eprintln!("{}", terminal::escape(&message));
                }
                shown = (message, Instant::now());
            }
        }
    }
}

/// `None` if the server has refused with this code.
pub(super) fn unless<T>(code: u16, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if error.downcast_ref::<Refused>().is_some_and(|refused| refused.code == code) => Ok(None),
        result => result.map(Some),
    }
}
