//! A connection for the transfers of pushed images, so that the lease, the watches and the tunnel never queue behind a layer.
//!
//! Concurrent pulls share it, and so take no larger part of a thin link than one. It closes when the last of them ends.

use std::sync::{Arc, Weak};

use coracle_apimachinery::body::Body;
use coracle_apimachinery::client::Client;
use coracle_images::registry::cluster::TransferClients;
use http::{Request, Response};

use super::channel::{Channel, ChannelError};
use super::{Servers, pool};

/// The connection of the pulls that are running.
struct Transfers {
    servers: Servers,
    /// The channel, and whether it has failed.
    current: tokio::sync::Mutex<Option<(Channel, bool)>>,
}

/// Clients that connect with their first request, and to another server after a failure.
pub(crate) fn clients(servers: Servers) -> TransferClients {
    let shared = parking_lot::Mutex::new(Weak::new());
    Arc::new(move || {
        let mut shared = shared.lock();
        let transfers = shared
            .upgrade()
            .unwrap_or_else(|| Arc::new(Transfers { servers: servers.clone(), current: Default::default() }));
        *shared = Arc::downgrade(&transfers);
        Client::new(tower::service_fn(move |request| transfers.clone().send(request)))
    })
}

impl Transfers {
    async fn send(self: Arc<Self>, request: Request<Body>) -> Result<Response<Body>, ChannelError> {
        let channel = Box::pin(self.channel()).await?;
        let outcome = channel.send(request).await.map_err(|(error, _)| ChannelError::Http(error));
        // A 401 can mean that the node's certificate has been renewed since the connection was made.
        if matches!(outcome.as_ref().map(|response| response.status().as_u16()), Err(_) | Ok(401 | 500..))
            && let Some((current, has_failed)) = &mut *self.current.lock().await
            && current.is_same(&channel)
        {
            *has_failed = true;
        }
        Ok(outcome?.map(|body| Body::new(body).holding(self)))
    }

    /// Transfers that still run on a replaced channel continue there.
    async fn channel(&self) -> Result<Channel, ChannelError> {
        let mut current = self.current.lock().await;
        let other = match &*current {
            Some((channel, false)) if !channel.is_ended() => return Ok(channel.clone()),
            Some((failed, _)) => pool::connect(&self.servers, Some(&failed.address)).await.ok(),
            None => None,
        };
        let channel = match other {
            Some((channel, true)) => channel,
            _ => pool::connect(&self.servers, None).await?.0,
        };
        *current = Some((channel.clone(), false));
        Ok(channel)
    }
}

impl Drop for Transfers {
    fn drop(&mut self) {
        if let Some((channel, _)) = self.current.get_mut() {
            channel.close();
        }
    }
}
