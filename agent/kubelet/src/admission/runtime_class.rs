//! RuntimeClasses (KEP-585). The node has one runtime; a pod that asks for another, such as a sandbox, must not run in it.

use coracle_common::pod::containers;
use coracle_volumes::reads::Reads;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;

/// Handlers that ask for ordinary containers.
const HANDLERS: [&str; 2] = ["runc", "crun"];

/// Checks that the node has the runtime of a pod's class.
///
/// # Errors
/// The text of the event: the class cannot be read, or names another handler.
pub async fn check(reads: &Reads, pod: &Pod) -> Result<(), String> {
    let Some(name) = &containers::spec(pod).runtime_class_name else { return Ok(()) };
    let class: RuntimeClass = reads
        .get(&format!("/apis/node.k8s.io/v1/runtimeclasses/{name}"))
        .await
        .map_err(|error| format!("RuntimeClass {name:?}: {error}"))?;
    if HANDLERS.contains(&class.handler.as_str()) {
        return Ok(());
    }
    Err(format!(
        "no runtime for {:?} is configured: this node has the handlers {}",
        class.handler,
        HANDLERS.join(" and ")
    ))
}
