//! What CSI drivers and KMS plug-ins respond.

use std::path::Path;

use coracle_auth::pki::kms;
use coracle_volumes::csi::protocol::Driver;
use prost::Message;

use super::{Target, shape};
use crate::budget::Budget;

const BUDGET: Budget = Budget { heap: (64 << 10, 128), time: (200_000, 100) };

fn decode<M: Message + Default>(bytes: &[u8]) -> M {
    M::decode(bytes).unwrap_or_default()
}

/// The input is each of the responses whose fields are read.
fn csi(bytes: &[u8]) {
    let mut driver = Driver::from_info(Path::new("socket"), decode(bytes)).unwrap_or_default();
    driver.read_node(decode(bytes), &decode(bytes));
}

pub const CSI: Target = Target {
    name: "csi",
    run: csi,
    budget: BUDGET,
    words: &["\n\tCSIPlugin", "\"\x051.0.0", "\x10\x7f", "\x1a\x02\n\0"],
    shapes: &[shape("", "\n\x04\n\x02\x08\x01", ""), shape("\n\tCSIPlugin\x12\x01d", "\"\0", "")],
};

/// The input is the response to Status, Encrypt and Decrypt.
fn kms(bytes: &[u8]) {
    let socket = Path::new("socket");
    let _ = kms::read_status(socket, &decode(bytes));
    let _ = kms::Envelope::read(kms::WrappedKey::read(socket, decode(bytes)), &decode(bytes));
}

pub const KMS: Target = Target {
    name: "kms",
    run: kms,
    budget: BUDGET,
    words: &["\n\x02v2", "\x12\x02ok", "\x1a\x01k"],
    shapes: &[shape("", "\x1a\0", "")],
};
