//! GatewayClasses, and the features that they advertise.

use serde_json::{Value, json};

use super::api;
use super::condition::{ACCEPTED, Fault, unless};
use crate::CONTROLLER;
use crate::builder::Builder;
use crate::decode;
use crate::objects::{Kind, Objects, annotation};
use crate::table::Name;

/// On a GatewayClass: `Shared` for the nodes' addresses, or `PerGateway` for one from the load balancer pool each.
pub(super) const ADDRESSES_ANNOTATION: &str = "coracle.io/gateway-addresses";

/// In ascending order, as the API requires. The conformance program runs the tests of these features.
pub(super) const FEATURES: [&str; 40] = [
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayPort8080",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetry",
    "HTTPRouteSchemeRedirect",
    "ReferenceGrant",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
];

/// The class of a Gateway, if it is ours.
pub(super) fn of<'a>(objects: &'a Objects, gateway: &api::Gateway<'_>) -> Option<&'a Value> {
    let name = Name::new("", gateway.class_name);
    objects.get(Kind::GatewayClass, &name).filter(|class| is_ours(class))
}

/// Whether each Gateway of the class has its own address, or why the class is refused.
pub(super) fn has_address_per_gateway(class: &Value) -> Result<bool, Fault> {
    let invalid = |message: String| Err(Fault::new("InvalidParameters", message));
    if spec(class).parameters_ref.is_some() {
        return invalid("spec.parametersRef: this controller takes no parameters; remove the field".to_owned());
    }
    match annotation(class, ADDRESSES_ANNOTATION) {
        None | Some("Shared") => Ok(false),
        Some("PerGateway") => Ok(true),
        Some(other) => invalid(format!("{ADDRESSES_ANNOTATION} is \"{other:.64}\"; use Shared or PerGateway")),
    }
}

pub(crate) fn add(builder: &mut Builder<'_>) {
    if let Some(class) = builder.objects.get(Kind::GatewayClass, &builder.id.origin.name) {
        let refusal = has_address_per_gateway(class).err();
        refusal.iter().for_each(|fault| fault.report(builder));
        let features: Vec<_> = FEATURES.iter().map(|name| json!({"name": name})).collect();
        let status = json!({"conditions": [unless(class, ACCEPTED, refusal.as_ref())], "supportedFeatures": features});
        builder.report().status = Some(status);
    }
}

pub(super) fn is_ours(class: &Value) -> bool {
    spec(class).controller_name == CONTROLLER
}

/// A malformed class names no controller.
fn spec(class: &Value) -> api::GatewayClass<'_> {
    decode::spec(class).0
}
