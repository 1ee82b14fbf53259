//! What a handshake needs besides the certificates of its site: Traefik's TLS options, stores and resolvers, and defaults.
//!
//! Objects offer a [`Setting`] for a [`Slot`], and the proxy looks slots up. A default therefore changes no site.
//!
//! | module | content |
//! | --- | --- |
//! | `router` | the TLS section of a route |
//! | `options` | TLSOptions |
//! | `store` | TLSStores, certificates that serve other routes, and those of resolvers |
//! | `offers` | chooses the setting of each slot |

pub(crate) mod offers;
mod options;
mod router;
pub(crate) mod store;

use std::sync::Arc;

use rustls::{CipherSuite, NamedGroup};
use rustls_pki_types::CertificateDer;
use serde_json::Value;

pub(crate) use self::options::{check as check_option, compile as compile_option};
pub(crate) use self::router::{add, references, require, uses_resolver};
use crate::builder::Builder;
use crate::outlines::Outline;
use crate::owners::SYSTEM_NAMESPACE;
use crate::table::{Certificate, Name, Origin};
use crate::{Kind, Objects, traefik_kinds};

/// The name of the TLSStore and the TLSOption that apply without a reference.
const DEFAULT: &str = "default";
/// The scope of the TLSStores outside `kube-system`. They serve the hosts of others only in place of a self-signed certificate.
pub const LAST_RESORT: &str = "*";
/// The Secrets of resolvers begin with it. They are in `kube-system`, so that a route gives its namespace no key.
pub const RESOLVED_PREFIX: &str = "coracle-resolved-";
/// The members of a Secret with a certificate and its key.
pub const CURRENT: [&str; 2] = ["tls.crt", "tls.key"];
/// Those with the certificate that ACME has replaced by one without a failing name. It still serves that name.
pub const PREVIOUS: [&str; 2] = ["coracle-previous.crt", "coracle-previous.key"];
/// The annotation with the digest of the `tls.crt` that the leader has stored. Whoever replaces the certificate thereby takes the Secret over.
pub const DIGEST: &str = "coracle.io/acme-certificate";
/// The annotation with the CA of that certificate.
pub const DIRECTORY: &str = "coracle.io/acme-directory";
/// cert-manager sets this annotation on every Secret that it manages.
pub const CERT_MANAGER: &str = "cert-manager.io/certificate-name";

/// What a [`Setting`] applies to. Host names are as users write them. The slots of policies sort first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Slot {
    /// The policy of routes and server names that have no other.
    DefaultPolicy,
    /// The policy that the requests and streams of an object need on a port.
    Route(Arc<Origin>, u16),
    /// The policy of the handshakes for a host on a port, while it belongs to this namespace.
    Handshake { owner: String, host: String, port: u16 },
    /// A certificate for a host, or with an empty one a default. The scope is the host's owner, `kube-system` or [`LAST_RESORT`].
    Certificate { scope: String, host: String },
    /// The self-signed certificate of a port with Ingresses. Other ports have no defaults.
    Fallback(u16),
    /// The response to the TLS-ALPN-01 challenge of a host.
    Challenge(String),
}

/// The content of a [`Slot`].
#[derive(Clone, Debug, PartialEq)]
pub enum Setting {
    Policy(Arc<Policy>),
    Certificate(Arc<Certificate>),
}

/// A TLSOption. Its default admits no handshake.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Policy {
    pub name: Name,
    /// They also select the versions.
    pub suites: Vec<CipherSuite>,
    pub groups: Vec<NamedGroup>,
    pub clients: Option<Clients>,
    /// Whether a server name needs a certificate other than a default.
    pub is_strict: bool,
    pub protocols: Option<Vec<String>>,
    pub has_tickets: bool,
    pub description: Option<Description>,
}

/// Backends get the client's identity in `Ssl-Client-*`, as from ingress-nginx.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Description {
    /// The intermediate certificates that a client may present.
    pub depth: usize,
    /// Whether they get the certificate too.
    pub has_certificate: bool,
}

/// The request for a client's certificate.
#[derive(Clone, Debug, PartialEq)]
pub struct Clients {
    pub is_required: bool,
    /// `None` accepts any issuer.
    pub roots: Option<Vec<CertificateDer<'static>>>,
}

impl Policy {
    /// Whether it applies without a reference.
    pub fn is_default(&self) -> bool {
        self.name.name == DEFAULT
    }
}

/// The name, the default store and the default option that a TLSStore, a TLSOption or the values of the chart define.
fn defaults<'a>(objects: &'a Objects, origin: &Origin) -> Option<(Name, Option<&'a Value>, Option<&'a Value>)> {
    if origin.kind == Kind::Settings {
        let cluster = objects.cluster();
        let (store, option) = (cluster.tls_stores.get(DEFAULT), cluster.tls_options.get(DEFAULT));
        return store.or(option).map(|_| (Name::new(SYSTEM_NAMESPACE, DEFAULT), store, option));
    }
    let object = objects.get(origin.kind, &origin.name).filter(|_| origin.name.name == DEFAULT)?;
    let (spec, is_store) = (&object["spec"], origin.kind.current() == Kind::TlsStore);
    traefik_kinds::are_ours(objects)
        .then(|| (origin.name.clone(), is_store.then_some(spec), (!is_store).then_some(spec)))
}

/// The outline of an object that defines defaults.
pub(crate) fn outline_defaults(objects: &Objects, origin: &Origin) -> Option<Outline> {
    let ((name, store, option), mut outline) = (defaults(objects, origin)?, Outline::default());
    store.inspect(|spec| store::references(&name.namespace, spec, &mut outline.references));
    option.inspect(|spec| options::references(&name, spec, &mut outline.references));
    Some(outline)
}

pub(crate) fn add_defaults(builder: &mut Builder<'_>) {
    let Some((name, store, option)) = defaults(builder.objects, &builder.id.origin) else { return };
    store.inspect(|spec| store::add(builder, &name.namespace, spec));
    option.inspect(|spec| options::add_default(builder, &name, spec));
}
