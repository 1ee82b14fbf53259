//! The annotations `default-backend` and `custom-http-errors` of ingress-nginx.

use std::ops::RangeInclusive;

use k8s_openapi::api::networking::v1::IngressBackend;

use super::annotations::Findings;
use super::transport;
use crate::builder::Builder;
use crate::filter::{ErrorPages, Filter};
use crate::resolve::{self, PortRef, ServiceSpec};
use crate::table::{Backend, Name, Protocol, Route};

/// The Service that stands in for one without endpoints, and has the pages for `statuses`.
pub(super) struct DefaultBackend {
    backend: Backend,
    pub statuses: Vec<RangeInclusive<u16>>,
}

impl DefaultBackend {
    /// The first port of a Service.
    pub(super) fn find(builder: &Builder<'_>, name: &Name) -> Option<Self> {
        let number = ServiceSpec::read(builder.objects, name)?.first_port()?;
        let port = resolve::service_port(builder.objects, builder.options, name, PortRef::Number(number)).ok()?;
        let backend =
            transport::assemble(builder.objects, name, port, Protocol::Http1, None, true, &mut Findings::default());
        Some(Self { backend, statuses: Vec::new() })
    }

    /// The pages come first, since they also replace the responses of filters.
    pub(super) fn add_to(&self, route: &mut Route, written: &IngressBackend) {
        if let Some(usual) = route.backends.first() {
            let backend = Box::new(Backend { target: self.backend.target.clone(), ..usual.clone() });
            route.filters.push(Filter::Fallback { backend, statuses: Vec::new() });
        }
        let Some(service) = written.service.as_ref().filter(|_| !self.statuses.is_empty()) else { return };
        let port =
            service.port.as_ref().and_then(|it| it.number.map(|number| number.to_string()).or_else(|| it.name.clone()));
        let Name { namespace, name } = route.origin.name.clone();
        let pages = ErrorPages {
            statuses: self.statuses.clone(),
            rewrites: Vec::new(),
            backend: self.backend.clone(),
            timeouts: route.timeouts,
            query: "/".to_owned(),
            request_headers: None,
            route_headers: vec![
                ("x-namespace", namespace),
                ("x-ingress-name", name),
                ("x-service-name", service.name.clone()),
                ("x-service-port", port.unwrap_or_default()),
            ],
        };
        route.filters.push_front(Filter::ErrorPages(Box::new(pages)));
    }
}
