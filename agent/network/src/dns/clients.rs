//! Whose share a client of the responder takes.

use std::collections::BTreeMap;
use std::net::IpAddr;

use coracle_tasks::fair::Owner;
use parking_lot::RwLock;

use crate::ipam::Attachment;

/// The pods of this node, by address. They come from its own attachments, because a tenant can put any address into an EndpointSlice.
#[derive(Debug, Default)]
pub(crate) struct Clients(RwLock<BTreeMap<IpAddr, Pod>>);

#[derive(Debug)]
struct Pod {
    uid: Box<str>,
    namespace: Owner,
}

impl Clients {
    /// Replaces the addresses of a pod.
    pub(crate) fn set(&self, uid: &str, attachment: Option<&Attachment>) {
        let mut pods = self.0.write();
        pods.retain(|_, pod| &*pod.uid != uid);
        let Some(attachment) = attachment else { return };
        for ip in &attachment.ips {
            pods.insert(*ip, Pod { uid: uid.into(), namespace: Owner::new(&attachment.namespace, "") });
        }
    }

    /// The namespace of a pod, and the address of any other client.
    pub(super) fn owner(&self, address: IpAddr) -> Owner {
        self.0.read().get(&address.to_canonical()).map_or_else(|| Owner::of_address(address), |pod| pod.namespace)
    }
}
