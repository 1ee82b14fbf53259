//! The five operations on a chain of plug-ins (CNI specification, section 3).

use std::path::PathBuf;
use std::time::Duration;

use serde_json::{Map, Value, json};

use super::config::{self, Chain, Plugin};
use super::exec::{self, CallError};
use super::netns;
use super::record::Record;
use crate::names::POD_LINK;

/// A call that failed.
#[derive(Debug, thiserror::Error)]
#[error("the CNI plug-in {plugin:?} of the network {network:?} failed in {command}")]
pub struct PluginError {
    plugin: String,
    network: String,
    command: &'static str,
    #[source]
    pub(super) source: Box<CallError>,
}

/// A chain, with what it takes to call it.
pub struct Caller<'a> {
    pub chain: &'a Chain,
    pub bin_dirs: &'a [PathBuf],
    pub timeout: Duration,
}

impl Caller<'_> {
    /// Passes the result of each plug-in to the next, and the last one to `accept`.
    pub async fn add<T>(
        &self,
        record: &Record,
        accept: impl FnOnce(&Value) -> Result<T, CallError>,
    ) -> Result<(Value, T), PluginError> {
        let (mut result, mut last) = (Value::Null, "");
        for plugin in &self.chain.plugins {
            last = plugin.name();
            let output = self.call("ADD", plugin, Some(record), ("prevResult", &result)).await?;
            let invalid = || CallError::Invalid(format!("{:?} is not a JSON object", exec::excerpt(&output)));
            let parsed = serde_json::from_slice(&output).ok().filter(Value::is_object);
            result = parsed.ok_or_else(|| self.error("ADD", last, invalid()))?;
        }
        let accepted = accept(&result).map_err(|source| self.error("ADD", last, source))?;
        Ok((result, accepted))
    }

    /// In reverse order. Goes on after a failure, so that one plug-in cannot keep the others' resources; returns the first.
    pub async fn delete(&self, record: &Record) -> Result<(), PluginError> {
        let previous = if self.chain.is_at_least("0.4.0") { &record.result } else { &Value::Null };
        let mut outcome = Ok(());
        for plugin in self.chain.plugins.iter().rev() {
            outcome = outcome.and(self.call("DEL", plugin, Some(record), ("prevResult", previous)).await.map(drop));
        }
        outcome
    }

    pub async fn check(&self, record: &Record) -> Result<(), PluginError> {
        if self.chain.is_at_least("0.4.0") && !self.chain.disable_check {
            // A chained plug-in that got none of its arguments did nothing, and `bandwidth` fails to check that.
            let is_idle = |plugin: &Plugin| {
                plugin.0.contains_key("capabilities")
                    && !record.capabilities.keys().any(|name| plugin.has_capability(name))
            };
            for (_, plugin) in self.chain.plugins.iter().enumerate().filter(|(at, plugin)| *at == 0 || !is_idle(plugin))
            {
                self.call("CHECK", plugin, Some(record), ("prevResult", &record.result)).await?;
            }
        }
        Ok(())
    }

    /// Has the plug-ins release everything that does not belong to these sandboxes.
    pub async fn collect_garbage(&self, container_ids: &[String]) -> Result<(), PluginError> {
        let mut outcome = Ok(());
        if self.chain.is_at_least("1.1.0") && !self.chain.disable_gc {
            let valid = container_ids.iter().map(|id| json!({"containerID": id, "ifname": POD_LINK})).collect();
            for plugin in &self.chain.plugins {
                outcome = outcome.and(self.call("GC", plugin, None, (VALID_ATTACHMENTS, &valid)).await.map(drop));
            }
        }
        outcome
    }

    pub async fn status(&self) -> Result<(), PluginError> {
        if self.chain.is_at_least("1.1.0") {
            for plugin in &self.chain.plugins {
                self.call("STATUS", plugin, None, ("", &Value::Null)).await?;
            }
        }
        Ok(())
    }

    async fn call(
        &self,
        command: &'static str,
        plugin: &Plugin,
        record: Option<&Record>,
        field: (&str, &Value),
    ) -> Result<Vec<u8>, PluginError> {
        let mut variables = vec![("CNI_COMMAND", command.to_owned()), ("CNI_PATH", config::joined(self.bin_dirs, ":"))];
        variables.extend(record.map(sandbox_variables).into_iter().flatten());
        let input = request(self.chain, plugin, record.map(|record| &record.capabilities), field).to_string();
        let output = async {
            let program = config::program(self.bin_dirs, plugin.name())?;
            exec::call(&program, &variables, input.as_bytes(), self.timeout).await
        };
        output.await.map_err(|source| self.error(command, plugin.name(), source))
    }

    fn error(&self, command: &'static str, plugin: &str, source: CallError) -> PluginError {
        PluginError { plugin: plugin.to_owned(), network: self.chain.name.clone(), command, source: Box::new(source) }
    }
}

const VALID_ATTACHMENTS: &str = "cni.dev/valid-attachments";

fn sandbox_variables(record: &Record) -> [(&'static str, String); 4] {
    let (id, pod) = (&record.id, &record.pod);
    let arguments = format!(
        "IgnoreUnknown=1;K8S_POD_NAMESPACE={};K8S_POD_NAME={};K8S_POD_INFRA_CONTAINER_ID={id};K8S_POD_UID={}",
        pod.namespace, pod.name, pod.uid
    );
    // DEL gets no path once the namespace is gone.
    let netns = netns::pinned(id).unwrap_or_default().to_string_lossy().into_owned();
    [("CNI_CONTAINERID", id.clone()), ("CNI_NETNS", netns), ("CNI_IFNAME", POD_LINK.into()), ("CNI_ARGS", arguments)]
}

/// What a plug-in reads: its configuration, the capability arguments that it requests, and `field` unless that is null.
fn request(
    chain: &Chain,
    plugin: &Plugin,
    capabilities: Option<&Map<String, Value>>,
    (field, value): (&str, &Value),
) -> Value {
    let mut input = plugin.0.clone();
    input.insert("name".into(), chain.name.as_str().into());
    input.insert("cniVersion".into(), chain.version.as_str().into());
    let requested = capabilities.into_iter().flatten().filter(|(name, _)| plugin.has_capability(name));
    let requested: Map<_, _> = requested.map(|(name, value)| (name.clone(), value.clone())).collect();
    if !requested.is_empty() {
        input.insert("runtimeConfig".into(), requested.into());
    }
    if !value.is_null() {
        input.insert(field.into(), value.clone());
    }
    input.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plugin_gets_only_the_capabilities_that_it_requests() {
        let plugin =
            json!({"type": "x", "name": "own", "capabilities": {"dns": true, "bandwidth": false, "mac": true}});
        let plugin: Plugin = serde_json::from_value(plugin).unwrap();
        let chain = Chain {
            name: "n".into(),
            version: "1.0.0".into(),
            plugins: vec![],
            disable_check: false,
            disable_gc: false,
        };
        let offered = json!({"dns": 1, "bandwidth": 2, "portMappings": 3});
        let input = request(&chain, &plugin, offered.as_object(), ("prevResult", &Value::Null));
        assert_eq!((&input["name"], &input["runtimeConfig"]), (&json!("n"), &json!({"dns": 1})));
        assert_eq!(input.get("prevResult"), None);
        let input = request(&chain, &plugin, None, (VALID_ATTACHMENTS, &json!([])));
        assert_eq!((input.get("runtimeConfig"), &input[VALID_ATTACHMENTS]), (None, &json!([])));
    }
}
