//! The way of a query through rewrites, templates, fixed hosts, the cluster zone and forwarders, in the order of CoreDNS's
//! plug-ins. Pure.

use std::sync::Arc;

use coracle_apimachinery::ordering::Order;
use coracle_apimachinery::regexp::Steps;
use coracle_common::dns::wire;
use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, Record, RecordType};
use rand::seq::SliceRandom;

use super::config::{Block, Config};
use super::index::Index;
use super::relay::Request;
use super::rewrite::{self, Applied};
use super::upstream::{Forward, Servers};
use super::zone;

/// Aliases, and forwards to this responder itself, that one query may follow.
const MAX_HOPS: usize = 10;
/// For all regular expressions of one query; beyond them it fails.
const MAX_STEPS: u64 = 4_000_000;

/// A response that [`Resolution::finish`] completes.
#[derive(Debug)]
pub struct Resolution {
    response: Message,
    rewrites: Vec<Applied>,
    steps: Steps,
    shuffle: bool,
    /// The client understands the AD bit (RFC 6840 section 5.8).
    wants_authentic: bool,
    /// What upstream has to add.
    pub request: Option<Request>,
    /// The zone of the server block that received the query.
    pub zone: Arc<str>,
    /// CoreDNS's name for the source of the response.
    pub plugin: &'static str,
    /// Whether the query is to be logged.
    pub log: bool,
}

/// How a server block continues with a question.
enum Step {
    Done,
    Alias(Name),
    Forward(Arc<Forward>),
}

/// Resolves a query as far as this node can; `None` for a message that is not a query. `ready` is false until the cluster's
/// objects were listed once.
pub fn decide(query: &Message, index: &Index, config: &Config, ready: bool) -> Option<Resolution> {
    if query.metadata.message_type != MessageType::Query {
        return None;
    }
    let (zone, block) = config.block(query.queries.first().map_or(&Name::root(), Query::name));
    let mut resolution = Resolution {
        response: wire::response(query, ResponseCode::NoError),
        rewrites: Vec::new(),
        steps: Steps::new(MAX_STEPS),
        shuffle: block.shuffle,
        wants_authentic: query.metadata.authentic_data || wire::dnssec_ok(query),
        request: None,
        zone: zone.clone(),
        plugin: "",
        log: block.log,
    };
    match question(query) {
        Ok(question) => resolution.resolve(question.clone(), index, config, ready),
        Err(code) => resolution.fail(code),
    }
    Some(resolution)
}

fn question(query: &Message) -> Result<&Query, ResponseCode> {
    if query.metadata.op_code != OpCode::Query {
        return Err(ResponseCode::NotImp);
    }
    let [question] = query.queries.as_slice() else { return Err(ResponseCode::FormErr) };
    if query.edns.as_ref().is_some_and(|edns| edns.version() != 0) {
        return Err(ResponseCode::BADVERS);
    }
    if question.query_class != DNSClass::IN || matches!(question.query_type, RecordType::AXFR | RecordType::IXFR) {
        return Err(ResponseCode::Refused);
    }
    Ok(question)
}

impl Resolution {
    fn resolve(&mut self, mut question: Query, index: &Index, config: &Config, ready: bool) {
        for _ in 0..MAX_HOPS {
            let (_, block) = config.block(&question.name);
            let first_answer = self.response.answers.len();
            if !rewrite::apply(&block.rewrites, &mut question, first_answer, &mut self.rewrites, &mut self.steps) {
                break;
            }
            match self.step(block, &question, index, ready) {
                Some(Step::Done) => {
                    self.response.metadata.authoritative = true;
                    return;
                }
                Some(Step::Alias(target)) => {
                    self.response.metadata.authoritative = true;
                    question.name = target;
                }
                Some(Step::Forward(forward)) if matches!(forward.servers, Servers::Own) => {}
                Some(Step::Forward(forward)) => {
                    let dnssec_ok = wire::dnssec_ok(&self.response);
                    let checking_disabled = self.response.metadata.checking_disabled;
                    let cache = block.cache;
                    self.request = Some(Request { forward, question, dnssec_ok, checking_disabled, cache });
                    return;
                }
                None => break,
            }
        }
        self.fail(ResponseCode::ServFail);
    }

    /// `None` when the block has nothing for the question.
    fn step(&mut self, block: &Block, question: &Query, index: &Index, ready: bool) -> Option<Step> {
        let response = &mut self.response;
        self.plugin = "template";
        if !block.templates.is_empty() {
            let name = wire::text(&question.name);
            for template in block.templates.iter().filter(|template| template.covers(question)) {
                match template.captures(&name, &mut self.steps).ok()? {
                    Some(captures) => {
                        let alias = template.answer(response, question, &name, &captures).ok()?;
                        return Some(alias.map_or(Step::Done, Step::Alias));
                    }
                    None if template.fallthrough.contains(&question.name) => {}
                    None => return None,
                }
            }
        }
        self.plugin = "hosts";
        let labels = zone::labels(&question.name);
        if block.hosts.iter().any(|hosts| hosts.answer(response, question))
            || (block.nodes && zone::answer_node(response, question, &labels, index))
        {
            return Some(Step::Done);
        }
        if block.hosts.iter().any(|hosts| hosts.is_final(question)) {
            return None;
        }
        self.plugin = "kubernetes";
        if block.cluster && index.is_ours(&labels) {
            return ready.then(|| zone::answer(response, question, &labels, index).map_or(Step::Done, Step::Alias));
        }
        if block.cluster && zone::answer_reverse(response, question, index) {
            return Some(Step::Done);
        }
        self.plugin = "forward";
        block.forwards.iter().find(|forward| forward.covers(&question.name)).cloned().map(Step::Forward)
    }

    /// The question, if the cluster's zone lacks its name.
    pub(super) fn denied(&self) -> Option<&Query> {
        let is_denied = self.plugin == "kubernetes" && self.response.metadata.response_code == ResponseCode::NXDomain;
        if is_denied && self.rewrites.is_empty() { self.response.queries.first() } else { None }
    }

    /// Replaces a denial by these records.
    pub(super) fn replace_denial(&mut self, answers: Vec<Record>) {
        self.response.metadata.response_code = ResponseCode::NoError;
        self.response.authorities.clear();
        self.response.answers = answers;
    }

    /// Replaces all that was found by an error.
    pub fn fail(&mut self, code: ResponseCode) {
        self.response.answers.clear();
        self.response.metadata.authoritative = false;
        self.response.metadata.response_code = code;
    }

    /// Adds upstream's response to [`Self::request`], or the lack of one.
    pub fn add_upstream(&mut self, upstream: Option<Message>) {
        let response = &mut self.response;
        if !response.answers.is_empty() {
            // The alias itself is known, whatever became of its target.
            response.add_answers(upstream.into_iter().flat_map(|upstream| upstream.answers));
            return;
        }
        // Extended codes are about the hop to upstream, and a client without EDNS cannot receive them.
        let Some(upstream) = upstream.filter(|upstream| upstream.metadata.response_code.high() == 0) else {
            return self.fail(ResponseCode::ServFail);
        };
        response.metadata.response_code = upstream.metadata.response_code;
        response.metadata.authoritative = upstream.metadata.authoritative;
        response.metadata.authentic_data =
            upstream.metadata.authentic_data && self.wants_authentic && self.rewrites.is_empty();
        response.answers = upstream.answers;
        response.authorities = upstream.authorities;
        response.additionals = upstream.additionals;
    }

    /// The response for the client.
    pub fn finish(mut self) -> Message {
        let revert = |applied: &Applied| applied.revert(&mut self.response.answers, &mut self.steps);
        if self.rewrites.iter().rev().try_for_each(revert).is_err() {
            self.fail(ResponseCode::ServFail);
        }
        let Message { queries, answers, .. } = &mut self.response;
        // Names compare without case; clients that randomize it expect their own spelling.
        if let Some(question) = queries.first() {
            answers.iter_mut().filter(|it| it.name == question.name).for_each(|it| it.name.clone_from(&question.name));
        }
        if self.shuffle && answers.len() > 1 {
            // Clients that take the first address share the load. glibc needs each alias before what it leads to.
            let is_address = |code| matches!(code, RecordType::A | RecordType::AAAA);
            answers.order_by_key(|record| is_address(record.record_type()));
            let first = answers.partition_point(|record| !is_address(record.record_type()));
            answers[first..].shuffle(&mut rand::rng());
        }
        self.response
    }
}

#[cfg(test)]
mod tests {

    use std::collections::BTreeSet;

    use super::super::testing::{index, lines, query, record, resolve};
    use super::*;

    fn decided(query: &Message) -> Resolution {
        decide(query, &index(), &Config::default(), true).unwrap()
    }

    fn local(name: &str, record_type: RecordType) -> String {
        resolve(&Config::default(), name, record_type)
    }

    #[test]
    fn the_question_keeps_its_spelling_and_negative_responses_carry_the_soa() {
        let response = decided(&query("WEB.n.svc.cluster.LOCAL.", RecordType::A)).finish();
        assert_eq!(lines(&response.answers), ["WEB.n.svc.cluster.LOCAL. 5 IN A 10.43.0.5"]);
        assert!(response.metadata.authoritative && response.authorities.is_empty());
        for (name, code) in [("web", ResponseCode::NoError), ("absent", ResponseCode::NXDomain)] {
            let response = decided(&query(&format!("{name}.n.svc.cluster.local."), RecordType::AAAA)).finish();
            assert_eq!((response.metadata.response_code, response.authorities.len()), (code, 1));
        }
    }

    #[test]
    fn aliases_come_first_and_in_order_while_addresses_are_shuffled() {
        let mut firsts = BTreeSet::new();
        for _ in 0..20 {
            let answers = lines(&decided(&query("twice.n.svc.cluster.local.", RecordType::A)).finish().answers);
            assert_eq!(answers[0], "twice.n.svc.cluster.local. 5 IN CNAME once.n.svc.cluster.local.");
            assert_eq!(answers[1], "once.n.svc.cluster.local. 5 IN CNAME many.n.svc.cluster.local.");
            assert_eq!(answers.len(), 102);
            firsts.insert(answers[2].clone());
        }
        assert!(firsts.len() > 1);
    }

    #[test]
    fn external_names_are_resolved_upstream_for_addresses_only_and_loops_end() {
        assert_eq!(local("out.n.svc.cluster.local.", RecordType::A), "forward example.org. A to the host's servers");
        assert_eq!(local("out.n.svc.cluster.local.", RecordType::TXT), "NoError");
        assert_eq!(local("loop.n.svc.cluster.local.", RecordType::A), "ServFail");
        let mut resolution = decided(&query("out.n.svc.cluster.local.", RecordType::A));
        let mut upstream = Message::query();
        upstream.add_answer(record("example.org. 9 A 192.0.2.9"));
        resolution.add_upstream(Some(upstream));
        let expected = ["out.n.svc.cluster.local. 5 IN CNAME example.org.", "example.org. 9 IN A 192.0.2.9"];
        assert_eq!(lines(&resolution.finish().answers), expected);
    }

    #[test]
    fn nodes_have_names_that_cannot_replace_a_service() {
        assert_eq!(local("Node-1.", RecordType::A), "Node-1. 30 IN A 192.0.2.1");
        assert_eq!(local("node-1.", RecordType::AAAA), "NoError");
        assert_eq!(local("1.2.0.192.in-addr.arpa.", RecordType::PTR), "1.2.0.192.in-addr.arpa. 30 IN PTR node-1.");
        let mut index = index();
        index.set_node("web.n.svc.cluster.local", vec!["192.0.2.66".parse().unwrap()]);
        index.set_node("node-1", Vec::new());
        let decide = |name| decide(&query(name, RecordType::A), &index, &Config::default(), true).unwrap();
        assert_eq!(decide("web.n.svc.cluster.local.").finish().answers[0].data.to_string(), "10.43.0.5");
        assert!(decide("node-1.").request.is_some());
    }

    #[test]
    fn only_unknown_addresses_are_looked_up_upstream() {
        assert!(local("9.9.9.9.in-addr.arpa.", RecordType::PTR).starts_with("forward"));
        assert!(local("5.0.43.10.in-addr.arpa.", RecordType::PTR).ends_with("PTR web.n.svc.cluster.local."));
    }

    #[test]
    fn upstream_flags_reach_only_clients_that_understand_them() {
        let mut upstream = Message::query();
        upstream.metadata.authentic_data = true;
        upstream.edns = Some(wire::edns(true));
        upstream.add_answer(record("example.org. 9 A 192.0.2.9"));
        for dnssec in [false, true] {
            let mut query = query("eXample.ORG.", RecordType::A);
            query.edns = dnssec.then(|| wire::edns(true));
            query.metadata.checking_disabled = dnssec;
            let mut resolution = decided(&query);
            let request = resolution.request.take().unwrap();
            assert_eq!((request.dnssec_ok, request.checking_disabled), (dnssec, dnssec));
            resolution.add_upstream(Some(upstream.clone()));
            let response = resolution.finish();
            let Message { metadata, edns, .. } = &response;
            let flags =
                [metadata.authentic_data, metadata.checking_disabled, edns.is_some(), wire::dnssec_ok(&response)];
            assert_eq!(flags, [dnssec; 4]);
            assert_eq!(lines(&response.answers), ["eXample.ORG. 9 IN A 192.0.2.9"]);
        }
    }

    #[test]
    fn before_the_first_list_the_cluster_domain_is_not_denied() {
        let query = query("web.n.svc.cluster.local.", RecordType::A);
        let response = decide(&query, &index(), &Config::default(), false).unwrap().finish();
        assert_eq!(response.metadata.response_code, ResponseCode::ServFail);
    }

    #[test]
    fn unusual_messages_get_the_code_of_their_rfc() {
        let changed = |change: fn(&mut Message)| {
            let mut message = query("a.", RecordType::A);
            change(&mut message);
            decide(&message, &index(), &Config::default(), true).map(|it| it.finish().metadata.response_code)
        };
        assert_eq!(changed(|it| it.queries.push(Query::new())), Some(ResponseCode::FormErr));
        assert_eq!(changed(|it| it.queries.clear()), Some(ResponseCode::FormErr));
        assert_eq!(changed(|it| it.metadata.op_code = OpCode::Update), Some(ResponseCode::NotImp));
        assert_eq!(changed(|it| it.queries[0].query_type = RecordType::AXFR), Some(ResponseCode::Refused));
        assert_eq!(changed(|it| it.edns = Some(wire::edns(false).set_version(1).clone())), Some(ResponseCode::BADVERS));
        assert_eq!(changed(|it| it.metadata.message_type = MessageType::Response), None);
    }
}
