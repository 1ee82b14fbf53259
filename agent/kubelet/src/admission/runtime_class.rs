//! RuntimeClasses (KEP-585): which runtime a pod asks for. The runtime refuses a handler that it does not have.

use coracle_common::pod::containers;
use coracle_volumes::reads::Reads;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;

/// The handler of a pod's class; empty without a class.
///
/// # Errors
/// The text of the event: the class cannot be read.
pub async fn handler(reads: &Reads, pod: &Pod) -> Result<String, String> {
    let Some(name) = &containers::spec(pod).runtime_class_name else { return Ok(String::new()) };
    let class: RuntimeClass = reads
        .get(&format!("/apis/node.k8s.io/v1/runtimeclasses/{name}"))
        .await
        .map_err(|error| format!("RuntimeClass {name:?}: {error}"))?;
    Ok(class.handler)
}
