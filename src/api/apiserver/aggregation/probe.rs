//! Checks whether an aggregated server is reachable. Reasons and messages are upstream's.

use coracle_apimachinery::clock;
use coracle_storage::objects::Objects;
use coracle_webhook::endpoints::{NoEndpoints, of_service};
use coracle_webhook::tls::Trust;

use super::Aggregator;
use super::api_service::Server;
use super::documents::{ANSWER_TIMEOUT, request};

/// Endpoints that are asked before the server counts as down.
const ATTEMPTS: usize = 3;

impl Aggregator {
    /// Checks whether a server is there; otherwise reason and message of the condition.
    pub async fn check(&self, server: &Server) -> Result<(), (&'static str, String)> {
        let service = &server.route().service;
        let place = format!("service/{} in {:?}", service.name, service.namespace);
        if let Err(why) = of_service(self.objects(), &service.namespace, &service.name, service.port()) {
            return Err(match why {
                NoEndpoints::Store(error) => {
                    ("ServiceAccessError", format!("{place} cannot be checked due to: {error}"))
                }
                NoEndpoints::Service(_) => ("ServiceNotFound", format!("{place} is not present")),
                NoEndpoints::Port { port, .. } => {
                    ("ServicePortError", format!("{place} is not listening on port {port}"))
                }
                NoEndpoints::Slices(_) => ("EndpointsNotFound", format!("cannot find endpointslices for {place}")),
                NoEndpoints::Ready { port_name, .. } => (
                    "MissingEndpoints",
                    format!("endpointslices for {place} have no addresses with port name {port_name:?}"),
                ),
            });
        }
        let mut failure = String::new();
        for _ in 0..ATTEMPTS {
            match self.probe(server).await {
                Ok(()) => return Ok(()),
                Err(why) => failure = why,
            }
        }
        Err(("FailedDiscoveryCheck", failure))
    }

    /// Asks one endpoint what it serves. Who it is does not matter here: requests are sent on to nobody who cannot prove it.
    async fn probe(&self, server: &Server) -> Result<(), String> {
        let route = server.route();
        let path = format!("/apis/{}/{}", route.group, route.version);
        let url = format!("https://{}:{}{path}", server.host(), route.service.port());
        let exchange = async {
            let proxy = self.front_proxy().map_err(|status| status.to_string())?;
            let own = proxy.certificate(clock::now()).map_err(|error| error.to_string())?;
            let request = request(server, &path)?.map(Into::into);
            server.connect_with(Trust::Anybody, &own)?.send_alone(&self.dialer, request).await
        };
        let missing = |why: &str| format!("failing or missing response from {url}: {why}");
        match tokio::time::timeout(ANSWER_TIMEOUT, exchange).await {
            Err(_) => Err(missing(&format!("Get {url:?}: context deadline exceeded"))),
            Ok(Err(why)) => Err(missing(&format!("Get {url:?}: {why}"))),
            Ok(Ok(response)) if response.status().is_success() => Ok(()),
            Ok(Ok(response)) => Err(missing(&format!("bad status from {url}: {}", response.status().as_u16()))),
        }
    }

    fn objects(&self) -> &Objects {
        self.dialer.objects()
    }
}
