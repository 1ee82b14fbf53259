//! Flags about what runs the containers. Names are k3s's.

use std::path::PathBuf;

use clap::Args;
use coracle_apimachinery::names;
use coracle_kubelet::config::RuntimeChoice;
use coracle_runtime::oci::Handlers;

use crate::configuration::flags::settings::Faults;

/// What runs the node's containers.
#[derive(Debug, Clone, Args)]
pub struct NodeRuntimeArgs {
    /// Socket of containerd or CRI-O, which then replaces the built-in runtime. See docs/runtimes.md
    #[arg(long, env = "CORACLE_CONTAINER_RUNTIME_ENDPOINT", value_name = "SOCKET", help_heading = "Node")]
    pub container_runtime_endpoint: Option<String>,
    /// Socket of the CRI image service (default: that of --container-runtime-endpoint)
    #[arg(long, env = "CORACLE_IMAGE_SERVICE_ENDPOINT", value_name = "SOCKET", help_heading = "Node")]
    pub image_service_endpoint: Option<String>,
    /// Prefix of the ids of new containers: coracle, or containerd for log collectors that require it
    /// (default: the name of the runtime)
    #[arg(long, env = "CORACLE_CONTAINER_ID_PREFIX", value_name = "NAME", help_heading = "Node")]
    pub container_id_prefix: Option<String>,
    /// Runtime handler for pods without a RuntimeClass, such as crun or nvidia (default: the built-in runtime)
    #[arg(long, env = "CORACLE_DEFAULT_RUNTIME", value_name = "HANDLER", help_heading = "Node")]
    pub default_runtime: Option<String>,
    /// OCI runtime that a RuntimeClass may name, in addition to the known ones in PATH; may be repeated. See
    /// docs/runtimes.md
    #[arg(
        long,
        env = "CORACLE_RUNTIME_HANDLER",
        value_delimiter = ',',
        value_name = "HANDLER=PROGRAM",
        help_heading = "Node"
    )]
    pub runtime_handler: Vec<String>,
}

impl NodeRuntimeArgs {
    /// What is wrong is noted.
    pub(super) fn check(&self, faults: &mut Faults) -> RuntimeChoice {
        let programs =
            self.runtime_handler.iter().filter_map(|text| faults.check("runtime-handler", text, program(text)));
        let programs = programs.collect();
        let default = self.default_runtime.as_deref().filter(|name| !name.is_empty());
        let default = default.and_then(|name| faults.check("default-runtime", name, handler(name)));
        let handlers = Handlers { programs, default: default.unwrap_or_default() };
        let mut read = |flag, text: &Option<String>| {
            text.as_deref().filter(|text| !text.is_empty()).and_then(|text| faults.check(flag, text, socket(text)))
        };
        let endpoint = read("container-runtime-endpoint", &self.container_runtime_endpoint);
        let image_endpoint = read("image-service-endpoint", &self.image_service_endpoint);
        if endpoint.is_none() && image_endpoint.is_some() {
            faults.0.push("--image-service-endpoint needs --container-runtime-endpoint".to_owned());
        }
        if endpoint.is_some() && !handlers.programs.is_empty() {
            faults
                .0
                .push("--runtime-handler needs the built-in runtime: configure handlers in the CRI runtime".to_owned());
        }
        let id_prefix = self.container_id_prefix.as_deref().filter(|name| !name.is_empty());
        let id_prefix = id_prefix.and_then(|name| faults.check("container-id-prefix", name, prefix(name)));
        RuntimeChoice { handlers, endpoint, image_endpoint, id_prefix }
    }
}

fn socket(text: &str) -> Result<PathBuf, &'static str> {
    let path = Some(text.strip_prefix("unix://").unwrap_or(text)).filter(|path| path.starts_with('/'));
    path.map(PathBuf::from).ok_or("expected a Unix socket, such as unix:///run/containerd/containerd.sock")
}

fn prefix(name: &str) -> Result<String, &'static str> {
    match name {
        "coracle" | "containerd" => Ok(name.to_owned()),
        _ => Err("expected coracle or containerd"),
    }
}

fn handler(name: &str) -> Result<String, &'static str> {
    if !names::dns1123_label(name).is_empty() {
        return Err("expected a handler of lowercase letters, digits and '-', such as crun");
    }
    Ok(name.to_owned())
}

fn program(text: &str) -> Result<(String, PathBuf), &'static str> {
    let pair =
        text.split_once('=').filter(|(_, path)| path.starts_with('/') || !(path.is_empty() || path.contains('/')));
    let (name, path) =
        pair.ok_or("expected a handler and an absolute path or a name in PATH, such as sysbox=/usr/bin/sysbox-runc")?;
    Ok((handler(name)?, path.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_is_a_unix_socket() {
        assert_eq!([socket("unix:///a"), socket("/a")], [Ok("/a".into()), Ok("/a".into())]);
        assert!(socket("tcp://a:1").is_err() && socket("unix://a").is_err());
    }

    #[test]
    fn a_prefix_is_one_of_two_names() {
        assert_eq!(prefix("containerd"), Ok("containerd".to_owned()));
        assert_eq!(prefix("containerd://"), Err("expected coracle or containerd"));
    }

    #[test]
    fn a_handler_has_a_name_and_a_program() {
        assert_eq!(program("a-1=/bin/x=y"), Ok(("a-1".to_owned(), "/bin/x=y".into())));
        for text in ["a", "a=", "a=bin/runc", "=/bin/x", "A=/bin/x"] {
            assert!(program(text).is_err(), "{text}");
        }
    }
}
