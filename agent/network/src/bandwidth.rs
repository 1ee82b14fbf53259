//! The annotations that limit a pod's bandwidth, and their queues (tc-tbf(8)). These are on the node's side, out of the pod's reach.

use std::collections::BTreeMap;

use coracle_apimachinery::quantity::Quantity;
use serde::{Deserialize, Serialize};

use crate::attach::PodLink;
use crate::cni::CniError;
use crate::names;
use crate::netlink::message::{ACK, Batch, CREATE, REPLACE, Writer};
use crate::netlink::{NetlinkError, Socket};

/// The annotations for what a pod receives and sends.
pub const ANNOTATIONS: [&str; 2] = ["kubernetes.io/ingress-bandwidth", "kubernetes.io/egress-bandwidth"];
/// The kubelet's bounds.
const RATES: std::ops::RangeInclusive<i64> = 1_000..=1_000_000_000_000_000;
/// Of a burst and of a queue: a smaller one cannot take a whole GSO packet.
const MIN_BYTES: u64 = 128 << 10;
const MAX_BURST_BYTES: u64 = 512 << 20;
/// A queue is kernel memory that no cgroup counts.
const MAX_QUEUE_BYTES: u64 = 1 << 20;

const RTM_NEWQDISC: u16 = 36;
const RTM_DELQDISC: u16 = 37;
const RTM_NEWTFILTER: u16 = 44;
const TC_H_ROOT: u32 = 0xffff_ffff;
const TC_H_INGRESS: u32 = 0xffff_fff1;
const INGRESS_HANDLE: u32 = 0xffff_0000;
const TCA_KIND: u16 = 1;
const TCA_OPTIONS: u16 = 2;
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
const TCA_U32_SEL: u16 = 5;
const TCA_U32_ACT: u16 = 7;
const TCA_MIRRED_PARMS: u16 = 2;
const TC_LINKLAYER_ETHERNET: u8 = 1;
const TC_U32_TERMINAL: u8 = 1;
const TC_ACT_STOLEN: u32 = 4;
const TCA_EGRESS_REDIR: u32 = 1;

/// Limits in bits per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Bandwidth {
    /// To the pod.
    pub ingress: Option<u64>,
    /// From the pod.
    pub egress: Option<u64>,
}

impl Bandwidth {
    pub(crate) fn of(annotations: &BTreeMap<String, String>) -> Result<Self, CniError> {
        let rate = |key: &str| -> Result<_, CniError> {
            let Some(text) = annotations.get(key) else { return Ok(None) };
            let rate = Quantity::parse(text).ok().map(|rate| rate.value()).filter(|rate| RATES.contains(rate));
            let invalid = || CniError::Bandwidth { annotation: key.to_owned(), value: format!("{text:.64}") };
            Ok(Some(rate.ok_or_else(invalid)?.unsigned_abs()))
        };
        Ok(Self { ingress: rate(ANNOTATIONS[0])?, egress: rate(ANNOTATIONS[1])? })
    }
}

/// Adds the requests that limit the link with this index. Only a sending link can queue, so the pod's packets pass a second one.
pub(crate) fn limit(node: &mut Socket, batch: &mut Batch, link: &PodLink, index: u32) -> Result<(), NetlinkError> {
    if let Some(rate) = link.bandwidth.ingress {
        add_queue(batch, index, rate);
    }
    let Some(rate) = link.bandwidth.egress else { return Ok(()) };
    let (name, mut creation) = (names::egress_link(&link.name), Batch::new());
    creation.delete_link(&name);
    creation.add_link_of_kind(&name, "ifb");
    node.transact(&mut creation)?;
    let second = node.link(&name)?.ok_or(NetlinkError::Answer("limit the pod's egress (modprobe ifb)"))?.index;
    batch.set_alias(second, &link.alias);
    add_queue(batch, second, rate);
    batch.set_up(second, &[], false);
    redirect(batch, index, second);
    Ok(())
}

/// With a burst of 100 ms and a queue of 25 ms.
fn add_queue(batch: &mut Batch, index: u32, bits: u64) {
    let bytes = bits / 8;
    batch.push("limit the pod's bandwidth (modprobe sch_tbf)", &[], RTM_NEWQDISC, CREATE | REPLACE | ACK, |message| {
        header(message, "tbf", [index, 1 << 16, TC_H_ROOT, 0]);
        message.nest(TCA_OPTIONS, |options| {
            let layer = u32::from_ne_bytes([0, TC_LINKLAYER_ETHERNET, 0, 0]);
            let queue = (bytes / 40).clamp(MIN_BYTES, MAX_QUEUE_BYTES) as u32;
            // `tc_tbf_qopt`: three words each for rate and peak rate, then limit, buffer and MTU.
            options
                .attr(TCA_TBF_PARMS, &words(&[layer, 0, bytes.try_into().unwrap_or(u32::MAX), 0, 0, 0, queue, 0, 0]));
            options.attr(TCA_TBF_RATE64, &bytes.to_ne_bytes());
            options.attr_u32(TCA_TBF_BURST, (bytes / 10).clamp(MIN_BYTES, MAX_BURST_BYTES) as u32);
        });
    });
}

/// Sends all that `from` receives through `to`, in place of an earlier redirection.
fn redirect(batch: &mut Batch, from: u32, to: u32) {
    const STEP: &str = "limit the pod's egress (modprobe -a sch_ingress cls_u32 act_mirred)";
    let ingress = |message: &mut Writer<'_>| header(message, "ingress", [from, INGRESS_HANDLE, TC_H_INGRESS, 0]);
    batch.push(STEP, &[libc::ENOENT, libc::EINVAL], RTM_DELQDISC, ACK, ingress);
    batch.push(STEP, &[], RTM_NEWQDISC, CREATE | ACK, ingress);
    batch.push(STEP, &[], RTM_NEWTFILTER, CREATE | ACK, |message| {
        header(message, "u32", [from, 0, INGRESS_HANDLE, (libc::ETH_P_ALL as u16).to_be().into()]);
        message.nest(TCA_OPTIONS, |options| {
            // A `tc_u32_sel` without keys matches every packet.
            options.attr(TCA_U32_SEL, &words(&[u32::from_ne_bytes([TC_U32_TERMINAL, 0, 0, 0]), 0, 0, 0]));
            let mirred = words(&[0, 0, TC_ACT_STOLEN, 0, 0, TCA_EGRESS_REDIR, to]);
            options.nest(TCA_U32_ACT, |actions| {
                actions.nest(1, |action| {
                    action.attr_str(TCA_KIND, "mirred");
                    action.nest(TCA_OPTIONS, |options| options.attr(TCA_MIRRED_PARMS, &mirred));
                });
            });
        });
    });
}

/// A `tcmsg` of link, handle, parent and info.
fn header(message: &mut Writer<'_>, kind: &str, fields: [u32; 4]) {
    message.raw(&[0; 4]);
    message.raw(&words(&fields));
    message.attr_str(TCA_KIND, kind);
}

fn words(values: &[u32]) -> Vec<u8> {
    values.iter().flat_map(|value| value.to_ne_bytes()).collect()
}
