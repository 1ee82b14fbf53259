//! Finds the link of a VPN in a pod's namespace.

use coracle_host::addresses::is_global;

use super::message::{ACK, Batch, DUMP};
use super::route::{address, link, link_header};
use super::{NetlinkError, Socket};

/// A pod can have any number of addresses. Only the links of the first ones are examined.
const SEARCHED_ADDRESSES: usize = 64;

impl Socket {
    /// Whether a link besides `own` is up with a global address and without an Ethernet address, as those of TUN and WireGuard are.
    /// The calling thread must be in the socket's namespace.
    pub fn has_tunnel(&mut self, own: u32) -> Result<bool, NetlinkError> {
        let mut batch = Batch::new();
        batch.push("list the addresses", &[], libc::RTM_GETADDR, DUMP, |message| message.raw(&[0; 8]));
        let mut addresses = Vec::new();
        Socket::route()?
            .dump_at_most(SEARCHED_ADDRESSES, &mut batch, |_, payload| addresses.extend(address(payload)))?;
        addresses.retain(|(device, network)| *device != own && is_global(network.addr()));
        for (device, _) in addresses {
            let mut batch = Batch::new();
            batch.push("read the link", &[libc::ENODEV], libc::RTM_GETLINK, ACK, |out| link_header(out, device, 0, 0));
            let mut found = None;
            self.dump(&mut batch, |_, payload| found = link(payload))?;
            if found.is_some_and(|link| link.is_up && link.mac.is_none()) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
