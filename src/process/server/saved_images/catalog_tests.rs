use coracle_image_format::saved::{SavedLayer, full_name};
use serde_json::json;

use super::super::demand::Workload;
use super::*;

const APP: &str = "docker.io/library/app:1";
const RESTIC: &str = "docker.io/restic/restic:1";
const BEFORE: Option<u64> = Some(1);
const RESTORED: Option<u64> = Some(2);

fn image(name: &str, content: &str) -> SavedImage {
    let digest = digest_of(content.as_bytes());
    let layers = vec![SavedLayer { digest: digest.clone(), size: 1 }];
    SavedImage { id: digest, names: BTreeSet::from([name.to_owned()]), layers, ..SavedImage::default() }
}

fn store(id: &str) -> StoreIdentity {
    StoreIdentity { id: id.to_owned(), architecture: "amd64".to_owned() }
}

/// A pod of the namespace `shop` on the node `agent` names the image.
fn demand(name: &str) -> Demand {
    let mut demand = Demand { restic: Some(RESTIC.to_owned()), ..Demand::default() };
    demand.names.insert(RESTIC.to_owned(), BTreeMap::new());
    let spec = json!({"nodeName": "agent", "containers": [{"image": name}]});
    demand.add(&serde_json::from_value(json!({"metadata": {"namespace": "shop"}, "spec": spec})).unwrap());
    demand
}

fn report(node: &str, store_id: &str, images: &[SavedImage]) -> (String, Result<Report, String>) {
    let inventory = Inventory { store: store(store_id), ..Inventory::default() };
    let report = Report { is_server: node == "server", inventory, images: images.to_vec(), ..Report::default() };
    (node.to_owned(), Ok(report))
}

fn catalog(name: &str, nodes: &[(&str, SavedImage)]) -> Catalog {
    let reports = nodes.iter().map(|(node, image)| report(node, "old", std::slice::from_ref(image))).collect();
    Catalog::default().renew(&demand(name), &reports, BEFORE).0
}

fn request(name: &str) -> ImageRequest {
    ImageRequest { store: store("new"), name: name.to_owned(), namespace: "shop".to_owned(), ..ImageRequest::default() }
}

/// The node `other` has taken over the pod, after a restore that no other node has survived.
fn takeover() -> Circumstances<'static> {
    Circumstances {
        node: "other",
        has_pod: true,
        was_revoked: false,
        is_restic: false,
        incarnation: RESTORED,
        connected: &[],
    }
}

#[test]
fn every_kind_of_workload_names_its_images() {
    let pod = json!({"containers": [{"image": "app:1"}, {"image": "coracle.local/hello"}],
        "initContainers": [{"image": "cluster.coracle.local/shop/app"}],
        "volumes": [{"name": "plain"}, {"image": {"reference": "data"}}], "nodeName": "agent"});
    let cron_job = json!({"spec": {"jobTemplate": {"spec": {"template": {"spec": pod}}}}});
    let mirror = json!({"metadata": {"annotations": {"kubernetes.io/config.mirror": "x"}}, "spec": pod});
    for workload in [cron_job, mirror] {
        let mut demand = Demand::default();
        demand.add(&serde_json::from_value(workload).unwrap());
        assert_eq!(demand.names.keys().collect::<Vec<_>>(), [APP, "docker.io/library/data:latest"]);
        assert!(demand.names[APP].is_empty());
    }
}

#[test]
fn a_copy_stays_until_its_store_has_lost_it_or_nothing_names_it() {
    let first = catalog(APP, &[("agent", image(APP, "app"))]);
    let kept = |name: &str, reports: Reports| {
        let (next, omitted) = first.renew(&demand(name), &reports, RESTORED);
        assert_eq!(omitted, [""; 0]);
        next.copies.iter().map(|copy| copy.node.clone()).collect::<Vec<_>>()
    };
    assert_eq!(kept(APP, [("agent".to_owned(), Err("offline".to_owned()))].into()), ["agent"]);
    assert_eq!(kept(APP, [report("agent", "blank", &[])].into()), ["agent"]);
    assert_eq!(kept(APP, [report("agent", "blank", &[image(APP, "newer")])].into()), ["agent"]);
    assert_eq!(kept(APP, [report("server", "blank", &[])].into()), ["agent"]);
    assert_eq!(kept(APP, [report("server", "blank", &[image(APP, "newer")])].into()), ["server"]);
    assert!(kept(APP, [report("agent", "old", &[])].into()).is_empty());
    assert!(kept("other:1", [report("agent", "blank", &[])].into()).is_empty());
}

#[test]
fn what_a_point_lacks_is_named() {
    let omitted = |reports: Reports| Catalog::default().renew(&demand(APP), &reports, BEFORE).1.join("\n");
    let offline = omitted([("agent".to_owned(), Err("offline".to_owned()))].into());
    assert_eq!(offline, format!("node agent did not provide {APP:?}, which it may have imported: offline"));
    let agent = || report("agent", "old", &[image(RESTIC, "restic")]);
    assert!(omitted([agent(), report("server", "old", &[])].into()).starts_with("no server has the image"));
    assert_eq!(omitted([agent()].into()), "");
}

#[test]
fn one_node_cannot_fill_the_destination() {
    let mut huge = image(APP, "huge");
    huge.layers[0].size = MAX_LAYER_BYTES;
    let reports = [report("server", "old", &[image(RESTIC, "restic"), huge.clone()]), report("agent", "old", &[huge])];
    let (catalog, omitted) = Catalog::default().renew(&demand(APP), &reports.into(), BEFORE);
    assert_eq!(catalog.named(APP).map(|copy| copy.node.as_str()).collect::<Vec<_>>(), ["agent"]);
    assert!(omitted[0].starts_with("the imported images of node server exceed 20 GiB"), "{omitted:?}");
}

#[test]
fn the_nodes_together_cannot_overflow_the_index() {
    let mut layered = image(APP, "app");
    layered.layers = vec![layered.layers[0].clone(); 400];
    let mut reports: Reports =
        (0..40).map(|number| report(&format!("a{number}"), "old", std::slice::from_ref(&layered))).collect();
    reports.extend([report("server", "old", &[image(APP, "small")])]);
    let (catalog, omitted) = Catalog::default().renew(&demand(APP), &reports, BEFORE);
    assert_eq!(catalog.named(APP).map(|copy| copy.node.as_str()).collect::<Vec<_>>(), ["server"]);
    assert_eq!(omitted.len(), 40);
}

#[test]
fn the_copy_of_a_revoked_node_shadows_no_registry_on_its_successor() {
    let digested = format!("docker.io/library/app@{}", digest_of(b"manifest"));
    let mut planted = image(APP, "planted");
    planted.names.insert(digested.clone());
    let catalog = catalog(APP, &[("agent", planted)]);
    let now = Circumstances { node: "agent", was_revoked: true, incarnation: BEFORE, ..takeover() };
    let offer = catalog.offer(&request(APP), &now).unwrap();
    assert!(offer.is_last_resort);
    assert_eq!(offer.image.names, BTreeSet::from([APP.to_owned()]));
    assert_eq!(catalog.offer(&request(&digested), &now), None);
}

#[test]
fn a_node_gets_its_own_image_only_into_another_store() {
    let catalog = catalog(APP, &[("agent", image(APP, "own")), ("server", image(APP, "different"))]);
    let now = Circumstances { node: "agent", has_pod: false, incarnation: BEFORE, ..takeover() };
    assert_eq!(catalog.offer(&request(APP), &now), Some(Offer { image: image(APP, "own"), is_last_resort: false }));
    assert_eq!(catalog.offer(&ImageRequest { store: store("old"), ..request(APP) }, &now), None);
    let arm = StoreIdentity { architecture: "arm64".to_owned(), ..store("new") };
    assert_eq!(catalog.offer(&ImageRequest { store: arm, ..request(APP) }, &now), None);
}

#[test]
fn restic_never_passes_from_an_agent_to_another_node() {
    let now = Circumstances { is_restic: true, ..takeover() };
    let planted = ("agent", image(RESTIC, "planted"));
    assert_eq!(catalog(RESTIC, std::slice::from_ref(&planted)).offer(&request(RESTIC), &now), None);
    let both = catalog(RESTIC, &[planted, ("server", image(RESTIC, "restic"))]);
    for node in ["other", "agent"] {
        let offer = both.offer(&request(RESTIC), &Circumstances { node, ..now });
        assert_eq!(offer, Some(Offer { image: image(RESTIC, "restic"), is_last_resort: false }));
    }
}

#[test]
fn an_agents_image_passes_only_with_its_pods_after_a_restore() {
    let mut claimed = image(APP, "app");
    claimed.names.insert(RESTIC.to_owned());
    let mut catalog = catalog(APP, &[("agent", claimed.clone())]);

    let offer = catalog.offer(&request(APP), &takeover()).unwrap();
    assert!(offer.is_last_resort);
    assert_eq!(offer.image.layers, claimed.layers);
    assert_eq!(offer.image.names, BTreeSet::from([APP.to_owned()]));
    assert_ne!(offer.image.id, claimed.id);

    let connected = ["agent".to_owned()];
    for now in [
        Circumstances { has_pod: false, ..takeover() },
        Circumstances { incarnation: BEFORE, ..takeover() },
        Circumstances { connected: &connected, ..takeover() },
    ] {
        assert_eq!(catalog.offer(&request(APP), &now), None);
    }
    assert_eq!(catalog.offer(&ImageRequest { namespace: "kube-system".to_owned(), ..request(APP) }, &takeover()), None);
    catalog.pulled.insert(APP.to_owned());
    assert_eq!(catalog.offer(&request(APP), &takeover()), None);
}

#[test]
fn only_a_server_vouches_for_a_digest() {
    let name = format!("docker.io/library/app@{}", digest_of(b"manifest"));
    let offer = |node| catalog(&name, &[(node, image(&name, "app"))]).offer(&request(&name), &takeover());
    assert_eq!(offer("agent"), None);
    assert_eq!(offer("server").unwrap().image, image(&name, "app"));
}

#[test]
fn nodes_that_disagree_pass_nothing_on() {
    for second in ["server", "second-agent"] {
        let offer = |content| {
            catalog(APP, &[("agent", image(APP, "app")), (second, image(APP, content))])
                .offer(&request(APP), &takeover())
        };
        assert!(offer("app").is_some());
        assert_eq!(offer("different"), None);
    }
}

#[test]
fn a_second_new_machine_gets_the_image_of_a_deleted_node_too() {
    let first = catalog(APP, &[("agent", image(APP, "app"))]);
    let taken_over = first.offer(&request(APP), &takeover()).unwrap().image;
    let reports = [report("server", "blank", std::slice::from_ref(&taken_over))].into();
    let next = first.renew(&demand(APP), &reports, RESTORED).0;
    assert_eq!(next.offer(&request(APP), &takeover()).unwrap().image, taken_over);
    assert_eq!(first.renew(&demand(APP), &reports, BEFORE).0.copies.len(), 1);
}

#[test]
fn a_node_of_an_older_version_causes_at_most_advice() {
    let advice = |server: (String, Result<Report, String>)| {
        let reports: Reports = [("agent".to_owned(), Err(OLDER_VERSION.to_owned())), server].into();
        let (catalog, omitted) = Catalog::default().renew(&demand(APP), &reports, BEFORE);
        assert_eq!(omitted, [""; 0]);
        catalog.advice(&demand(APP), &reports).join("\n")
    };
    assert!(advice(report("server", "old", &[])).starts_with("node agent runs an older version"));
    assert_eq!(advice(report("server", "old", &[image(APP, "app")])), "");
    let mut has_pulled = report("server", "old", &[]);
    has_pulled.1.as_mut().unwrap().inventory.pulled.insert(APP.to_owned());
    assert_eq!(advice(has_pulled), "");
}

#[test]
fn after_a_restore_an_older_catalog_provides_what_the_newest_has_dropped() {
    let offer = |mut newest: Catalog, incarnation| {
        newest.adopt(catalog(APP, &[("server", image(APP, "older"))]), incarnation);
        newest.offer(&request(APP), &takeover()).map(|offer| offer.image)
    };
    assert_eq!(offer(Catalog::default(), RESTORED), Some(image(APP, "older")));
    assert_eq!(offer(Catalog::default(), BEFORE), None);
    assert_eq!(offer(catalog(APP, &[("server", image(APP, "newer"))]), RESTORED), Some(image(APP, "newer")));
}

#[test]
fn a_revision_and_the_beginning_of_an_id_name_an_image() {
    let id = image(APP, "app").id;
    let spec = json!({"nodeName": "agent", "containers": [{"image": "app:1"}, {"image": id.get(7..19)}]});
    let mut demand = Demand::default();
    demand.add(&Workload::of_revision(json!({"data": {"spec": spec}}).to_string().as_bytes()));
    assert!(demand.has(APP) && demand.has(&id) && !demand.has(&image(APP, "other").id));
    assert_eq!(demand.used_on("agent").count(), 0);
    let catalog = catalog(APP, &[("server", image(APP, "app"))]);
    for written in [&id[7..19], &id[..19]] {
        assert_eq!(catalog.resolve(&full_name(written).unwrap()), Some(id.as_str()));
    }
}
