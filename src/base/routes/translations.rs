//! The kinds that are compiled. A new kind is a row here, and gets caching, budgets and limits from its callers.

use crate::builder::Builder;
use crate::objects::{Kind, Objects};
use crate::outlines::Outline;
use crate::table::Origin;
use crate::{gateway, ingress};

/// An object can read the results of earlier phases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Listeners,
    Routes,
    Policies,
}

/// How the objects of a kind are compiled.
pub(crate) struct Translation {
    pub phase: Phase,
    /// Returns `None` for an object of another controller.
    pub outline: fn(&Objects, &Origin) -> Option<Outline>,
    /// Adds the builder's object, or with [`Builder::closure`] what blocks its requests.
    pub add: fn(&mut Builder<'_>),
}

pub(crate) fn of(kind: Kind) -> Option<Translation> {
    Some(match kind {
        Kind::Ingress => Translation { phase: Phase::Routes, outline: ingress::outline, add: ingress::add },
        _ if kind.is_traefik_route() => {
            Translation { phase: Phase::Routes, outline: ingress::routers::outline, add: ingress::routers::add }
        }
        Kind::GatewayClass => {
            Translation { phase: Phase::Listeners, outline: gateway::outline::class, add: gateway::add_class }
        }
        Kind::Gateway => {
            Translation { phase: Phase::Listeners, outline: gateway::outline::gateway, add: gateway::add_gateway }
        }
        Kind::HttpRoute | Kind::GrpcRoute | Kind::TlsRoute => {
            Translation { phase: Phase::Routes, outline: gateway::outline::route, add: gateway::add_route }
        }
        Kind::BackendTlsPolicy => {
            Translation { phase: Phase::Policies, outline: |_, _| Some(Outline::default()), add: gateway::add_policy }
        }
        _ if matches!(kind.current(), Kind::TlsStore | Kind::TlsOption | Kind::Settings) => Translation {
            phase: Phase::Listeners,
            outline: crate::tls::outline_defaults,
            add: crate::tls::add_defaults,
        },
        _ => return None,
    })
}
