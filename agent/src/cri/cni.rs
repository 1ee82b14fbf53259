//! The built-in network for an external runtime, which gets a pod's network only from a CNI plug-in.
//!
//! The plug-in is this program. On ADD it asks the agent to attach the namespace. DEL does nothing: the agent detaches the pod
//! when it has stopped the sandbox, so a runtime can clean up while no agent runs, and a late DEL cannot hit a later sandbox.

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use coracle_apimachinery::error_chain::explain;
use coracle_common::findings::{self, Finding};
use coracle_common::grpc::{self, Call, Code, GrpcError, Reply};
use coracle_common::instance::Instance;
pub(super) use coracle_network::cni::delegate::is_ours;
use coracle_network::cni::delegate::{self, PLUGIN};
use serde_json::{Value, json};

use super::Remote;
use super::leave::File;
use super::traits::Traits;

/// containerd calls this plug-in too. Attaching a pod sets its loopback interface up, so one that does nothing will do.
const LOOPBACK: &str = "loopback";
/// Runtimes use the first configuration in the order of names.
const CONFIGURATION: &str = "00-coracle.conflist";
const SOCKET: &str = "cni.sock";
const SERVICE: &str = "coracle.Network";
const TIMEOUT: Duration = Duration::from_secs(60);
const MAX_CONFIGURATION: u64 = 1 << 20;
/// CNI's code for "try again later".
const TRY_AGAIN: u32 = 11;

#[derive(Clone, PartialEq, prost::Message)]
struct AttachRequest {
    #[prost(string, tag = 1)]
    uid: String,
    #[prost(string, tag = 2)]
    netns: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AttachResponse {
    #[prost(string, repeated, tag = 1)]
    ips: Vec<String>,
}

/// What the runtime's folders must hold, the programs first.
pub(super) fn files(traits: &Traits, instance: &Instance) -> io::Result<Vec<File>> {
    let script = delegate::script()?;
    let is_foreign = |path: PathBuf| path.metadata().is_ok() && !is_ours(&path);
    let has_loopback = traits.cni_bin_dirs.iter().any(|folder| is_foreign(folder.join(LOOPBACK)));
    let names = [PLUGIN].into_iter().chain((!has_loopback).then_some(LOOPBACK));
    let folder = delegate::writable_folder(&traits.cni_bin_dirs).ok_or(io::ErrorKind::NotFound)?;
    let programs = names.map(|name| File { path: folder.join(name), text: script.clone(), mode: 0o755 });
    let plugin = json!({"type": PLUGIN, "socket": instance.run_dir().join(SOCKET)});
    let text = json!({"cniVersion": "0.3.1", "name": "coracle", "plugins": [plugin]}).to_string();
    Ok(programs.chain([File { path: traits.cni_conf_dir.join(CONFIGURATION), text, mode: 0o644 }]).collect())
}

impl Remote {
    /// Serves the plug-in if the network is the built-in one.
    pub(super) async fn serve_cni(self: &Arc<Self>) {
        if self.options.network.is_none() {
            return;
        }
        match grpc::listen(&self.options.instance.run_dir().join(SOCKET)) {
            Ok(listener) => {
                let remote = self.clone();
                grpc::serve(listener, move |call| remote.clone().attach_pod(call)).await;
            }
            Err(error) => {
                let finding = Finding::blocking(format!("cannot listen at {SOCKET}: {error}"), "restart the node");
                self.options.findings.set(findings::Code::CniSocketFailed, Some(finding));
            }
        }
    }

    async fn attach_pod(self: Arc<Self>, call: Call) -> Result<Reply, GrpcError> {
        let AttachRequest { uid, netns } = call.message()?;
        let network = self.options.network.clone().ok_or_else(|| call.unimplemented())?;
        let config = self.state.lock().pods.get(&uid).filter(|pod| pod.created.is_none()).map(|pod| pod.config.clone());
        let config = config
            .ok_or_else(|| GrpcError::status(Code::NotFound, format!("the node is not starting the pod {uid:?}")))?;
        // A task of its own: a plug-in that is killed must not interrupt the attachment halfway.
        let attached = coracle_tasks::spawn(async move {
            let addresses = network.attach(&coracle_runtime::network_request(&config, Path::new(&netns))).await;
            // The sandbox may have been given up, and the pod detached, meanwhile.
            let _releasing = self.releasing.lock().await;
            if !self.state.lock().pods.contains_key(&uid) {
                network.detach(&uid).await?;
            }
            addresses
        });
        let failed = |message: String| GrpcError::status(Code::Internal, message);
        let addresses =
            attached.await.map_err(|error| failed(error.to_string()))?.map_err(|error| failed(explain(&error)))?;
        Ok(Reply::one(&AttachResponse { ips: addresses.ips.iter().map(ToString::to_string).collect() }))
    }
}

/// Acts as the plug-in and exits if this process was started as one.
pub fn main_if_requested() {
    if std::env::args_os().nth(1).is_none_or(|argument| argument != PLUGIN) {
        return;
    }
    let config: Value = serde_json::from_reader(io::stdin().take(MAX_CONFIGURATION)).unwrap_or_default();
    let (mut output, code) = match variable("CNI_COMMAND").as_str() {
        "VERSION" => (json!({"supportedVersions": ["0.3.0", "0.3.1", "0.4.0", "1.0.0"]}), 0),
        "ADD" if config["type"] == LOOPBACK => (json!({"interfaces": [{"name": "lo"}]}), 0),
        "ADD" => match add(config["socket"].as_str()) {
            Ok(result) => (result, 0),
            Err(error) => (json!({"code": TRY_AGAIN, "msg": error.to_string()}), 1),
        },
        _ => std::process::exit(0),
    };
    output["cniVersion"] = json!(config["cniVersion"].as_str().unwrap_or("0.3.1"));
    println!("{output}");
    std::process::exit(code);
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

fn request(socket: &Path) -> io::Result<Vec<String>> {
    let arguments = variable("CNI_ARGS");
    let uid = arguments.split(';').find_map(|pair| pair.strip_prefix("K8S_POD_UID=")).unwrap_or_default();
    let request = AttachRequest { uid: uid.to_owned(), netns: variable("CNI_NETNS") };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let response = runtime.block_on(grpc::call_unix(socket, SERVICE, "Attach", &request, TIMEOUT, grpc::SMALL));
    let AttachResponse { ips } = response.map_err(io::Error::other)?;
    Ok(ips)
}

/// The configuration for the built-in runtime has no socket.
fn add(socket: Option<&str>) -> io::Result<Value> {
    let ips =
        socket.map_or_else(|| delegate::request(&variable("CNI_CONTAINERID")), |path| request(Path::new(path)))?;
    let address = |ip: &String| {
        let (version, bits) = if ip.contains(':') { ("6", 128) } else { ("4", 32) };
        json!({"version": version, "address": format!("{ip}/{bits}"), "interface": 0})
    };
    let interface = json!({"name": coracle_network::names::POD_LINK, "sandbox": variable("CNI_NETNS")});
    Ok(json!({"interfaces": [interface], "ips": ips.iter().map(address).collect::<Vec<_>>()}))
}
