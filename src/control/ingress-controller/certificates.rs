//! Decides which Secrets get a certificate by ACME, and explains each certificate that is not ready.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use coracle_apimachinery::time::from_epoch;
use coracle_routes::self_signed::default_secret_name;
use coracle_routes::table::{Name, Origin};
use coracle_routes::{Kind, Objects, WantedCertificate};

use crate::acme::issued::{Issued, Leaf};
use crate::acme::resolvers::Issuers;
use crate::acme::zones::is_within;
use crate::acme::{Need, Obstacle};
use crate::notices::{self, Notice, Remedy, Severity};
use crate::{AcmeSettings, records};

/// Let's Encrypt's limit for one certificate.
const MAX_HOSTS: usize = 100;
/// Host names that a message lists.
const NAMED_MAX: usize = 3;
/// Domains that are reserved, or commonly used, for private networks and documentation.
const PRIVATE_DOMAINS: &str =
    "arpa corp example example.com example.net example.org home internal invalid lan local localdomain localhost test";

/// The input of [`survey`].
pub(crate) struct Situation<'a> {
    pub objects: &'a Objects,
    pub wanted: &'a [WantedCertificate],
    /// Whether a Secret's absence from `objects` means that it does not exist.
    pub is_known: &'a dyn Fn(&Name) -> bool,
    /// The members of the Secret with self-signed certificates.
    pub self_signed: &'a BTreeSet<String>,
    pub issuers: &'a Issuers,
    pub obstacles: &'a BTreeMap<Name, Obstacle>,
    pub now: i64,
}

#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub needs: Vec<Need>,
    pub notices: Vec<Notice>,
    /// When the next certificate expires.
    pub next_expiry: Option<i64>,
}

pub(crate) fn survey(situation: &Situation<'_>) -> Survey {
    let mut by_secret = BTreeMap::<&Name, Vec<&WantedCertificate>>::new();
    for wanted in situation.wanted.iter().filter(|wanted| (situation.is_known)(&wanted.secret)) {
        by_secret.entry(&wanted.secret).or_default().push(wanted);
    }
    let (mut survey, mut names) = (Survey::default(), BTreeMap::new());
    for (name, users) in by_secret {
        let secret = situation.objects.get(Kind::Secret, name);
        let leaf = secret.and_then(|it| Leaf::parse(&records::member(it, "tls.crt")?));
        let expiry = leaf.as_ref().map(|leaf| leaf.not_after);
        let future = expiry.filter(|expiry| *expiry >= situation.now).map(|expiry| expiry + 1);
        survey.next_expiry = survey.next_expiry.into_iter().chain(future).min();
        let current = secret.and_then(Issued::of);
        let (exists, is_ours) = (secret.is_some(), current.is_some());
        let cert_manager = users.iter().any(|user| user.cert_manager);
        let resolver = users.iter().find_map(|user| situation.issuers.get(user.resolver.as_ref()?));
        let acme = resolver.or(situation.issuers.get(""));
        let mut state = State {
            situation,
            acme: acme.map(|it| &**it),
            exists,
            is_ours,
            cert_manager,
            has_too_many_hosts: false,
            expiry,
        };
        if let Some(acme) = acme.filter(|_| !cert_manager && (!exists || is_ours)) {
            let (mut hosts, first) = possible(&users, acme);
            state.has_too_many_hosts = hosts.len() > MAX_HOSTS;
            if state.has_too_many_hosts {
                hosts.retain(|host| current.as_ref().is_some_and(|issued| issued.leaf.hosts.contains(host)));
                hosts.truncate(MAX_HOSTS);
            }
            if let Some(user) = first.filter(|_| !hosts.is_empty()) {
                let (about, settings) = (notices::reference(situation.objects, &user.owner), acme.clone());
                let permitted = users.iter().filter(|user| possible(&[**user], acme).1.is_some());
                survey.needs.push(Need {
                    secret: name.clone(),
                    hosts,
                    current,
                    about,
                    settings,
                    depth: 0,
                    omitted: Vec::new(),
                    users: permitted.map(|user| user.owner.name.namespace.clone()).collect(),
                });
                survey.notices.extend(ignored_options(user, acme));
            }
        }
        survey.notices.extend(users.iter().filter_map(|user| state.notice(user)));
        // A certificate of ours is ordered again when a host is added.
        names.extend(leaf.filter(|_| !is_ours || cert_manager).map(|leaf| (name, leaf.hosts)));
    }
    survey.notices.extend(mismatches(situation.wanted, &names));
    survey
}

/// A ReferenceGrant permits reading a Secret in another namespace, not writing it.
fn may_order(user: &WantedCertificate) -> bool {
    user.resolver.is_some() || user.owner.name.namespace == user.secret.namespace
}

/// The hosts that can be ordered, sorted, and the first of `users` that has any.
fn possible<'a>(users: &[&'a WantedCertificate], acme: &AcmeSettings) -> (Vec<String>, Option<&'a WantedCertificate>) {
    let (mut hosts, mut first) = (BTreeSet::new(), None);
    for user in users.iter().filter(|user| may_order(user)) {
        hosts.extend(user.hosts.iter().filter(|host| why_impossible(host, user, acme).is_none()).cloned());
        first = first.or((!hosts.is_empty()).then_some(*user));
    }
    // Let's Encrypt refuses a name beside its wildcard.
    let is_redundant = |host: &str| {
        host.split_once('.').is_some_and(|(label, rest)| label != "*" && hosts.contains(&format!("*.{rest}")))
    };
    (hosts.iter().filter(|host| !is_redundant(host)).cloned().collect(), first)
}

fn ignored_options(user: &WantedCertificate, acme: &AcmeSettings) -> Option<Notice> {
    let options = Some(acme.resolver.ignored().join(", ")).filter(|options| !options.is_empty())?;
    let message =
        format!("these options of the certificate resolver {} have no effect: {options:.300}", acme.resolver.name);
    Some(Notice {
        origin: user.owner.clone(),
        severity: Severity::Ignored,
        reason: "IgnoredOption",
        message,
        remedy: Remedy::default(),
        cause: None,
    })
}

/// The entries with hosts that clients will refuse. `names` are the DNS names in the certificate of each Secret.
fn mismatches(wanted: &[WantedCertificate], names: &BTreeMap<&Name, Vec<String>>) -> Vec<Notice> {
    let entries = || wanted.iter().filter_map(|user| Some((user, names.get(&user.secret)?)));
    // A host can have several certificates, of which one must fit.
    let mut covered = BTreeSet::new();
    for (user, names) in entries() {
        let fitting = user.hosts.iter().filter(|host| names.iter().any(|name| covers(name, host, user.owner.kind)));
        covered.extend(fitting.map(|host| (&user.owner, host)));
    }
    let mut notices = Vec::new();
    for (user, names) in entries() {
        let mut hosts = user.hosts.clone();
        hosts.retain(|host| host.parse::<IpAddr>().is_err() && !covered.contains(&(&user.owner, host)));
        if hosts.is_empty() {
            continue;
        }
        let (secret, hosts) = (&user.secret, summary(&hosts));
        let actual = match names.is_empty() {
            true => "it has no DNS name in subjectAltName".to_owned(),
            false => format!("it is for {}", summary(names)),
        };
        notices.push(Notice {
            origin: user.owner.clone(),
            severity: Severity::NotReady,
            reason: "CertificateMismatch",
            message: format!("the certificate in the Secret {secret} is served but does not cover {hosts}: {actual}"),
            remedy: "replace the certificate, or name another Secret for these hosts".into(),
            cause: Some(Origin { kind: Kind::Secret, name: secret.clone() }),
        });
    }
    notices
}

/// A wildcard stands for one label (RFC 9525, section 6.3). A Gateway's wildcard listener only bounds the hosts of its routes,
/// so any name below it suffices.
fn covers(name: &str, host: &str, owner: Kind) -> bool {
    name == host
        || name.strip_prefix("*.").is_some_and(|domain| host.split_once('.').is_some_and(|(_, rest)| rest == domain))
        || (owner == Kind::Gateway && host.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix)))
}

/// The names in a certificate are arbitrary text, so they are bounded and escaped.
fn summary(names: &[String]) -> String {
    let mut shown: Vec<String> =
        names.iter().take(NAMED_MAX).map(|name| format!("{name:.253}").escape_debug().to_string()).collect();
    shown.extend((names.len() > NAMED_MAX).then(|| format!("{} more", names.len() - NAMED_MAX)));
    shown.join(", ")
}

/// Why no order can succeed for a host.
fn why_impossible(host: &str, user: &WantedCertificate, acme: &AcmeSettings) -> Option<&'static str> {
    let is_below = |domain| is_within(host, domain);
    if !coracle_apimachinery::names::dns1123_subdomain(host.strip_prefix("*.").unwrap_or(host)).is_empty() {
        Some("it is not a host name")
    } else if acme.zone(host).is_some_and(|zone| !zone.permits(&user.owner.name.namespace)) {
        Some("--acme-dns-file does not list this namespace for its zone")
    } else if host.starts_with('*') && acme.challenge(host) != instant_acme::ChallengeType::Dns01 {
        Some("a wildcard needs a DNS-01 challenge, which --acme-dns-file enables")
    } else if host.parse::<IpAddr>().is_ok() {
        Some("it is an IP address")
    } else if acme.is_public() && (!host.contains('.') || PRIVATE_DOMAINS.split(' ').any(is_below)) {
        Some("it is not a public name")
    } else {
        None
    }
}

/// One Secret.
struct State<'a> {
    situation: &'a Situation<'a>,
    acme: Option<&'a AcmeSettings>,
    exists: bool,
    is_ours: bool,
    cert_manager: bool,
    has_too_many_hosts: bool,
    expiry: Option<i64>,
}

impl State<'_> {
    fn notice(&self, user: &WantedCertificate) -> Option<Notice> {
        let (situation, name) = (self.situation, &user.secret);
        let is_self_signed = user.hosts.is_empty() && user.owner.kind == Kind::Ingress
            || user.hosts.iter().any(|host| situation.self_signed.contains(&host.replacen('*', "_", 1)));
        let is_self_signed = is_self_signed && !user.has_substitute;
        let is_expired = self.expiry.is_some_and(|expiry| expiry < situation.now);
        let state = match self.expiry.map(|expiry| from_epoch(expiry, None)) {
            Some(time) if is_expired => format!("the certificate in the Secret {name} expired at {time}"),
            Some(time) => format!("the certificate in the Secret {name} expires at {time}"),
            None if self.exists => return None,
            None if is_self_signed => format!("the Secret {name} does not exist, so the certificate is self-signed"),
            None => format!("the Secret {name} does not exist"),
        };
        let notice = |severity, reason, detail: &str, remedy: Remedy| {
            let message = if detail.is_empty() { state.clone() } else { format!("{state}; {detail}") };
            let cause = Some(Origin { kind: Kind::Secret, name: name.clone() });
            Some(Notice { origin: user.owner.clone(), severity, reason, message, remedy, cause })
        };
        let failed =
            |detail: &str, remedy: &str| notice(Severity::NotReady, "CertificateFailed", detail, remedy.into());
        if self.exists && (!self.is_ours || self.cert_manager) {
            return notice(Severity::NotReady, "CertificateExpired", "", "renew it".into()).filter(|_| is_expired);
        }
        let (namespace, secret) = (&name.namespace, &name.name);
        // The API does not validate the names in a Gateway's references.
        let is_valid =
            [namespace, secret].iter().all(|name| coracle_apimachinery::names::dns1123_subdomain(name).is_empty());
        let kubectl = |text: &str, arguments: String| match is_valid {
            true => Remedy::command(text, format!("coracle kubectl -n {namespace} {arguments}")),
            false => "correct the name of the Secret".into(),
        };
        let create = |text| kubectl(text, format!("create secret tls {secret} --cert FILE --key FILE"));
        if self.cert_manager {
            let remedy = kubectl("", format!("describe certificate {secret}"));
            return notice(Severity::Pending, "CertificatePending", "it is requested from cert-manager", remedy);
        }
        if !may_order(user) || user.hosts.is_empty() {
            let reason = if is_self_signed { "SelfSignedCertificate" } else { "CertificateMissing" };
            return notice(Severity::NotReady, reason, "", create("")).filter(|_| !self.exists);
        }
        let Some(acme) = self.acme else {
            if let Some(resolver) = &user.resolver {
                let remedy =
                    "define it in the HelmChartConfig kube-system/traefik, or set --acme-email on every server";
                return failed(&format!("the certificate resolver {resolver:.100} does not exist"), remedy);
            }
            if self.exists {
                return failed("the leader cannot renew it", "set --acme-email on every server");
            }
            // An entry without a Secret's name is content with the certificate of a wildcard or default entry.
            let is_content = !is_self_signed && *secret == default_secret_name(&user.owner.name.name, &user.hosts);
            let reason = if is_self_signed { "SelfSignedCertificate" } else { "CertificateMissing" };
            let remedy = create("set --acme-email on every server, or");
            return notice(Severity::NotReady, reason, "", remedy).filter(|_| !is_content);
        };
        if let Some(obstacle) = situation.obstacles.get(name) {
            return failed(&obstacle.cause, &obstacle.remedy);
        }
        if let Some((host, why)) = user.hosts.iter().find_map(|host| Some((host, why_impossible(host, user, acme)?))) {
            let own = if self.exists { "put a certificate of your own into the Secret".into() } else { create("") };
            let detail = format!("no certificate is ordered for {host}: {why}");
            return notice(Severity::NotReady, "CertificateFailed", &detail, own);
        }
        if self.has_too_many_hosts {
            return failed(&format!("it has more than {MAX_HOSTS} hosts"), "divide them among several Secrets");
        }
        notice(Severity::Pending, "CertificatePending", "a certificate is being ordered", "wait for the order".into())
            .filter(|_| !self.exists || is_expired)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coracle_http::tls::Trust;
    use serde_json::{Value, json};

    use super::*;
    use crate::acme::issued::tests::secret;

    fn wanted(hosts: &[&str]) -> WantedCertificate {
        let owner = Origin { kind: Kind::Ingress, name: Name::new("shop", "web") };
        let hosts = hosts.iter().map(ToString::to_string).collect();
        WantedCertificate::new(Name::new("shop", "tls"), hosts, owner)
    }

    /// The hosts that are ordered, and the messages. Nothing here connects to `ca`.
    fn outcome(wanted: &[WantedCertificate], stored: Option<Value>, ca: Option<&str>, now: i64) -> (String, String) {
        let mut objects = Objects::default();
        if let Some(mut secret) = stored {
            (secret["metadata"]["namespace"], secret["metadata"]["name"]) = (json!("shop"), json!("tls"));
            objects.insert(Kind::Secret, Arc::new(secret));
        }
        let zones = json!([
            {"zone": "zone.test", "namespaces": ["shop"], "provider": "rfc2136", "env": {"RFC2136_NAMESERVER": "unused"}},
            {"zone": "bank.zone.test", "namespaces": ["bank"]},
        ]);
        let acme = ca.map(|host| AcmeSettings {
            zones: crate::Zone::check(serde_json::from_value(zones).unwrap()).unwrap(),
            ..AcmeSettings::new(String::new(), format!("https://{host}/"), Trust::Only(Vec::new()))
        });
        let survey = survey(&Situation {
            objects: &objects,
            wanted,
            is_known: &|_| true,
            self_signed: &BTreeSet::from(["a.test".to_owned()]),
            issuers: &crate::acme::resolvers::issuers(&objects, acme.as_ref()),
            obstacles: &BTreeMap::new(),
            now,
        });
        let hosts = survey.needs.iter().map(|need| need.hosts.join(",")).collect();
        (hosts, survey.notices.into_iter().map(|notice| notice.message).collect())
    }

    #[test]
    fn secrets_of_others_get_no_order() {
        let (ca, plain) = (Some("ca.test"), [wanted(&["a.test"])]);
        assert_eq!(outcome(&[wanted(&["b.test", "a.test"]), wanted(&["a.test"])], None, ca, 0).0, "a.test,b.test");
        assert_eq!(outcome(&plain, Some(secret("a.test")), ca, 1 << 30), ("a.test".into(), String::new()));
        let users = json!({"data": secret("a.test")["data"]});
        assert_eq!(outcome(&plain, Some(users.clone()), ca, 1 << 30), Default::default());
        assert!(outcome(&plain, Some(users), ca, 1 << 37).1.contains("expired at"));
        let managed = [wanted(&["a.test"]), WantedCertificate { cert_manager: true, ..wanted(&["a.test"]) }];
        assert_eq!(outcome(&managed, None, ca, 0).0, "");
        let owner = Origin { kind: Kind::Gateway, name: Name::new("other", "web") };
        assert_eq!(outcome(&[WantedCertificate { owner, ..wanted(&["a.test"]) }], None, ca, 0).0, "");
    }

    #[test]
    fn names_that_cannot_work_are_explained_and_not_ordered() {
        let hosts = [wanted(&["*.shop.dev", "192.0.2.1", "a.test", "nas", "shop.example.com", "shop.latest"])];
        let (ordered, message) = outcome(&hosts, None, Some("unused.letsencrypt.org"), 0);
        assert!(ordered == "shop.latest" && message.contains("*.shop.dev: a wildcard"), "{ordered} {message}");
        assert_eq!(outcome(&hosts, None, Some("ca.test"), 0).0, "a.test,nas,shop.example.com,shop.latest");
        let many = WantedCertificate { hosts: (0..101).map(|n| format!("a{n}.test")).collect(), ..wanted(&[]) };
        let (ordered, message) = outcome(&[many], None, Some("ca.test"), 0);
        assert!(ordered.is_empty() && message.contains("more than 100 hosts"), "{message}");
    }

    #[test]
    fn a_zone_gives_its_namespaces_wildcards_and_others_nothing() {
        let hosts = [wanted(&["a.bank.zone.test", "*.zone.test", "www.zone.test", "zone.test", "*.ozone.test"])];
        let (ordered, message) = outcome(&hosts, None, Some("ca.test"), 0);
        assert_eq!(ordered, "*.zone.test,zone.test");
        assert!(message.contains("does not list this namespace"), "{message}");
    }

    #[test]
    fn a_leader_without_acme_reports_what_it_cannot_do() {
        let plain = [wanted(&["a.test"])];
        assert!(outcome(&plain, None, None, 0).1.ends_with("the certificate is self-signed"));
        assert!(outcome(&plain, Some(secret("a.test")), None, 1 << 30).1.ends_with("the leader cannot renew it"));
    }

    #[test]
    fn a_certificate_for_other_hosts_is_reported() {
        let message = |wanted: WantedCertificate, name: &str| {
            outcome(&[wanted], Some(json!({"data": secret(name)["data"]})), None, 1 << 30).1
        };
        assert!(message(wanted(&["a.test", "b.test"]), "b.test").ends_with("does not cover a.test: it is for b.test"));
        assert_eq!(message(wanted(&["a.b.test", "*.b.test"]), "*.b.test"), "");
        assert!(message(wanted(&["b.test", "x.a.b.test"]), "*.b.test").contains("cover b.test, x.a.b.test:"));
        let owner = Origin { kind: Kind::Gateway, name: Name::new("shop", "edge") };
        assert_eq!(message(WantedCertificate { owner, ..wanted(&["*.b.test"]) }, "a.b.test"), "");
        let reissued = outcome(&[wanted(&["a.test", "b.test"])], Some(secret("a.test")), Some("ca.test"), 1 << 30);
        assert_eq!(reissued.1, "");
    }
}
