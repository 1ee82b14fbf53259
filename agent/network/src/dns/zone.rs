//! Records of the cluster zone and of nodes, from the index. Pure.

use std::collections::BTreeSet;
use std::net::IpAddr;

use coracle_common::dns::wire::name;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::index::{Answer, Data, Index, Kind};

/// Seconds that a cluster record may be cached.
pub(super) const TTL: u32 = 5;
/// The same for the addresses of nodes.
const NODE_TTL: u32 = 30;

/// Lower-case labels, leftmost first.
pub fn labels(name: &Name) -> Vec<String> {
    name.iter().map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect()
}

/// The address that a PTR question is about.
pub fn reverse(question: &Query) -> Option<IpAddr> {
    let name = (question.query_type == RecordType::PTR).then_some(&question.name)?;
    let net = name.parse_arpa_name().ok()?;
    (net.prefix_len() == net.max_prefix_len()).then(|| net.addr())
}

fn kind(record_type: RecordType) -> Kind {
    match record_type {
        RecordType::A => Kind::A,
        RecordType::AAAA => Kind::Aaaa,
        RecordType::SRV => Kind::Srv,
        RecordType::PTR => Kind::Ptr,
        RecordType::TXT => Kind::Txt,
        RecordType::NS => Kind::Ns,
        _ => Kind::Other,
    }
}

/// Answers a question about a name below the cluster's domain. Returns the target of an alias that has to be resolved next.
pub fn answer(response: &mut Message, question: &Query, labels: &[String], index: &Index) -> Option<Name> {
    let (owner, before) = (&question.name, response.answers.len());
    match index.lookup(labels, kind(question.query_type)) {
        // After an alias the first name does exist.
        Answer::NoName if before > 0 => {}
        Answer::NoName => response.metadata.response_code = ResponseCode::NXDomain,
        Answer::Data(data) => add(response, owner, &data, TTL),
        Answer::Alias(target) => {
            let wanted = matches!(question.query_type, RecordType::A | RecordType::AAAA | RecordType::CNAME);
            if let Some(target) = name(&target).filter(|_| wanted) {
                response.add_answer(Record::from_rdata(owner.clone(), TTL, RData::CNAME(CNAME(target.clone()))));
                return (question.query_type != RecordType::CNAME).then_some(target);
            }
        }
    }
    // A response without data reports how long that may be cached (RFC 2308).
    if response.answers.len() == before
        && let Some(soa) = start_of_authority(index)
    {
        let is_answer = question.query_type == RecordType::SOA && soa.name == *owner;
        if is_answer { &mut response.answers } else { &mut response.authorities }.push(soa);
    }
    None
}

/// Answers a PTR question about the address of a Service or an endpoint; false for any other question.
pub fn answer_reverse(response: &mut Message, question: &Query, index: &Index) -> bool {
    let names = reverse(question).and_then(|ip| index.names_of(ip));
    names.map(|names| add_pointers(response, question, names, TTL)).is_some()
}

/// Answers a question about the name or the address of a node; false for any other question.
pub fn answer_node(response: &mut Message, question: &Query, labels: &[String], index: &Index) -> bool {
    if let Some(ip) = reverse(question) {
        return index.node_at(ip).map(|node| add_pointers(response, question, vec![node], NODE_TTL)).is_some();
    }
    // Whoever joins a node chooses its name: it must not replace a Service.
    let ips = index.node(&labels.join(".")).filter(|_| !index.is_ours(labels));
    ips.map(|ips| add_addresses(response, question, &ips, NODE_TTL)).is_some()
}

/// Adds those of `ips` that have the question's type.
pub fn add_addresses(response: &mut Message, question: &Query, ips: &[IpAddr], ttl: u32) {
    let wanted = ips.iter().map(|ip| address(*ip)).filter(|data| data.record_type() == question.query_type);
    response.add_answers(wanted.map(|data| Record::from_rdata(question.name.clone(), ttl, data)));
}

/// Adds PTR records.
pub fn add_pointers(response: &mut Message, question: &Query, names: Vec<String>, ttl: u32) {
    let data: Vec<Data> = names.into_iter().map(Data::Pointer).collect();
    add(response, &question.name, &data, ttl);
}

fn add(response: &mut Message, owner: &Name, data: &[Data], ttl: u32) {
    let mut seen = BTreeSet::new();
    for item in data {
        let record = match item {
            Data::Address(ip) => Some(address(*ip)),
            Data::Pointer(target) => name(target).map(|target| RData::PTR(PTR(target))),
            Data::NameServer { target, .. } => name(target).map(|target| RData::NS(NS(target))),
            Data::Text(text) => TXT::try_from(text.clone()).ok().map(RData::TXT),
            Data::Server { port, weight, target, .. } => {
                name(target).map(|target| RData::SRV(SRV::new(0, *weight, *port, target)))
            }
        };
        response.add_answers(record.map(|record| Record::from_rdata(owner.clone(), ttl, record)));
        if let Data::Server { target, addresses, .. } | Data::NameServer { target, addresses } = item
            && seen.insert(target)
            && let Some(target) = name(target)
        {
            response.add_additionals(addresses.iter().map(|ip| Record::from_rdata(target.clone(), ttl, address(*ip))));
        }
    }
}

fn address(ip: IpAddr) -> RData {
    match ip {
        IpAddr::V4(ip) => RData::A(A(ip)),
        IpAddr::V6(ip) => RData::AAAA(AAAA(ip)),
    }
}

fn start_of_authority(index: &Index) -> Option<Record> {
    let domain = index.domain();
    let (server, contact) = (name(&format!("ns.dns.{domain}"))?, name(&format!("hostmaster.{domain}"))?);
    let serial =
        std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).map_or(0, |now| now.as_secs() as u32);
    let soa = SOA::new(server, contact, serial, 7200, 1800, 86400, TTL);
    Some(Record::from_rdata(name(&domain)?, TTL, RData::SOA(soa)))
}
