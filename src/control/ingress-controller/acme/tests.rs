//! The issuer's waits. Nothing here opens a connection; tests/stories/acme.rs runs orders against a CA.

use coracle_apimachinery::client::testing::scripted;
use coracle_apimachinery::client::{Api, Informers};
use coracle_controller_runtime::Recorder;
use coracle_http::tls::Trust;

use super::attempt::Subject;
use super::order::{Failure, FailureKind};
use super::*;

const DIRECTORY: &str = "https://ca.invalid/";

/// What an issuer borrows.
struct Fixture {
    resolver: Resolver,
    client: Client,
    events: Events,
}

impl Fixture {
    fn new(client: Client) -> Self {
        let api = Api::new(client.clone(), Informers::new(client.clone(), Default::default(), Default::default()));
        let (resolver, events) = (Resolver::new("/nonexistent".into()), Recorder::new().0.events(&api, "test"));
        Self { resolver, client, events }
    }

    fn issuer(&self, view: View) -> Issuer<'_> {
        let Self { resolver, client, events } = self;
        let (view, obstacles) = (watch::channel(view).1, watch::Sender::default());
        Issuer::new(Context { directory: DIRECTORY, resolver, client, events, view, obstacles })
    }
}

fn need(current: Option<Issued>) -> Need {
    let settings = Arc::new(AcmeSettings::new(String::new(), DIRECTORY.to_owned(), Trust::Only(vec![])));
    Need {
        secret: Name::new("a", "tls"),
        settings,
        depth: 0,
        omitted: Vec::new(),
        users: BTreeSet::new(),
        hosts: vec!["a.test".into()],
        current,
        about: <_>::default(),
    }
}

/// Seconds until the next attempt after one failure: for the same leader, and for the next.
async fn waits_after(subject: Subject, kind: FailureKind, retry_after: Option<i64>) -> (i64, Option<i64>) {
    let (client, requests) = scripted(vec![(201, "{}".to_owned())]);
    let fixture = Fixture::new(client);
    let (mut issuer, need) = (fixture.issuer(View::default()), need(None));
    let (failure, begin) = (Failure { kind, ..Failure::refusal("no") }, now());
    issuer.fail(&need, subject, failure, retry_after.map(|delay| begin + delay)).await.unwrap();
    // Rounded, since the clock advances.
    let left = |issuer: &Issuer<'_>| issuer.wait(&need).map(|(until, _)| (until - begin) / 5 * 5);
    let same = left(&issuer).unwrap();
    issuer.faults = Ledger::default();
    assert_eq!(requests.lock().len(), usize::from(left(&issuer).is_some()), "the ledger is written if it changes");
    (same, left(&issuer))
}

#[tokio::test]
async fn refusals_and_retry_after_also_bind_the_next_leader() {
    assert_eq!(waits_after(Subject::Order, FailureKind::Fault, None).await, (5, None));
    assert_eq!(waits_after(Subject::Order, FailureKind::Refusal, None).await, (120, Some(120)));
    assert_eq!(waits_after(Subject::Order, FailureKind::Refusal, Some(DAY)).await, (DAY, Some(DAY)));
    assert_eq!(waits_after(Subject::Account, FailureKind::Fault, Some(HOUR)).await, (HOUR, Some(HOUR)));
    assert_eq!(waits_after(Subject::Account, FailureKind::Refusal, None).await, (120, None));
}

#[tokio::test]
async fn a_certificate_that_a_resumed_order_yields_again_is_still_renewed() {
    let fixture = Fixture::new(scripted(vec![]).0);
    let needs = [need(Some(Issued { digest: "old".to_owned(), ..Issued::default() }))];
    for (stored, is_suspended) in [(Some("old"), false), (Some("new"), true), (None, true)] {
        let mut issuer = fixture.issuer(View::default());
        issuer.suspend_until_observed(&needs[0], stored.map(str::to_owned));
        issuer.forget_unneeded(&needs);
        assert_eq!(issuer.replaced.contains_key(&needs[0].secret), is_suspended, "{stored:?}");
    }
}

#[tokio::test]
async fn a_first_certificate_that_is_deleted_before_the_view_shows_it_is_ordered_again() {
    let absent = json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404});
    for (code, body, is_suspended) in [(404, absent, false), (200, issued::tests::secret("a.test"), true)] {
        let (client, requests) = scripted(vec![(code, body.to_string())]);
        let fixture = Fixture::new(client);
        let (mut issuer, need) = (fixture.issuer(View::default()), need(None));
        issuer.suspend_until_observed(&need, Some("new".to_owned()));
        issuer.verify_replaced().await.unwrap();
        assert!(requests.lock().is_empty());
        issuer.replaced.get_mut(&need.secret).unwrap().verify_at = 0;
        issuer.verify_replaced().await.unwrap();
        assert_eq!(issuer.replaced.contains_key(&need.secret), is_suspended, "{code}");
        assert!(issuer.replaced.values().all(|replacement| replacement.verify_at > 0));
    }
}

#[tokio::test(start_paused = true)]
async fn tokens_stay_while_an_unfinished_order_waits() {
    for (order, deletions) in [(Some(Default::default()), 0), (None, 1)] {
        let mut stored = Ledger { directory: DIRECTORY.to_owned(), ..Ledger::default() };
        let entry = stored.entry_mut(&need(None).secret.to_string(), &need(None).names());
        (entry.order, entry.wait.until) = (order, now() + HOUR);
        let secret = json!({"data": {LEDGER_KEY: BASE64_STANDARD.encode(serde_json::to_vec(&stored).unwrap())}});
        let (client, requests) = scripted(vec![(200, secret.to_string()), (200, "{}".to_owned())]);
        let fixture = Fixture::new(client);
        let mut issuer = fixture.issuer(View { needs: vec![need(None)], proxies: vec![], has_tokens: true });
        // The responses are ready at once, so the step only waits at its end.
        tokio::time::timeout(Duration::from_millis(200), Box::pin(issuer.step())).await.unwrap_err();
        assert_eq!(requests.lock().iter().filter(|request| request.starts_with("DELETE ")).count(), deletions);
    }
}

#[test]
fn a_failed_request_for_renewal_information_is_repeated_soon_and_keeps_the_window() {
    let after = |failures| RenewalInfo { window: Some((1, 2)), refresh_at: 0, failures }.after_failure(0);
    assert_eq!([0, 1, u32::MAX].map(|failures| after(failures).refresh_at), [5, 10, RENEWAL_INFO_INTERVAL]);
    assert_eq!((after(0).window, after(0).failures), (Some((1, 2)), 1));
}

#[tokio::test]
async fn only_the_last_certificate_that_a_secret_received_counts_as_a_renewal() {
    let fixture = Fixture::new(scripted(vec![]).0);
    let mut issuer = fixture.issuer(View::default());
    let leaf = issued::Leaf { hosts: vec!["a.test".into(), "b.test".into()], ..Default::default() };
    let with =
        |digest: &str| need(Some(Issued { digest: digest.into(), directory: DIRECTORY.into(), leaf: leaf.clone() }));
    for digest in ["earlier", "last"] {
        issuer.ledger.add_receipt(Receipt::new("a/tls", &need(None).names(), digest));
    }
    let copied = Need { secret: Name::new("a", "copy"), ..with("last") };
    let other_hosts = Need { hosts: vec!["b.test".into()], ..with("last") };
    let needs = [with("last"), with("earlier"), with("forged"), copied, other_hosts];
    assert_eq!(needs.map(|need| issuer.placed(&need).is_renewal), [true, false, false, false, false]);
}

#[tokio::test]
async fn hosts_that_fail_are_left_out_and_lose_their_certificate_late() {
    let fixture = Fixture::new(scripted(vec![]).0);
    let names = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
    let leaf = issued::Leaf { hosts: names("a b"), not_after: 900, ..Default::default() };
    let all =
        Need { hosts: names("a b c d"), ..need(Some(Issued { directory: DIRECTORY.into(), leaf, ..<_>::default() })) };
    for (failures, hosts, due) in
        [(&["c"][..], "a b d", 0), (&["c", "d"], "a b", 600), (&[""], "a b", 600), (&["c d", "a"], "b", 720)]
    {
        let (mut issuer, mut last) = (fixture.issuer(View::default()), all.clone());
        for culprits in failures {
            let failure = Failure { culprits: names(culprits), ..Failure::fault("no".to_owned(), "") };
            issuer.fail(&last, Subject::Order, failure, None).await.unwrap();
            last = issuer.with_subsets(vec![all.clone()]).pop().unwrap();
        }
        assert_eq!((&last.hosts, issuer.due(&last), issuer.wait(&last)), (&names(hosts), due, None));
    }
}

#[tokio::test(start_paused = true)]
async fn pruning_keeps_recent_needed_and_supplied_certificates() {
    let name = |number| format!("coracle-resolved-{number:03}");
    let names = (0..203).map(name).chain(["another".to_owned()]);
    let items: Vec<_> = names.map(|name| json!({"metadata": {"name": name, "creationTimestamp": name}})).collect();
    let responses = [json!({"items": items}), json!({"data": {}}), issued::tests::secret("a.test"), json!({})];
    let (client, requests) = scripted(responses.map(|body| (200, body.to_string())).into());
    let needs = [Need { secret: records::own(&name(0)), ..need(None) }];
    tokio::time::timeout(Duration::from_secs(600), resolvers::prune(&client, &needs)).await.unwrap().unwrap();
    let deleted: Vec<_> = requests.lock().iter().filter(|it| it.starts_with("DELETE ")).cloned().collect();
    assert!(matches!(&deleted[..], [one] if one.contains(&name(1))), "{deleted:?}");
}

#[tokio::test]
async fn a_resolver_takes_its_binding_and_its_dns_credentials_from_the_environment() {
    let acme =
        json!({"eab": {"kid": "$(CF_KID)", "hmacEncoded": "$(CF_KEY)"}, "dnsChallenge": {"provider": "cloudflare"}});
    let values = json!({
        "certificatesResolvers": {"le": {"acme": acme}},
        "envFrom": [{"prefix": "CF_", "secretRef": {"name": "dns"}}],
        "env": [{"name": "CF_KID", "value": "own"}],
    });
    let mut objects = coracle_routes::Objects::default();
    objects.insert(coracle_routes::Kind::Settings, Arc::new(coracle_routes::cluster::of_new_cluster(&values)));
    let value = BASE64_STANDARD.encode("AQID\n");
    let secret = json!({"data": {"KID": value, "KEY": value, "DNS_API_TOKEN": value}});
    let (client, issuers) = (scripted(vec![(200, secret.to_string())]).0, resolvers::issuers(&objects, None));
    let settings = resolvers::complete(&client, &issuers["le"]).await.unwrap();
    assert!(settings.provider("a.test").is_some());
    assert_eq!(settings.external_account.map(|it| (it.id, it.key)), Some(("own".to_owned(), vec![1, 2, 3])));
}

#[tokio::test]
async fn a_namespace_at_its_limit_holds_up_no_shared_certificate() {
    let fixture = Fixture::new(scripted(vec![]).0);
    let mut issuer = fixture.issuer(View::default());
    issuer.ledger.placed = vec![Placed { at: now(), namespace: "a".to_owned(), ..Placed::default() }; 30];
    let waits = |users: &str| {
        issuer.wait(&Need { users: users.split(' ').map(str::to_owned).collect(), ..need(None) }).is_some()
    };
    assert_eq!(["a", "a b"].map(waits), [true, false]);
}

#[tokio::test(start_paused = true)]
async fn the_namespace_whose_last_attempt_is_oldest_orders_next() {
    let fixture = Fixture::new(scripted(vec![]).0);
    let mut issuer = fixture.issuer(View::default());
    let needs = ["a", "a", "a", "b"].map(|namespace| Need { secret: Name::new(namespace, "tls"), ..need(None) });
    for expected in ["a", "b", "a", "b"] {
        let next = issuer.in_order((0..).zip(&needs).collect())[0].namespace();
        assert_eq!(next, expected);
        issuer.last_attempts.insert(next.to_owned(), Instant::now());
        tokio::time::sleep(BATCH_TIME).await;
    }
}
