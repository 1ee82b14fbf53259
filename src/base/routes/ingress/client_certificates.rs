//! The annotations `auth-tls-*` of ingress-nginx, as a TLS option for the hosts of their Ingress.

use serde_json::json;

use super::annotations::{Annotations, NGINX, is_off};
use super::nginx::own_secret;
use super::spec::Ingress;
use super::{entry, tls};
use crate::builder::Builder;
use crate::excerpts::Omission;
use crate::message::Message;
use crate::objects::{Kind, annotation};
use crate::table::{Host, Name};
use crate::tls::Description;

/// The error is a message for users on why the hosts must not serve.
pub(super) fn require(
    builder: &mut Builder<'_>,
    ingress: &Ingress<'_>,
    hosts: &[Host],
    annotations: &mut Annotations<'_>,
) -> Result<(), Message> {
    let (objects, namespace) = (builder.objects, ingress.namespace());
    if annotation(ingress.object, &format!("{NGINX}auth-tls-secret")).is_some_and(|text| is_off(text.trim())) {
        return Ok(());
    }
    let read = |text: &str| own_secret(namespace, text).filter(|_| text.contains('/'));
    let expected = "NAMESPACE/NAME of a Secret in the namespace of the Ingress";
    let Some(secret) = annotations.parse(NGINX, "auth-tls-secret", expected, read)? else { return Ok(()) };
    let fault = |text: &str| Message::from(format!("annotation {NGINX}auth-tls-secret needs {text}"));
    // Other classes do not redirect plain HTTP, which has no certificates.
    if ingress.class != "nginx" || annotation(ingress.object, tls::OPTIONS).is_some() {
        return Err(fault("the class nginx and no router.tls.options"));
    }
    if hosts.iter().any(|host| builder.owners.of(host).is_none_or(|owner| owner.namespace != namespace)) {
        return Err(fault("a host of this namespace in each rule"));
    }
    let kind = annotations.parse(NGINX, "auth-tls-verify-client", "on, optional or off", |text| match text {
        "on" => Some("RequireAndVerifyClientCert"),
        "optional" => Some("VerifyClientCertIfGiven"),
        "off" => Some("NoClientCert"),
        _ => None,
    })?;
    let kind = kind.unwrap_or("RequireAndVerifyClientCert");
    let depth =
        annotations.parse(NGINX, "auth-tls-verify-depth", "a whole number", |text| text.parse::<usize>().ok())?;
    let depth = depth.unwrap_or(1).max(1);
    let has_certificate = annotations.flag(NGINX, "auth-tls-pass-certificate-to-upstream")? == Some(true);
    // Options conflict unless they have one name.
    let name = Name::new(namespace, &format!("{} {kind} {depth} {has_certificate}", secret.name));
    let option = json!({"clientAuth": {"secretNames": [secret.name], "clientAuthType": kind}});
    let unusable = || {
        fault(&format!("Secret {secret} with up to 64 KiB of CAs in ca.crt, and without ca.crl"))
            .or_about(Kind::Secret, &secret)
    };
    let object = objects.get(Kind::Secret, &secret).ok_or_else(unusable)?;
    if let Some(omission) = Omission::of(object, &|_| false) {
        return Err(Message::about(Kind::Secret, &secret, format!("Secret {secret} {omission}")));
    }
    let data = &object["data"];
    if !data["ca.crt"].is_string() || data["ca.crl"].is_string() {
        return Err(unusable());
    }
    let mut policy = crate::tls::compile_option(objects, &name, &option).map_err(|_| unusable())?;
    std::sync::Arc::make_mut(&mut policy).description = Some(Description { depth, has_certificate });
    for entry in entry::of(objects, ingress.object, ingress.class).into_iter().filter(|entry| entry.tls) {
        crate::tls::require(builder, &policy, hosts, entry.port);
    }
    Ok(())
}
