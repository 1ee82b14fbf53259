//! Messages as bytes: decoding, encoding within a size limit, and responses without records.

use hickory_proto::op::{Edns, Header, Message, MessageType, Metadata, Query, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};

/// The UDP size that we announce: it fits every link without fragments (DNS flag day 2020).
const PAYLOAD: u16 = 1232;
/// The largest datagram that is received or sent.
pub const MAX_DATAGRAM: u16 = 4096;
/// The limit without EDNS (RFC 1035).
const MIN_DATAGRAM: u16 = 512;
/// Bytes of an OPT record without options.
const OPT_LENGTH: u16 = 11;

/// Decodes only the header.
pub fn header(bytes: &[u8]) -> Option<Header> {
    Header::read(&mut BinDecoder::new(bytes)).ok()
}

/// Decodes a message. Nothing is allocated for records that the header only announces.
pub fn read(bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let mut message = Message::new(metadata.id, metadata.message_type, metadata.op_code);
    message.metadata = metadata;
    for _ in 0..counts.queries {
        message.queries.push(Query::read(&mut decoder).ok()?);
    }
    for (section, count) in [(&mut message.answers, counts.answers), (&mut message.authorities, counts.authorities)] {
        for _ in 0..count {
            section.push(record(&mut decoder).filter(|record| record.record_type() != RecordType::OPT)?);
        }
    }
    for _ in 0..counts.additionals {
        let record = record(&mut decoder)?;
        if record.record_type() != RecordType::OPT {
            message.additionals.push(record);
            continue;
        }
        let edns = Edns::from(&record);
        message.metadata.merge_response_code(edns.rcode_high());
        // RFC 6891 section 6.1.1 allows one.
        if message.edns.replace(edns).is_some() {
            return None;
        }
    }
    Some(message)
}

/// Only addresses and data with names that may be compressed are interpreted. All other data passes byte for byte (RFC 3597).
fn record(decoder: &mut BinDecoder<'_>) -> Option<Record> {
    use RecordType::{A, AAAA, CNAME, MX, NAPTR, NS, OPT, PTR, SOA, SRV};
    let start = u16::try_from(decoder.index()).ok()?;
    let name = Name::read(decoder).ok()?;
    let code = RecordType::from(decoder.read_u16().ok()?.unverified());
    let class = decoder.read_u16().ok()?.unverified();
    let ttl = decoder.read_u32().ok()?.unverified();
    let length = decoder.read_u16().ok()?.unverified();
    let data = decoder.read_slice(usize::from(length)).ok()?.unverified();
    if matches!(code, A | AAAA | CNAME | MX | NAPTR | NS | OPT | PTR | SOA | SRV) {
        return Record::read(&mut decoder.clone(start)).ok();
    }
    let rdata = if data.is_empty() { NULL::new() } else { NULL::with(data.to_vec()) };
    let mut record = Record::from_rdata(name, ttl, RData::Unknown { code, rdata });
    record.dns_class = class.into();
    Some(record)
}

/// The bytes of a message, at most `limit`. Additional records are optional and go first; the TC bit reports the loss of any other
/// (RFC 2181 section 9). The OPT record always stays (RFC 6891 section 7).
pub fn encode(message: &Message, limit: u16) -> Option<Vec<u8>> {
    let bytes = emit(message, limit)?;
    if !header(&bytes)?.metadata.truncation {
        return Some(bytes);
    }
    let mut cut = message.clone();
    cut.additionals.clear();
    let edns = cut.edns.take();
    let fitting = header(&emit(&cut, limit.saturating_sub(if edns.is_some() { OPT_LENGTH } else { 0 }))?)?;
    if fitting.metadata.truncation {
        cut.metadata.truncation = true;
        cut.answers.truncate(usize::from(fitting.counts.answers));
        cut.authorities.clear();
    }
    cut.edns = edns;
    emit(&cut, limit)
}

fn emit(message: &Message, limit: u16) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(usize::from(MIN_DATAGRAM));
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(limit);
    message.emit(&mut encoder).ok()?;
    Some(bytes)
}

/// Bytes that the client accepts over UDP.
pub fn udp_limit(query: &Message) -> u16 {
    query.edns.as_ref().map_or(MIN_DATAGRAM, |edns| edns.max_payload().clamp(MIN_DATAGRAM, MAX_DATAGRAM))
}

/// Whether the DO bit is set.
pub fn dnssec_ok(message: &Message) -> bool {
    message.edns.as_ref().is_some_and(|edns| edns.flags().dnssec_ok)
}

/// Our OPT record. Options apply to one hop, so none is passed on.
pub fn edns(dnssec_ok: bool) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(PAYLOAD).set_dnssec_ok(dnssec_ok);
    edns
}

/// A response to `query` without records.
pub fn response(query: &Message, code: ResponseCode) -> Message {
    let mut response = bare_response(&query.metadata, code);
    if query.queries.len() == 1 {
        response.queries.clone_from(&query.queries);
    }
    response.edns = query.edns.as_ref().map(|_| edns(dnssec_ok(query)));
    response
}

/// The response to bytes that [`read`] refuses; `None` unless they begin with the header of a query.
pub fn format_error(bytes: &[u8]) -> Option<Vec<u8>> {
    let request = header(bytes).map(|header| header.metadata).filter(|it| it.message_type == MessageType::Query)?;
    emit(&bare_response(&request, ResponseCode::FormErr), MIN_DATAGRAM)
}

fn bare_response(request: &Metadata, code: ResponseCode) -> Message {
    let mut response = Message::response(request.id, request.op_code);
    response.metadata = Metadata::response_from_request(request);
    response.metadata.response_code = code;
    response.metadata.recursion_available = true;
    response
}

/// Parses a name; the final dot is optional.
pub fn name(text: &str) -> Option<Name> {
    let mut name = Name::from_ascii(text).ok()?;
    name.set_fqdn(true);
    Some(name)
}

/// A name as rules match it: lower case, with the final dot.
pub fn text(name: &Name) -> String {
    name.to_ascii().to_ascii_lowercase()
}

/// The usual name of a response code.
pub fn code_label(code: ResponseCode) -> &'static str {
    const NAMES: [&str; 6] = ["NOERROR", "FORMERR", "SERVFAIL", "NXDOMAIN", "NOTIMP", "REFUSED"];
    NAMES.get(usize::from(u16::from(code))).unwrap_or(&"other")
}

/// A message as TCP carries it.
pub fn framed(message: &[u8]) -> std::io::Result<Vec<u8>> {
    let length = u16::try_from(message.len()).map_err(std::io::Error::other)?;
    Ok([&length.to_be_bytes()[..], message].concat())
}

/// The port of DNS.
pub const PORT: u16 = 53;

#[cfg(test)]
mod tests {
    use super::super::fake::query;
    use super::*;

    fn addresses(count: u8) -> Vec<Record> {
        (0..count)
            .map(|n| {
                Record::from_rdata(
                    Name::from_ascii("many.test.").unwrap(),
                    5,
                    RData::A(std::net::Ipv4Addr::new(192, 0, 2, n).into()),
                )
            })
            .collect()
    }

    #[test]
    fn a_truncated_response_keeps_its_opt_record_and_whole_records_only() {
        let mut message = response(&query("many.test.", RecordType::A), ResponseCode::NoError);
        message.edns = Some(edns(true));
        message.answers = addresses(100);
        for limit in 512..540 {
            let bytes = encode(&message, limit).unwrap();
            let cut = read(&bytes).unwrap();
            assert!(bytes.len() <= usize::from(limit) && cut.metadata.truncation && dnssec_ok(&cut), "{limit}");
            assert_eq!(bytes.len(), 27 + 16 * cut.answers.len() + 11);
        }
        let whole = read(&encode(&message, u16::MAX).unwrap()).unwrap();
        assert_eq!((whole.metadata.truncation, whole.answers.len()), (false, 100));
    }

    #[test]
    fn additional_records_are_dropped_without_the_tc_bit() {
        let mut message = response(&query("many.test.", RecordType::A), ResponseCode::NoError);
        (message.answers, message.additionals) = (addresses(2), addresses(100));
        let cut = read(&encode(&message, 512).unwrap()).unwrap();
        assert_eq!((cut.metadata.truncation, cut.answers.len(), cut.additionals.len()), (false, 2, 0));
    }

    #[test]
    fn data_of_other_types_passes_unchanged_even_if_it_is_invalid() {
        // An HTTPS record that ends early, an RRSIG, an unassigned type, and empty data.
        for (code, data) in [(65_u16, &[0_u8][..]), (46, &[1, 2, 3]), (65280, &[0xc0, 0x0c]), (10, &[])] {
            let mut bytes = b"\0\x01\x81\x80\0\x01\0\x01\0\0\0\0\x01a\0\0\xff\0\x01\xc0\x0c".to_vec();
            bytes.extend([&code.to_be_bytes()[..], &[0, 1, 0, 0, 0, 9, 0, data.len() as u8], data].concat());
            assert_eq!(encode(&read(&bytes).unwrap(), 512).unwrap(), bytes, "type {code}");
        }
    }

    #[test]
    fn a_malformed_query_gets_formerr_and_a_malformed_response_nothing() {
        let bytes = b"\x12\x34\x01\0\0\x01\0\0\0\0\0\0\x05ab";
        assert!(read(bytes).is_none());
        assert_eq!(format_error(bytes).unwrap(), b"\x12\x34\x81\x81\0\0\0\0\0\0\0\0");
        assert_eq!(format_error(b"\x12\x34\x81\0\0\x01\0\0\0\0\0\0\x05ab"), None);
        assert_eq!(format_error(b"\x12\x34"), None);
    }
}
