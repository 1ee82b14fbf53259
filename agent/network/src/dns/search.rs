//! Keeps the host's search domains from capturing names that the host itself resolves without them.
//!
//! With `ndots:5`, a pod tries `example.org` below the cluster's search domains, then below those of the host, and only then as it
//! is, whereas the host begins with that. A wildcard in a search domain therefore captures the name only for the pod.
//!
//! A query for `example.org.home.test` may be meant literally, so it cannot be denied. The query before it, for
//! `example.org.cluster.local`, can only be part of a search. It gets an alias to `example.org` if a search domain would capture that
//! name and the host would find it first. Every other search continues unchanged, also to the domains of a pod's `dnsConfig`.

use std::time::Duration;

use coracle_common::dns::resolv_conf::ResolvConf;
use coracle_common::dns::wire;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Name, RData, Record, RecordType};

use super::server::Shared;
use super::zone::TTL;

/// The search of a pod continues after this time, which is below the 5 s after which resolvers give up.
pub(super) const TIMEOUT: Duration = Duration::from_millis(4500);
/// A search domain that is silent for this time counts as failing. It allows for the slowest exchange that the relay accepts, and for
/// a lost packet or a dead first server. None of these may end a search that would reach the domains of a pod's `dnsConfig`.
const CAPTURE_TIMEOUT: Duration = Duration::from_secs(3);
/// The labels below the cluster's domain that hold its Services and pods.
const SUBZONES: [&str; 2] = ["svc", "pod"];

/// A pod's search for a name that its host first tries as it is.
#[derive(Debug)]
pub(super) struct Search {
    question: Query,
    /// What the application looks for.
    name: Name,
    /// That name below each search domain of the host.
    expansions: Vec<Name>,
}

impl Search {
    /// Recognizes the search in a question for a name that the cluster's `domain` lacks.
    pub(super) fn of(question: &Query, domain: &str, host: &ResolvConf) -> Option<Self> {
        let text = wire::text(&question.name);
        let name = text.strip_suffix(&format!(".{domain}."))?;
        let is_of_cluster = is_in_subzone(name) || is_cluster_name(name, domain);
        if is_of_cluster || question.name.iter().count() - domain.split('.').count() <= host.ndots {
            return None;
        }
        let domains = host.search.iter().filter(|domain| !domain.is_empty());
        let expansions: Vec<Name> = domains.filter_map(|domain| wire::name(&format!("{name}.{domain}"))).collect();
        let name = wire::name(name)?;
        (!expansions.is_empty()).then(|| Self { question: question.clone(), name, expansions })
    }

    /// The records that end the search; `None` lets it continue.
    pub(super) async fn answers(self, shared: &Shared) -> Option<Vec<Record>> {
        if !tokio::time::timeout(CAPTURE_TIMEOUT, self.is_captured(shared)).await.unwrap_or(true) {
            return None;
        }
        let wanted = self.question.query_type;
        let response = shared.lookup(&self.name, wanted).await?;
        if !has_data(&response, wanted) && !self.has_address(shared).await {
            return None;
        }
        let alias = Record::from_rdata(self.question.name, TTL, RData::CNAME(CNAME(self.name)));
        let targets = if wanted == RecordType::CNAME { Vec::new() } else { response.answers };
        Some([vec![alias], targets].concat())
    }

    /// musl also ends a search at an empty response or an error. The type is fixed, because A and AAAA must get the same verdict,
    /// and dnsmasq denies the types that its wildcard lacks.
    async fn is_captured(&self, shared: &Shared) -> bool {
        let mut lookups = FuturesUnordered::new();
        for name in &self.expansions {
            lookups.push(shared.lookup(name, RecordType::A));
        }
        while let Some(response) = lookups.next().await {
            if response.is_some_and(|response| response.metadata.response_code != ResponseCode::NXDomain) {
                return true;
            }
        }
        false
    }

    /// An address of either family ends the host's search, and an empty response does not.
    async fn has_address(&self, shared: &Shared) -> bool {
        for kind in [RecordType::A, RecordType::AAAA].into_iter().filter(|kind| *kind != self.question.query_type) {
            if shared.lookup(&self.name, kind).await.is_some_and(|response| has_data(&response, kind)) {
                return true;
            }
        }
        false
    }
}

/// Whether a name is the full name of a Service or a pod with a search domain of the host appended. Only a wildcard has such a name.
pub(super) fn is_expanded_cluster_name(name: &Name, domain: &str, host: &ResolvConf) -> bool {
    let text = wire::text(name);
    let stems = host.search.iter().map(|search| text.strip_suffix(&format!(".{}.", search.to_ascii_lowercase())));
    stems.flatten().any(|stem| is_cluster_name(stem, domain))
}

fn is_cluster_name(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).and_then(|rest| rest.strip_suffix('.')).is_some_and(is_in_subzone)
}

/// `name` is relative to the cluster's domain.
fn is_in_subzone(name: &str) -> bool {
    name.rsplit('.').next().is_some_and(|label| SUBZONES.contains(&label))
}

fn has_data(response: &Message, kind: RecordType) -> bool {
    response.answers.iter().any(|record| record.record_type() == kind)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use hickory_proto::rr::RecordType::{A, AAAA, TXT};

    use super::*;
    use crate::dns::relay::Relay;
    use crate::dns::server::Progress;
    use crate::dns::testing::{FakeServer, config, index, query, record, with_address};

    const WILDCARD: &str = "192.0.2.80";
    const HOST: &str = "search plain.test Home.test";

    fn upstream(query: &Message, _: bool) -> Option<Message> {
        static HAS_LOST: [AtomicBool; 2] = [AtomicBool::new(false), AtomicBool::new(false)];
        let loses = |domain: usize| !HAS_LOST[domain].swap(true, Ordering::Relaxed);
        let question = &query.queries[0];
        let empty = |code| wire::response(query, code);
        Some(match wire::text(&question.name).as_str() {
            "www.example.test." | "grafana.app." => with_address(query, "192.0.2.1"),
            "six.example.test." => with_address(query, "2001:db8::6"),
            "nas.home.test." | "nas.lab.home.test." => with_address(query, "192.0.2.2"),
            "nas." => with_address(query, "192.0.2.66"),
            "empty.test." => empty(ResponseCode::NoError),
            "broken.test." => empty(ResponseCode::ServFail),
            "text.example.test." if question.query_type == TXT => {
                let mut response = empty(ResponseCode::NoError);
                response.add_answer(record("text.example.test. 9 TXT hello"));
                response
            }
            name if name.ends_with(".home.test.") && question.query_type == A => with_address(query, WILDCARD),
            name if name.ends_with(".silent.test.") => return None,
            name if name.ends_with(".slow.test.") && loses(0) => return None,
            name if name.ends_with(".late.test.") && loses(1) => return None,
            name if name.ends_with(".signed.test.") => empty(ResponseCode::NoError),
            _ => empty(ResponseCode::NXDomain),
        })
    }

    struct Pod {
        shared: Shared,
        server: FakeServer,
        host: &'static str,
        _file: tempfile::NamedTempFile,
    }

    impl Pod {
        fn on(host: &'static str) -> Self {
            let (server, file) = (FakeServer::start(upstream), tempfile::NamedTempFile::new().unwrap());
            std::fs::write(&file, host).unwrap();
            let shared = Shared::new(index(), Relay::new(file.path().to_owned(), Vec::new()));
            let directives = format!("forward . {}\nhosts {{\n 192.0.2.3 fixed.test\n}}", server.address);
            *shared.config.write() = config(&[("a.override", &directives)]).0;
            shared.ready.store(true, Ordering::Release);
            Self { shared, server, host, _file: file }
        }

        async fn query(&self, name: &str, kind: RecordType) -> Message {
            let bytes = query(name, kind).to_vec().unwrap();
            let response = match self.shared.begin(&bytes, "10.42.0.2:1024".parse().unwrap(), false) {
                Progress::Done(response) => response,
                Progress::Waiting(waiting) => self.shared.complete(waiting).await,
            };
            wire::read(&response.unwrap()).unwrap()
        }

        /// Searches as musl does, which is the least forgiving: only NXDOMAIN leads to the next name. It returns the last record.
        async fn resolve(&self, name: &str, kind: RecordType) -> String {
            let mut conf = ResolvConf::parse(self.host, "");
            let cluster = ["n.svc.cluster.local", "svc.cluster.local", "cluster.local"].map(str::to_owned);
            conf.search = [&cluster[..], &conf.search].concat();
            conf.ndots = 5;
            for candidate in conf.candidates(name) {
                let response = self.query(&candidate, kind).await;
                if response.metadata.response_code != ResponseCode::NXDomain {
                    return response.answers.last().map(|record| record.data.to_string()).unwrap_or_default();
                }
            }
            "NXDOMAIN".to_owned()
        }
    }

    #[tokio::test]
    async fn a_pod_resolves_as_its_host_despite_a_wildcard() {
        let pod = Pod::on(HOST);
        for (name, kind, expected) in [
            ("WWW.example.test", A, "192.0.2.1"),
            ("www.example.test", AAAA, "www.example.test."),
            ("six.example.test", AAAA, "2001:db8::6"),
            ("six.example.test", A, "six.example.test."),
            ("fixed.test", A, "192.0.2.3"),
            ("nas", A, "192.0.2.2"),
            ("nas.lab", A, "192.0.2.2"),
            ("nas.home.test", A, "192.0.2.2"),
            ("grafana.app.home.test", A, WILDCARD),
            ("grafana.app.home.test.", A, WILDCARD),
            ("empty.test", A, WILDCARD),
            ("broken.test", A, WILDCARD),
        ] {
            assert_eq!(pod.resolve(name, kind).await, expected, "{name} {kind}");
        }
        let text = pod.query("text.example.test.cluster.local.", TXT).await;
        assert_eq!(Vec::from_iter(text.answers.iter().map(Record::record_type)), [RecordType::CNAME, TXT]);
    }

    #[tokio::test]
    async fn the_names_of_the_cluster_are_neither_captured_nor_sent_upstream() {
        let pod = Pod::on(HOST);
        for name in ["web", "web.n", "web.n.svc", "web.n.svc.cluster.local"] {
            assert_eq!(pod.resolve(name, A).await, "10.43.0.5", "{name}");
        }
        for name in ["absent.n.svc.cluster.local", "absent.many.n.svc.cluster.local"] {
            assert_eq!(pod.resolve(name, A).await, "NXDOMAIN", "{name}");
        }
        assert_eq!(pod.server.names(), [""; 0]);
    }

    #[tokio::test]
    async fn only_a_search_that_would_end_differently_gets_an_alias() {
        for (host, has_alias) in [
            ("search plain.test", false),
            ("search .", false),
            ("domain home.test", false),
            ("search home.test\noptions ndots:3", false),
            ("search home.test\noptions ndots:2", true),
            ("search signed.test", true),
            ("search silent.test", true),
            ("search slow.test late.test", false),
        ] {
            let pod = Pod::on(host);
            let response = pod.query("www.example.test.cluster.local.", A).await;
            let expected = if has_alias { ResponseCode::NoError } else { ResponseCode::NXDomain };
            assert_eq!(response.metadata.response_code, expected, "{host}");
            assert_eq!(pod.server.names().contains(&"www.example.test.".to_owned()), has_alias, "{host}");
        }
    }
}
