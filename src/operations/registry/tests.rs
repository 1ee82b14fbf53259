//! The registry as its clients and the other servers see it.

use std::collections::BTreeSet;
use std::fs;

use bytes::Bytes;
use coracle_apimachinery::body::Body;
use coracle_common::cluster_images::{BASE, MAX_MANIFEST};
use coracle_common::findings::Findings;
use futures::{StreamExt, stream};
use jiff::{SignedDuration, Timestamp};
use serde_json::json;
use tokio_util::task::AbortOnDropHandle;

use crate::catalog::{Catalog, Push};
use crate::files::Folder;
use crate::partial::PIECE;
use crate::references::{Blob, OCI_INDEX, References};
use crate::retention::{self, Urgency};
use crate::room::{Limits, MAX_FILES, Usage};
use crate::testing::{Cluster, IMAGE, descriptor, digest, eventually, manifest};
use crate::uploads::MAX_UPLOADS;

#[path = "removal_tests.rs"]
mod removal;

fn index(children: &[&str]) -> String {
    let manifests: Vec<_> = children.iter().map(|child| descriptor(IMAGE, child)).collect();
    json!({"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": manifests}).to_string()
}

fn start_upkeep(cluster: &Cluster, server: usize) -> (Findings, AbortOnDropHandle<()>) {
    let findings = Findings::default();
    (findings.clone(), AbortOnDropHandle::new(coracle_tasks::spawn(cluster.servers[server].clone().keep(findings))))
}

#[tokio::test]
async fn an_image_becomes_visible_only_when_a_majority_has_its_files() {
    let cluster = Cluster::new(3).await;
    cluster.network.lock().down = [1, 2].into();
    let refusal = cluster.push(0, "v1", "layer").await.expect(503).text();
    assert!(refusal.contains("must be on 2 servers, but only 1"), "{refusal}");
    cluster.manifest("v1").await.expect(404);

    cluster.network.lock().down = [2].into();
    cluster.push(0, "v1", "layer").await.expect(201);
    assert!(cluster.file(1, Folder::Blobs, "layer").exists());
    assert!(!cluster.file(2, Folder::Blobs, "layer").exists());

    cluster.network.lock().down = [0].into();
    assert_eq!(cluster.blob(2, "layer").await.text(), "layer");
    let read = cluster.call(2, "GET shop/web/manifests/v1", "").await;
    assert_eq!(read.text(), manifest("layer"));
    assert_eq!(read.header("content-type"), IMAGE);
    // The server that is down may have it.
    cluster.blob(2, "unknown").await.expect(503);
}

#[tokio::test]
async fn a_client_is_told_to_repeat_an_upload_whose_only_server_has_failed() {
    let cluster = Cluster::new(3).await;
    cluster.upload(0, "{}").await.expect(201);
    cluster.upload(1, "layer").await.expect(201);
    cluster.network.lock().down = [0].into();
    let refusal = cluster.call(1, "PUT shop/web/manifests/v1", &manifest("layer")).await.expect(400).text();
    assert!(refusal.contains("MANIFEST_BLOB_UNKNOWN"), "{refusal}");
    cluster.call(1, &format!("HEAD shop/web/blobs/{}", digest("{}")), "").await.expect(404);
    cluster.push(1, "v1", "layer").await.expect(201);
}

#[tokio::test]
async fn a_manifest_needs_what_it_refers_to() {
    let cluster = Cluster::new(1).await;
    cluster.upload(0, "{}").await.expect(201);
    let put = async |body: &str| cluster.call(0, "PUT shop/web/manifests/v1", body).await;
    assert!(put(&manifest("layer")).await.expect(400).text().contains("MANIFEST_BLOB_UNKNOWN"));
    cluster.upload(0, "layer").await.expect(201);
    assert!(
        put(&manifest("layer").replace("\"size\":5", "\"size\":4")).await.expect(400).text().contains("SIZE_INVALID")
    );
    assert!(put(&index(&[&manifest("layer")])).await.expect(400).text().contains("MANIFEST_BLOB_UNKNOWN"));
    assert!(cluster.push(0, &digest("other").to_string(), "layer").await.expect(400).text().contains("DIGEST_INVALID"));
    cluster.call(0, "GET shop/web/tags/list", "").await.expect(404);
}

#[tokio::test]
async fn a_namespace_sees_no_blob_of_another_or_of_its_predecessor() {
    let cluster = Cluster::new(1).await;
    cluster.push(0, "v1", "secret").await.expect(201);
    cluster.call(0, &format!("HEAD other/web/blobs/{}", digest("secret")), "").await.expect(404);
    cluster
        .call(0, &format!("POST other/web/blobs/uploads/?mount={}&from=shop/web", digest("secret")), "")
        .await
        .expect(202);
    cluster.call(0, &format!("POST shop/api/blobs/uploads/?mount={}", digest("secret")), "").await.expect(201);
    cluster.call(0, "GET shop/../other/manifests/v1", "").await.expect(400);

    let (former, trashed) = (cluster.shop(), cluster.file(0, Folder::Trash, "{}"));
    cluster.store("core/namespaces/shop", &json!({"metadata": {"name": "shop", "uid": "2"}})).await;
    cluster.manifest("v1").await.expect(404);
    cluster.blob(0, "secret").await.expect(404);
    cluster.servers[0].collect_records(&former, Urgency::Routine).await.unwrap();
    cluster.servers[0].sweep(&former, Urgency::Routine).await.unwrap();
    assert!(trashed.exists());
    let expire = |_: &crate::Registry, catalog: &mut Catalog| {
        catalog.expire_tombstones(Timestamp::MAX, false);
        Ok(())
    };
    cluster.servers[0].change(&former, std::sync::Arc::new(expire)).await.unwrap();
    assert!(!crate::has_images(cluster.servers[0].backend.store()));
}

#[tokio::test]
async fn an_interrupted_upload_resumes_by_its_digest_and_continues_through_any_server() {
    let cluster = Cluster::new(2).await;
    let start = format!("POST shop/web/blobs/uploads/?resume={}", digest("abcdef"));
    let location = cluster.call(0, &start, "").await.expect(202).location().to_owned();
    let broken = Body::stream(stream::iter([Ok(Bytes::from("abcd")), Err("reset".into())]));
    cluster.send(0, &format!("PATCH {location}"), &[], broken).await.expect(408);
    cluster.servers[0].partials.forget_idle();
    assert_eq!(cluster.call(0, &start, "").await.header("coracle-upload-length"), "4");

    let put = format!("PUT {location}?digest={}", digest("abcdef"));
    let early = cluster.send(1, &put, &[("content-range", "2-5")], Body::full("cdef")).await.expect(416);
    assert_eq!(early.header("range"), "0-3");
    cluster.send(1, &put, &[("content-range", "4-5")], Body::full("ef")).await.expect(201);
    assert_eq!(cluster.blob(0, "abcdef").await.text(), "abcdef");
    let range = format!("GET shop/web/blobs/{}", digest("abcdef"));
    assert_eq!(cluster.send(1, &range, &[("range", "bytes=3-")], Body::empty()).await.expect(206).text(), "def");
}

#[tokio::test]
async fn a_new_request_takes_over_from_a_client_that_has_vanished() {
    let cluster = Cluster::new(1).await;
    let (first, whole) = ("x".repeat(PIECE), "x".repeat(PIECE + 1));
    let start = cluster.call(0, &format!("POST shop/web/blobs/uploads/?resume={}", digest(&whole)), "").await;
    let silent = Body::stream(stream::iter([Ok(Bytes::from(first))]).chain(stream::pending()));
    let patch = format!("PATCH {}", start.location());
    let second = async {
        let file = cluster.file(0, Folder::Partial, &whole);
        eventually("the first part is written", || file.metadata().unwrap().len() == PIECE as u64).await;
        cluster.call(0, &format!("PUT {}?digest={}", start.location(), digest(&whole)), "x").await
    };
    let (first, second) = tokio::join!(cluster.send(0, &patch, &[], silent), second);
    first.expect(409);
    second.expect(201);
}

#[tokio::test]
async fn content_with_another_digest_is_not_kept() {
    let cluster = Cluster::new(1).await;
    cluster.call(0, &format!("POST shop/web/blobs/uploads/?digest={}", digest("good")), "evil").await.expect(400);
    cluster.blob(0, "good").await.expect(404);
    assert_eq!(cluster.servers[0].measure(&cluster.shop()).unwrap().files, 0);
}

#[tokio::test]
async fn a_damaged_file_is_never_sent_whole_and_is_replaced() {
    let cluster = Cluster::new(2).await;
    cluster.push(0, "v1", "layer").await.expect(201);
    let (file, _upkeep) = (cluster.file(0, Folder::Blobs, "layer"), start_upkeep(&cluster, 0));
    fs::write(&file, "lAyer").unwrap();
    assert_eq!(cluster.blob(0, "layer").await.body, None);
    eventually("the file is fetched again", || fs::read(&file).is_ok_and(|bytes| bytes == b"layer")).await;
}

#[tokio::test]
async fn a_server_that_missed_a_push_catches_up_and_only_then_lets_the_others_leave() {
    let cluster = Cluster::new(3).await;
    cluster.network.lock().down = [2].into();
    cluster.push(0, "v1", "layer").await.expect(201);
    cluster.network.lock().down = [1].into();
    assert_eq!(cluster.servers[2].check_removal(0).await.unwrap_err().code(), 409);
    cluster.servers[2].check_removal(1).await.unwrap();

    let _upkeep = start_upkeep(&cluster, 2);
    for content in ["{}", "layer", &manifest("layer")] {
        eventually("the file arrives", || cluster.file(2, Folder::Blobs, content).exists()).await;
    }
    cluster.servers[2].check_removal(0).await.unwrap();
}

#[tokio::test]
async fn lost_files_are_a_finding_until_the_image_is_pushed_again() {
    let cluster = Cluster::new(1).await;
    cluster.push(0, "v1", "layer").await.expect(201);
    fs::remove_file(cluster.file(0, Folder::Blobs, "layer")).unwrap();
    cluster.call(0, "HEAD shop/web/manifests/v1", "").await.expect(404);
    cluster.send(0, "HEAD shop/web/manifests/v1", &[("coracle-pod", "shop/p")], Body::empty()).await.expect(200);
    fs::remove_dir_all(&cluster.servers[0].files.root).unwrap();
    assert!(cluster.manifest("v1").await.expect(404).text().contains("push it again"));
    let (findings, _upkeep) = start_upkeep(&cluster, 0);
    eventually("a finding", || findings.list().iter().any(|it| it.what.contains("cluster.coracle.local/shop/web:v1")))
        .await;
    cluster.push(0, "v1", "layer").await.expect(201);
    eventually("no finding", || findings.list().is_empty()).await;
}

#[tokio::test]
async fn the_quota_refuses_a_push_until_an_image_is_neither_tagged_nor_used() {
    let cluster = Cluster::new(1).await;
    let [first, second] = ["1", "2"].map(|text| text.repeat(6000));
    cluster.network.lock().limits = [("_others.images".to_owned(), 1), ("shop.images".to_owned(), 10_000)].into();
    cluster.push(0, "v1", &first).await.expect(201);
    assert!(cluster.push(0, "v2", &second).await.expect(403).text().contains("`shop.images`"));
    cluster.call(0, &format!("POST other/web/blobs/uploads/?digest={}", digest("ab")), "ab").await.expect(403);

    let image = format!("localhost:5000/web@{}", digest(&manifest(&first)));
    cluster.store("apps/replicasets/other/old", &json!({"spec": {"image": image}})).await;
    cluster.push(0, "v1", "small").await.expect(201);
    cluster.push(0, "v2", &second).await.expect(403);
    cluster.blob(0, &first).await.expect(200);

    cluster.store("apps/replicasets/other/old", &json!({})).await;
    cluster.push(0, "v2", &second).await.expect(201);
    cluster.blob(0, &first).await.expect(404);
}

#[tokio::test]
async fn uploads_to_several_servers_share_one_quota() {
    let cluster = Cluster::new(2).await;
    let layers = ["1", "2"].map(|text| text.repeat(6000));
    cluster.network.lock().limits = [("shop.images".to_owned(), 10_000)].into();
    cluster.upload(0, "{}").await.expect(201);
    cluster.upload(0, &layers[0]).await.expect(201);
    cluster.upload(1, &layers[1]).await.expect(201);
    let layers = layers.map(|layer| descriptor("l", &layer));
    let both = json!({"schemaVersion": 2, "mediaType": IMAGE, "config": descriptor("c", "{}"), "layers": layers});
    cluster.call(0, "PUT shop/web/manifests/v1", &both.to_string()).await.expect(403);
}

#[tokio::test]
async fn a_restored_record_brings_its_files_back_from_the_trash_and_an_unfinished_push_is_left_alone() {
    let cluster = Cluster::new(1).await;
    cluster.push(0, "v1", "layer").await.expect(201);
    cluster.upload(0, "pending").await.expect(201);
    let snapshot = Catalog::read(cluster.servers[0].backend.store(), &cluster.shop()).unwrap();
    cluster.call(0, &format!("DELETE shop/web/manifests/{}", digest(&manifest("layer"))), "").await.expect(202);
    cluster.manifest("v1").await.expect(404);
    cluster.servers[0].sweep(&cluster.shop(), Urgency::Routine).await.unwrap();
    assert!(cluster.file(0, Folder::Trash, "layer").exists());
    let restore = move |_: &crate::Registry, catalog: &mut Catalog| {
        (catalog.manifests, catalog.tags) = (snapshot.manifests.clone(), snapshot.tags.clone());
        catalog.tombstones.clear();
        Ok(())
    };
    cluster.servers[0].change(&cluster.shop(), std::sync::Arc::new(restore)).await.unwrap();
    cluster.servers[0].reclaim(&cluster.shop(), Urgency::Unfinished).await.unwrap();
    assert_eq!(cluster.blob(0, "layer").await.text(), "layer");
    assert!(cluster.file(0, Folder::Blobs, "pending").exists());
}

#[tokio::test]
async fn children_and_referrers_stay_with_their_image_and_a_replaced_one_stays_a_day() {
    let cluster = Cluster::new(1).await;
    let child = manifest("arm");
    cluster.push(0, &digest(&child).to_string(), "arm").await.expect(201);
    cluster.call(0, "PUT shop/web/manifests/v1", &index(&[&child])).await.expect(201);
    let signature = json!({"schemaVersion": 2, "mediaType": IMAGE, "config": descriptor("c", "{}"), "subject": descriptor(IMAGE, &child)});
    let signature = signature.to_string();
    cluster.call(0, &format!("PUT shop/web/manifests/{}", digest(&signature)), &signature).await.expect(201);
    let referrers = cluster.call(0, &format!("GET shop/web/referrers/{}", digest(&child)), "").await.json();
    assert_eq!(referrers["manifests"][0]["artifactType"], "c");
    cluster.call(0, &format!("DELETE shop/web/manifests/{}", digest(&child)), "").await.expect(403);

    let unneeded = |hours| {
        let catalog = Catalog::read(cluster.servers[0].backend.store(), &cluster.shop()).unwrap();
        let then = Timestamp::now() + SignedDuration::from_hours(hours);
        retention::unneeded(&catalog, &BTreeSet::new(), Urgency::Routine, then).len()
    };
    assert_eq!(unneeded(25), 0);
    let replaced = cluster.push(0, "v1", "new").await.expect(201);
    assert_eq!(replaced.header("coracle-previous-digest"), digest(&index(&[&child])).to_string());
    assert_eq!(unneeded(23), 0);
    assert_eq!(unneeded(25), 3);
}

#[tokio::test]
async fn concurrent_pushes_to_all_servers_lose_no_tag() {
    let cluster = Cluster::new(3).await;
    let tags: Vec<String> = (0..9).map(|number| format!("v{number}")).collect();
    let pushes = tags.iter().enumerate().map(|(number, tag)| cluster.push(number % 3, tag, tag));
    for reply in futures::future::join_all(pushes).await {
        reply.expect(201);
    }
    let page = cluster.call(1, "GET shop/web/tags/list?n=3&last=v1", "").await;
    assert_eq!(page.json(), json!({"name": "shop/web", "tags": ["v2", "v3", "v4"]}));
    assert!(page.header("link").contains("tags/list?n=3&last=v4>"));
    let listing = cluster.call(2, "GET _images", "").await.json();
    assert_eq!(listing["namespaces"][0]["images"].as_array().unwrap().len(), 9);
    assert_eq!(listing["namespaces"][0]["used"], 2 + 9 * (2 + manifest("v1").len()));
}

#[tokio::test]
async fn a_manifest_and_the_records_of_a_namespace_are_bounded() {
    let cluster = Cluster::new(1).await;
    cluster.call(0, "PUT shop/web/manifests/v1", &" ".repeat(MAX_MANIFEST + 1)).await.expect(413);

    let fill = |count: usize, layers: usize, is_tagged: bool| {
        let mut catalog = Catalog::default();
        for number in 0..count {
            let manifest = Blob { digest: digest(&if is_tagged { 0 } else { number }.to_string()), size: 1 };
            let references = References { blobs: vec![manifest.clone(); layers], ..References::default() };
            let push =
                Push { repository: "web".to_owned(), tag: is_tagged.then(|| number.to_string()), manifest, references };
            catalog.add(&push, Timestamp::now()).unwrap();
        }
        catalog.check_limits(&Catalog::default(), &cluster.shop(), u64::MAX).map_err(|error| error.to_string())
    };
    assert_eq!(fill(2000, 1, false), Ok(()));
    assert!(fill(2001, 1, false).unwrap_err().contains("2000 manifests"));
    assert!(fill(2001, 1, true).unwrap_err().contains("2000 tags"));
    assert!(fill(100, 1000, false).unwrap_err().contains("bytes in the records"));
}

#[tokio::test]
async fn the_files_and_the_unfinished_uploads_of_a_namespace_are_bounded() {
    let cluster = Cluster::new(1).await;
    let start = async || cluster.call(0, "POST shop/web/blobs/uploads/", "").await;
    let first = start().await.expect(202);
    for _ in 1..MAX_UPLOADS {
        start().await.expect(202);
    }
    start().await.expect(429);
    let (_, name) = first.location().rsplit_once('-').unwrap();
    let oldest = cluster.servers[0].files.path(&cluster.shop(), Folder::Partial, name);
    fs::File::open(&oldest).unwrap().set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
    start().await.expect(202);
    assert!(!oldest.exists());

    let too_many = Usage { bytes: 0, files: MAX_FILES };
    let refusal = cluster.servers[0].make_room(&cluster.shop(), too_many, Limits::QuotaAndDisk).await.err().unwrap();
    assert!(refusal.to_string().contains("20000 layers"), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn slow_downloads_of_one_namespace_delay_no_other_and_end() {
    let cluster = Cluster::new(1).await;
    let large = "x".repeat(3 * PIECE);
    cluster.push(0, "v1", "layer").await.expect(201);
    cluster.upload(0, &large).await.expect(201);
    let path = format!("{BASE}/shop/web/blobs/{}", digest(&large));
    let mut unread = Vec::new();
    for _ in 0..crate::NAMESPACE_TRANSFERS {
        unread.push(cluster.servers[0].clone().respond(path.clone(), http::Request::new(Body::empty())).await);
    }
    cluster.blob(0, "layer").await.expect(429);
    cluster.manifest("v1").await.expect(200);
    cluster.call(0, "POST other/web/blobs/uploads/", "").await.expect(202);
    tokio::time::sleep(std::time::Duration::from_secs(200)).await;
    cluster.blob(0, "layer").await.expect(200);
}

#[tokio::test(start_paused = true)]
async fn slow_readers_of_a_manifest_do_not_delay_the_start_of_pods() {
    let cluster = Cluster::new(1).await;
    cluster.push(0, "v1", "layer").await.expect(201);
    let padded = manifest("layer") + &" ".repeat(3 * PIECE);
    cluster.call(0, "PUT shop/web/manifests/large", &padded).await.expect(201);
    let path = format!("{BASE}/shop/web/manifests/large");
    let mut unread = Vec::new();
    for _ in 0..crate::NAMESPACE_LOOKUPS {
        unread.push(cluster.servers[0].clone().respond(path.clone(), http::Request::new(Body::empty())).await);
    }
    cluster.manifest("v1").await.expect(429);
    cluster.call(0, "HEAD shop/web/manifests/v1", "").await.expect(200);
}

#[tokio::test]
async fn a_tag_too_many_costs_no_replaced_image() {
    let cluster = Cluster::new(1).await;
    for layer in ["replaced", "current"] {
        cluster.push(0, "v1", layer).await.expect(201);
    }
    let fill = |_: &crate::Registry, catalog: &mut Catalog| {
        let tag = catalog.tags.values().next().unwrap().clone();
        catalog.tags.extend((1..2000).map(|number| (("web".to_owned(), number.to_string()), tag.clone())));
        Ok(())
    };
    cluster.servers[0].change(&cluster.shop(), std::sync::Arc::new(fill)).await.unwrap();

    assert!(cluster.push(0, "another", "current").await.text().contains("2000 tags"));

    cluster.manifest(digest(&manifest("replaced"))).await.expect(200);
}

#[tokio::test]
async fn room_is_made_from_the_trash_first_and_not_at_all_for_a_push_that_cannot_fit() {
    let cluster = Cluster::new(1).await;
    let [trashed, replaced, current, new] = ["1", "2", "3", "4"].map(|text| text.repeat(3000));
    cluster.network.lock().limits = [("shop.images".to_owned(), 12_000)].into();
    for layer in [&trashed, &replaced, &current] {
        cluster.push(0, "v1", layer).await.expect(201);
    }
    cluster.call(0, &format!("DELETE shop/web/manifests/{}", digest(&manifest(&trashed))), "").await.expect(202);
    cluster.servers[0].sweep(&cluster.shop(), Urgency::Routine).await.unwrap();

    cluster.upload(0, &"5".repeat(9000)).await.expect(403);
    let huge = Usage { bytes: u64::MAX / 2, files: 0 };
    let refusal = cluster.servers[0].make_room(&cluster.shop(), huge, Limits::Disk).await.err().unwrap();
    assert_eq!(refusal.into_response().status(), 507);
    assert!(cluster.file(0, Folder::Trash, &trashed).exists());

    cluster.push(0, "v2", &new).await.expect(201);
    assert!(!cluster.file(0, Folder::Trash, &trashed).exists());
    cluster.manifest(digest(&manifest(&replaced))).await.expect(200);
}
