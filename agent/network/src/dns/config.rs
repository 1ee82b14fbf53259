//! What k3s's Corefile does, extended by the ConfigMap `kube-system/coredns-custom`: keys `*.override` add directives to the
//! default server block, keys `*.server` add server blocks. A line that is not understood is reported and has no effect.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;

use coracle_common::dns::wire;
use hickory_proto::rr::Name;

use super::cache::Lifetimes;
use super::corefile::{self, Directive, Problem, Zones};
use super::hosts::Hosts;
use super::rewrite::Rewrite;
use super::template::Template;
use super::upstream::Forward;

/// Where k3s mounts the ConfigMap.
const CUSTOM_FOLDER: &str = "/etc/coredns/custom/";
/// Where k3s has the names of nodes.
const NODE_HOSTS: &str = "/etc/coredns/NodeHosts";
/// Words of all directives other than the entries of `hosts`. Every query may be compared with them, and each may be a pattern.
const MAX_WORDS: usize = 2048;

/// All server blocks.
#[derive(Debug)]
pub struct Config {
    default: (Arc<str>, Block),
    /// By zone, with its text.
    others: HashMap<Name, (Arc<str>, Arc<Block>)>,
}

/// What applies to the names of some zones.
#[derive(Debug, Default)]
pub struct Block {
    /// `rewrite`.
    pub rewrites: Vec<Arc<Rewrite>>,
    /// `template`.
    pub templates: Vec<Template>,
    /// `hosts`.
    pub hosts: Vec<Hosts>,
    /// Names of nodes resolve.
    pub nodes: bool,
    /// `kubernetes`.
    pub cluster: bool,
    /// `forward`; the first that covers a name gets it.
    pub forwards: Vec<Arc<Forward>>,
    /// `cache`.
    pub cache: Option<Lifetimes>,
    /// `loadbalance`.
    pub shuffle: bool,
    /// `log`.
    pub log: bool,
}

impl Default for Config {
    fn default() -> Self {
        Self::parse(&BTreeMap::new(), "", &[]).0
    }
}

impl Config {
    /// Parses the data of the ConfigMap; also returns a message for each line without effect. `own` are the responder's addresses.
    pub fn parse(data: &BTreeMap<String, String>, domain: &str, own: &[IpAddr]) -> (Self, Vec<String>) {
        let cache = Some(Lifetimes { success: 30, denial: 30 });
        let mut default = Block { nodes: true, cluster: true, cache, shuffle: true, ..Block::default() };
        let mut others = HashMap::new();
        let mut parser = Parser { data, domain, own, problems: Vec::new(), files: BTreeSet::new(), words: 0 };
        let mut messages = Vec::new();
        let is_imported = |key: &str| key.ends_with(".override") || key.ends_with(".server");
        for (key, text) in data.iter().filter(|(key, _)| is_imported(key)) {
            for directive in parser.check(corefile::parse(text)).unwrap_or_default() {
                let result = if key.ends_with(".override") {
                    parser.directive(&mut default, &[Name::root()], &directive)
                } else {
                    parser.server(&mut others, &directive)
                };
                parser.check(result);
            }
            messages.extend(parser.problems.drain(..).map(|problem| format!("{key}, {problem}")));
        }
        for key in data.keys().filter(|key| !is_imported(key) && !parser.files.contains(*key)) {
            messages.push(format!("{key} is ignored: expected a key that ends in .server or .override"));
        }
        // A table of the default block must not hide the cluster and all other names.
        default.hosts.iter_mut().for_each(|hosts| hosts.fallthrough = Zones::all());
        default.forwards.push(Arc::new(Forward::to_host()));
        default.limit_ttls();
        (Self { default: (".".into(), default), others }, messages)
    }

    /// The block with the longest zone that contains the name, and that zone.
    pub fn block(&self, name: &Name) -> (&Arc<str>, &Block) {
        let labels = if self.others.is_empty() { 0 } else { name.iter().count() };
        match (1..=labels).rev().find_map(|count| self.others.get(&name.trim_to(count))) {
            Some((zone, block)) => (zone, block),
            None => (&self.default.0, &self.default.1),
        }
    }
}

impl Block {
    /// CoreDNS's cache also shortens the lifetime of fixed hosts.
    fn limit_ttls(&mut self) {
        if let Some(cache) = self.cache.filter(|cache| cache.success > 0) {
            self.hosts.iter_mut().for_each(|hosts| hosts.ttl = hosts.ttl.min(cache.success));
        }
    }
}

struct Parser<'a> {
    data: &'a BTreeMap<String, String>,
    domain: &'a str,
    own: &'a [IpAddr],
    /// Of the current key.
    problems: Vec<Problem>,
    /// Keys that `hosts` has read.
    files: BTreeSet<String>,
    words: usize,
}

impl Parser<'_> {
    fn check<T>(&mut self, result: Result<T, Problem>) -> Option<T> {
        result.map_err(|problem| self.problems.push(problem)).ok()
    }

    fn count(&mut self, directive: &Directive, more: usize) -> Result<(), Problem> {
        self.words += directive.words.len() + more;
        if self.words > MAX_WORDS {
            return Err(directive.problem(format!("the directives have more than {MAX_WORDS} words in total")));
        }
        Ok(())
    }

    fn server(&mut self, blocks: &mut HashMap<Name, (Arc<str>, Arc<Block>)>, head: &Directive) -> Result<(), Problem> {
        if head.children.is_empty() {
            return Err(head.problem("expected ZONE { DIRECTIVES }; single directives belong in a *.override key"));
        }
        self.count(head, 0)?;
        let words: Vec<&str> = head.words.iter().flat_map(|word| word.split(',')).filter(|it| !it.is_empty()).collect();
        let Zones(zones) = head.zones(&words)?;
        if let Some(zone) = zones.iter().find(|zone| zone.is_root() || blocks.contains_key(*zone)) {
            return Err(head.problem(format!(
                "zone {zone} already has a block; use *.override keys to extend the block of \".\""
            )));
        }
        let mut block = Block::default();
        for directive in &head.children {
            let result = self.directive(&mut block, &zones, directive);
            self.check(result);
        }
        block.limit_ttls();
        let block = Arc::new(block);
        blocks.extend(zones.into_iter().map(|zone| (zone.clone(), (wire::text(&zone).into(), block.clone()))));
        Ok(())
    }

    fn directive(&mut self, block: &mut Block, zones: &[Name], directive: &Directive) -> Result<(), Problem> {
        let options = directive.children.iter().filter(|_| directive.name() != "hosts");
        self.count(directive, options.map(|option| option.words.len()).sum())?;
        let plain = directive.children.is_empty();
        match (directive.name(), directive.arguments().as_slice()) {
            ("forward", _) => {
                let mut forward = Forward::parse(directive, self.own)?;
                self.problems.extend(directive.children.iter().filter_map(|option| forward.set(option).err()));
                block.forwards.push(Arc::new(forward));
            }
            ("rewrite", _) => block.rewrites.push(Arc::new(Rewrite::parse(directive)?)),
            ("template", _) => block.templates.push(Template::parse(directive, zones)?),
            ("hosts", arguments) => self.hosts(block, zones, directive, arguments)?,
            ("cache", arguments) => block.cache = Some(self.cache(directive, arguments)?),
            ("kubernetes", arguments) => {
                let is_served =
                    |zone: &&str| [self.domain, "in-addr.arpa", "ip6.arpa"].contains(&zone.trim_end_matches('.'));
                if !arguments.iter().all(is_served) {
                    return Err(directive.problem(format!(
                        "expected the zone {}; use rewrite to serve it under other names",
                        self.domain
                    )));
                }
                block.cluster = true;
                let others = directive
                    .children
                    .iter()
                    .filter(|it| it.name() != "fallthrough" && it.words != ["pods", "insecure"]);
                self.problems.extend(others.map(|option| option.problem("expected pods insecure or fallthrough")));
            }
            ("loadbalance", [] | ["round_robin"]) if plain => block.shuffle = true,
            ("log", arguments) => {
                block.log = true;
                if !plain || !matches!(arguments, [] | ["."]) {
                    let reason = "the arguments of log are ignored: all queries of the block are logged".to_owned();
                    self.problems.push(Problem { line: directive.line, reason });
                }
            }
            // The responder always does what these enable.
            ("errors" | "loop" | "reload" | "prometheus", _) if plain => {}
            _ => {
                let known = "forward, hosts, rewrite, template, cache, kubernetes, loadbalance, log, errors, loop, reload, prometheus";
                return Err(directive.problem(format!("the cluster DNS is not CoreDNS; it supports {known}")));
            }
        }
        Ok(())
    }

    fn hosts(
        &mut self,
        block: &mut Block,
        zones: &[Name],
        directive: &Directive,
        arguments: &[&str],
    ) -> Result<(), Problem> {
        let mut hosts = Hosts::new(match arguments {
            [] | [_] => Zones(zones.to_vec()),
            [_, own @ ..] => directive.zones(own)?,
        });
        if let Some(&file) = arguments.first() {
            let in_file = |reason: String| Problem { line: directive.line, reason: format!("{file:.80}: {reason}") };
            match file.strip_prefix(CUSTOM_FOLDER).and_then(|key| self.data.get_key_value(key)) {
                Some((key, _)) if self.files.contains(key) => {
                    self.problems.push(in_file("the file is already used by another hosts directive".into()))
                }
                Some((key, text)) => {
                    self.files.insert(key.clone());
                    let lines = corefile::parse(text).map_err(|problem| in_file(problem.to_string()))?;
                    let problems = lines.iter().filter_map(|line| hosts.set(line).err());
                    self.problems.extend(problems.map(|problem| in_file(problem.to_string())));
                }
                None if file == NODE_HOSTS => block.nodes = true,
                None => self.problems.push(in_file(format!("not read: expected {CUSTOM_FOLDER}KEY or {NODE_HOSTS}"))),
            }
        }
        self.problems.extend(directive.children.iter().filter_map(|line| hosts.set(line).err()));
        block.hosts.push(hosts);
        Ok(())
    }

    fn cache(&mut self, directive: &Directive, arguments: &[&str]) -> Result<Lifetimes, Problem> {
        let mut lifetimes = match arguments {
            // CoreDNS's defaults.
            [] => Lifetimes { success: 3600, denial: 1800 },
            [seconds] => directive.seconds(seconds).map(|seconds| Lifetimes { success: seconds, denial: seconds })?,
            _ => return Err(directive.problem("expected cache [SECONDS]")),
        };
        for option in &directive.children {
            let result = match (option.name(), option.arguments().as_slice()) {
                ("success", [_, seconds]) => option.seconds(seconds).map(|seconds| lifetimes.success = seconds),
                ("denial", [_, seconds]) => option.seconds(seconds).map(|seconds| lifetimes.denial = seconds),
                ("disable", [kind @ ("success" | "denial")]) => {
                    *(if *kind == "success" { &mut lifetimes.success } else { &mut lifetimes.denial }) = 0;
                    Ok(())
                }
                _ => Err(option.problem("expected success|denial CAPACITY SECONDS, or disable success|denial")),
            };
            self.check(result);
        }
        Ok(lifetimes)
    }
}

#[cfg(test)]
mod tests {
    use hickory_proto::rr::RecordType::{A, AAAA, MX, PTR, SRV};

    use super::super::testing::{config, resolve};
    use super::*;

    fn valid(keys: &[(&str, &str)]) -> Config {
        let (config, problems) = config(keys);
        assert_eq!(problems, [""; 0]);
        config
    }

    #[test]
    fn stub_domains_and_forwarders_go_by_the_longest_zone() {
        let servers = "corp.test:53 10.9.0.0/16 {\n errors\n cache 30\n forward . 192.0.2.53 [2001:db8::1]:5353 # two\n}\n\
                       lab.corp.test { forward . /etc/resolv.conf }";
        let forwarder = "forward . dns://192.0.2.1 {\n except lan.test\n policy sequential\n}";
        let config = valid(&[("a.server", servers), ("b.override", forwarder)]);
        for (name, to) in [
            ("DB.Corp.test.", "192.0.2.53:53 [2001:db8::1]:5353"),
            ("1.0.9.10.in-addr.arpa.", "192.0.2.53:53 [2001:db8::1]:5353"),
            ("x.lab.corp.test.", "the host's servers"),
            ("notcorp.test.", "192.0.2.1:53"),
            ("nas.lan.test.", "the host's servers"),
        ] {
            assert_eq!(resolve(&config, name, A), format!("forward {name} A to {to}"));
        }
        assert!(resolve(&config, "web.n.svc.cluster.local.", A).ends_with("10.43.0.5"));
    }

    #[test]
    fn fixed_hosts_answer_for_their_names_and_fall_through_only_if_set() {
        let servers = "a.test {\n hosts {\n 192.0.2.7 x.a.test Y.a.test\n ttl 9\n }\n forward . 192.0.2.53\n}\n\
                       b.test {\n hosts /etc/coredns/custom/table {\n fallthrough\n }\n forward . 192.0.2.53\n}";
        let overrides = "hosts {\n 192.0.2.9 nas\n}";
        let config = valid(&[("a.server", servers), ("table", "2001:db8::8 x.b.test\n"), ("c.override", overrides)]);
        for (name, record_type, expected) in [
            ("y.a.test.", A, "y.a.test. 9 IN A 192.0.2.7"),
            ("y.a.test.", MX, "NoError"),
            ("z.a.test.", A, "ServFail"),
            ("x.b.test.", AAAA, "x.b.test. 3600 IN AAAA 2001:db8::8"),
            ("z.b.test.", A, "forward z.b.test. A to 192.0.2.53:53"),
            ("nas.", A, "nas. 30 IN A 192.0.2.9"),
            ("9.2.0.192.in-addr.arpa.", PTR, "9.2.0.192.in-addr.arpa. 30 IN PTR nas."),
            ("node-1.", A, "node-1. 30 IN A 192.0.2.1"),
            ("other.test.", A, "forward other.test. A to the host's servers"),
        ] {
            assert_eq!(resolve(&config, name, record_type), expected);
        }
    }

    #[test]
    fn rewritten_names_are_changed_back_in_the_response() {
        let overrides = r"rewrite name app.test web.n.svc.cluster.local
            rewrite name suffix .svc.test .n.svc.cluster.local answer auto
            rewrite continue name prefix old- new-
            rewrite name substring new-app.test web.n.svc.cluster.local
            rewrite stop {
                name regex (.*)\.re\.test\.$ {1}.n.svc.cluster.local
                answer name (.*)\.n\.svc\.cluster\.local\.$ {1}.re.test
                answer value (.*)\.n\.svc\.cluster\.local\.$ {1}.re.test
            }
            rewrite name exact example.org web.n.svc.cluster.local
            rewrite type MX A";
        let servers = "own.test {\n rewrite name a.own.test web.n.svc.cluster.local\n forward . 127.0.0.1\n}";
        let config = valid(&[("a.override", overrides), ("b.server", servers)]);
        for name in ["App.test.", "web.svc.test.", "old-app.test.", "web.re.test.", "a.own.test."] {
            assert_eq!(resolve(&config, name, A), format!("{name} 5 IN A 10.43.0.5"));
        }
        assert_eq!(resolve(&config, "web.re.test.", SRV), "web.re.test. 5 IN SRV 0 100 80 web.re.test.");
        let chased = "out.svc.test. 5 IN CNAME example.org., example.org. 5 IN A 10.43.0.5";
        assert_eq!(resolve(&config, "out.svc.test.", A), chased);
        assert_eq!(resolve(&config, "mail.test.", MX), "forward mail.test. A to the host's servers");
        assert_eq!(resolve(&config, "loops.own.test.", A), "ServFail");
    }

    #[test]
    fn templates_make_wildcards_aliases_and_empty_responses() {
        let overrides = r#"template IN A ip.test {
                match ^ip-(?P<a>[0-9]{1,3})-([0-9]+)[.]ip[.]test[.]$
                answer "{{ .Name }} 60 IN A 10.0.{{ .Group.a }}.{{ index .Match 2 }}"
                fallthrough
            }
            template ANY AAAA {
                rcode NOERROR
            }"#;
        let servers =
            "apps.test {\n template IN ANY {\n answer \"{{ .Name }} 60 IN CNAME web.n.svc.cluster.local\"\n }\n}";
        let config = valid(&[("a.override", overrides), ("b.server", servers)]);
        assert_eq!(resolve(&config, "ip-1-2.ip.test.", A), "ip-1-2.ip.test. 60 IN A 10.0.1.2");
        assert_eq!(resolve(&config, "ip-1-999.ip.test.", A), "ServFail");
        assert!(resolve(&config, "other.ip.test.", A).starts_with("forward"));
        assert_eq!(resolve(&config, "example.org.", AAAA), "NoError");
        let alias = "x.apps.test. 60 IN CNAME web.n.svc.cluster.local., web.n.svc.cluster.local. 5 IN A 10.43.0.5";
        assert_eq!(resolve(&config, "x.apps.test.", A), alias);
    }

    #[test]
    fn what_is_not_understood_is_reported_and_the_rest_applies() {
        let many = "errors\n".repeat(MAX_WORDS + 1);
        for (key, text, expected) in [
            (
                "z.override",
                "log\nacl {\n block\n}",
                "z.override, line 2: acl is ignored: the cluster DNS is not CoreDNS",
            ),
            ("z.override", "forward . tls://192.0.2.1", "tls://192.0.2.1: expected IP[:PORT] or /etc/resolv.conf"),
            ("z.override", "forward . 192.0.2.1 {\n expire 1s\n}", "line 2: expire «1s» is ignored"),
            ("z.override", "rewrite ttl a 5", "expected name [exact"),
            ("z.override", "rewrite name regex ( a", "unclosed group"),
            ("z.override", "rewrite name regex (a{999}){999} a", "expression too large"),
            ("z.override", "template IN A {\n answer \"{{ .Name }} A x\"\n}", "expected NAME [TTL]"),
            ("z.override", "template IN A {\n answer \"{{ .Remote }}\"\n}", "expected {{ .Name }}"),
            ("z.override", "hosts {\n 192.0.2.1 *.test\n}", "wildcards need template"),
            ("z.override", "hosts /etc/shadow", "not read"),
            ("z.override", &many, "more than 2048 words"),
            ("z.server", "a.test {\n forward . 192.0.2.1\n", "line 1: { is not closed"),
            ("z.server", "a { b { c { d } } }", "nested too deeply"),
            ("z.server", "a.test:5353 { log }", "no port other than 53"),
            ("z.server", ".:53 { log }", "already has a block"),
            ("z.server", "forward . 192.0.2.1", "belong in a *.override key"),
            ("Corefile", "", "ends in .server or .override"),
        ] {
            let (config, problems) = config(&[("a.override", "hosts { 192.0.2.9 nas }"), (key, text)]);
            assert!(problems.first().is_some_and(|first| first.contains(expected)), "{expected}: {problems:?}");
            assert_eq!(resolve(&config, "nas.", A), "nas. 30 IN A 192.0.2.9");
        }
    }
}
