//! Removed and purged images.

use coracle_common::cluster_images::Purge;

use super::*;

async fn purge(cluster: &Cluster, method: &str, reference: impl std::fmt::Display) -> Purge {
    let reply = cluster.call(0, &format!("{method} shop/web/purges/{reference}"), "").await;
    serde_json::from_value(reply.expect(200).json()).unwrap()
}

fn has(cluster: &Cluster, server: usize, content: &str) -> bool {
    Folder::ALL.into_iter().any(|folder| cluster.file(server, folder, content).exists())
}

#[tokio::test]
async fn no_server_serves_a_removed_image_until_its_content_is_pushed_again() {
    let cluster = Cluster::new(2).await;
    for tag in ["v1", "latest"] {
        cluster.push(0, tag, "secret").await.expect(201);
    }
    cluster.push(0, "other", "layer").await.expect(201);
    cluster.call(0, "DELETE shop/web/manifests/latest", "").await.expect(202);
    cluster.blob(1, "secret").await.expect(200);

    let (image, layer) = (digest(&manifest("secret")), digest("secret"));
    cluster.store("apps/replicasets/shop/old", &json!({"spec": {"image": format!("web@{image}")}})).await;
    cluster.call(0, "DELETE shop/web/manifests/v1", "").await.expect(202);
    for server in [0, 1] {
        for path in [format!("manifests/{image}"), format!("blobs/{image}"), format!("blobs/{layer}")] {
            for method in ["GET", "HEAD"] {
                cluster.call(server, &format!("{method} shop/web/{path}"), "").await.expect(404);
            }
        }
        cluster.call(server, &format!("POST shop/api/blobs/uploads/?mount={layer}"), "").await.expect(202);
        cluster.blob(server, "{}").await.expect(200);
    }
    cluster.call(0, &format!("POST shop/web/blobs/uploads/?digest={layer}"), "guess").await.expect(400);
    cluster.call(1, "PUT shop/api/manifests/v1", &manifest("secret")).await.expect(400);
    cluster.blob(0, "secret").await.expect(404);

    cluster.push(1, "v1", "secret").await.expect(201);
    assert_eq!(cluster.blob(0, "secret").await.text(), "secret");
}

#[tokio::test]
async fn the_image_of_a_moved_tag_is_served_until_it_is_collected_and_can_then_be_purged() {
    let cluster = Cluster::new(1).await;
    for layer in ["old", "new"] {
        cluster.push(0, "v1", layer).await.expect(201);
    }
    let old = digest(&manifest("old"));
    cluster.manifest(&old).await.expect(200);
    cluster.servers[0].collect_records(&cluster.shop(), Urgency::Untagged).await.unwrap();
    cluster.servers[0].sweep(&cluster.shop(), Urgency::Routine).await.unwrap();
    cluster.blob(0, "old").await.expect(404);
    assert!(has(&cluster, 0, "old"));

    assert_eq!(purge(&cluster, "GET", "v1").await.earlier, [format!("web@{old}")]);
    purge(&cluster, "POST", &old).await;
    assert!(!has(&cluster, 0, "old"));
    cluster.blob(0, "new").await.expect(200);
}

#[tokio::test]
async fn an_index_takes_the_children_that_nothing_else_keeps() {
    let cluster = Cluster::new(1).await;
    let [own, shared, tagged] = ["own", "shared", "tagged"].map(manifest);
    for layer in ["own", "shared"] {
        cluster.push(0, &digest(&manifest(layer)).to_string(), layer).await.expect(201);
    }
    cluster.push(0, "tagged", "tagged").await.expect(201);
    cluster.call(0, "PUT shop/web/manifests/v1", &index(&[&own, &shared, &tagged])).await.expect(201);
    cluster.call(0, "PUT shop/web/manifests/v2", &index(&[&shared])).await.expect(201);
    cluster.call(0, "DELETE shop/web/manifests/v1", "").await.expect(202);
    for (layer, status) in [("own", 404), ("shared", 200), ("tagged", 200)] {
        cluster.manifest(digest(&manifest(layer))).await.expect(status);
        cluster.blob(0, layer).await.expect(status);
    }
    for (content, status) in [(index(&[&own, &shared, &tagged]), 202), (own, 202), (manifest("unknown"), 404)] {
        cluster.call(0, &format!("DELETE shop/web/manifests/{}", digest(&content)), "").await.expect(status);
    }
}

#[tokio::test]
async fn a_purge_erases_the_files_of_one_image_also_on_a_server_that_was_away() {
    let cluster = Cluster::new(3).await;
    for (tag, layer) in [("v1", "secret"), ("v2", "kept"), ("v3", "removed")] {
        cluster.push(2, tag, layer).await.expect(201);
    }
    for tag in ["v1", "v3"] {
        cluster.call(0, &format!("DELETE shop/web/manifests/{tag}"), "").await.expect(202);
    }
    cluster.servers[2].sweep(&cluster.shop(), Urgency::Routine).await.unwrap();
    cluster.call(0, "POST shop/web/purges/typo", "").await.expect(404);
    assert_eq!(purge(&cluster, "GET", "v2").await.tags, ["v2"]);
    cluster.manifest("v2").await.expect(200);

    cluster.network.lock().down = [2].into();
    let report = purge(&cluster, "POST", "v1").await;
    assert_eq!([report.erased_files, report.shared_files], [2, 1]);
    assert_eq!(report.shared_with, ["web:v2"]);
    assert_eq!(report.servers, ["s0", "s1"]);
    assert!(report.missing_servers[0].starts_with("server s2: "), "{report:?}");
    assert_eq!([0, 1, 2].map(|server| has(&cluster, server, "secret")), [false, false, true]);

    cluster.network.lock().down.clear();
    let _upkeep = start_upkeep(&cluster, 2);
    for content in ["secret", &manifest("secret")] {
        eventually("the file is erased", || !has(&cluster, 2, content)).await;
    }
    for content in ["{}", "kept", "removed"] {
        assert!(has(&cluster, 2, content), "{content}");
    }

    cluster.push(2, "v1", "secret").await.expect(201);
    cluster.servers[2].erase(&cluster.shop()).await.unwrap();
    assert!(has(&cluster, 2, "secret"));
}

#[tokio::test]
async fn a_purge_is_refused_while_a_pod_of_its_namespace_uses_the_image() {
    let cluster = Cluster::new(1).await;
    cluster.push(0, "v1", "secret").await.expect(201);
    let pod = |name: &str, repository: &str| {
        let image = format!("cluster.coracle.local/shop/{repository}@{}", digest(&manifest("secret")));
        json!({"metadata": {"name": name}, "status": {"containerStatuses": [{"imageID": image}]}})
    };
    cluster.store("core/pods/other/stranger", &pod("stranger", "web")).await;
    cluster.store("core/pods/shop/renamed", &pod("renamed", "api")).await;
    let mut user = pod("user", "web");
    cluster.store("core/pods/shop/user", &user).await;
    for method in ["GET", "POST"] {
        let refusal = cluster.call(0, &format!("{method} shop/web/purges/v1"), "").await.expect(409).text();
        assert!(refusal.contains("use the image: user;"), "{refusal}");
    }
    cluster.manifest("v1").await.expect(200);
    cluster.blob(0, "secret").await.expect(200);

    user["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
    cluster.store("core/pods/shop/user", &user).await;
    assert_eq!(purge(&cluster, "POST", "v1").await.erased_files, 3);
    assert_eq!(purge(&cluster, "POST", "v1").await.erased_files, 0);
}

/// Gives `shop` the records of a snapshot, and starts this server on them.
async fn restore(cluster: &Cluster, server: usize, snapshot: &Catalog) {
    let (registry, space) = (&cluster.servers[server], cluster.shop());
    let store = registry.backend.store();
    let txn = snapshot.changes_from(&Catalog::read(store, &space).unwrap(), &space).unwrap().unwrap();
    assert!(registry.backend.txn(txn).await.unwrap().succeeded);
    for txn in crate::repeat_purges(store, &registry.files.root).unwrap() {
        assert!(registry.backend.txn(txn).await.unwrap().succeeded);
    }
    registry.erase(&space).await.unwrap();
}

#[tokio::test]
async fn no_restore_undoes_a_purge_or_a_later_push() {
    let cluster = Cluster::new(2).await;
    let save = || Catalog::read(cluster.servers[0].backend.store(), &cluster.shop()).unwrap();
    let empty = save();
    cluster.push(0, "v1", "secret").await.expect(201);
    cluster.call(0, "PUT shop/web/manifests/all", &index(&[&manifest("secret")])).await.expect(201);
    cluster.call(0, "PUT shop/api/manifests/v1", &manifest("secret")).await.expect(201);
    let before = save();
    for path in ["web/manifests/all", "api/manifests/v1"] {
        cluster.call(0, &format!("DELETE shop/{path}"), "").await.expect(202);
    }
    cluster.push(0, "v2", "later").await.expect(201);
    purge(&cluster, "POST", "v1").await;
    let after = save();

    for (server, snapshot) in [(1, &before), (0, &empty)] {
        restore(&cluster, server, snapshot).await;
        assert!(save().manifests.is_empty() && save().tags.is_empty(), "{:?}", save());
        assert_eq!(absence(&cluster, "shop/web", "secret").await, Some(true));
        assert!(has(&cluster, server, "{}"), "the later image shares this file");
    }

    restore(&cluster, 0, &after).await;
    cluster.push(0, "v1", "secret").await.expect(201);
    let mut again = save();
    for manifest in again.manifests.values_mut() {
        manifest.pushed += 1;
    }
    // Without its upkeep, the server still has the purge in its file.
    restore(&cluster, 1, &again).await;
    cluster.manifest("v1").await.expect(200);
    assert_eq!(cluster.servers[1].purge_log.spaces().unwrap(), []);
}

/// What a node learns about its copy of the image with this layer.
async fn absence(cluster: &Cluster, repository: &str, layer: &str) -> Option<bool> {
    let name = format!("cluster.coracle.local/{repository}@{}", digest(&manifest(layer)));
    let request = http::Request::new(Body::full(json!([name]).to_string()));
    let body = cluster.servers[0].clone().respond_to_node(request).await.into_body().collect(usize::MAX).await.unwrap();
    serde_json::from_slice::<serde_json::Value>(&body).unwrap()[name].as_bool()
}

#[tokio::test]
async fn a_node_learns_of_a_removal_only_from_its_record() {
    let cluster = Cluster::new(1).await;
    for layer in ["kept", "removed"] {
        cluster.push(0, layer, layer).await.expect(201);
    }
    cluster.call(0, "PUT shop/web/sub/manifests/v1", &manifest("removed")).await.expect(201);
    cluster.call(0, "PUT shop/api/sub/manifests/v1", &manifest("removed")).await.expect(201);
    for path in ["web/manifests/removed", "api/sub/manifests/v1"] {
        cluster.call(0, &format!("DELETE shop/{path}"), "").await.expect(202);
    }
    for (repository, layer, expected) in [
        ("shop/web", "kept", None),
        ("shop/web/sub", "removed", None),
        ("shop/web", "removed", Some(true)),
        ("shop/web", "newer than the snapshot", Some(false)),
        ("shop/api", "removed", Some(false)),
        ("unknown/web", "removed", Some(false)),
    ] {
        assert_eq!(absence(&cluster, repository, layer).await, expected, "{repository}: {layer}");
    }
    cluster.push(0, "again", "removed").await.expect(201);
    assert_eq!(absence(&cluster, "shop/web", "removed").await, None);
}

#[tokio::test]
async fn the_images_of_deleted_namespaces_leave_the_nodes_and_can_be_purged() {
    let cluster = Cluster::new(2).await;
    let mut lives = Vec::new();
    for uid in ["1", "2"] {
        cluster.store("core/namespaces/shop", &json!({"metadata": {"name": "shop", "uid": uid}})).await;
        for layer in ["secret", "other"] {
            cluster.push(0, layer, layer).await.expect(201);
        }
        lives.push(cluster.shop());
    }
    let delete = coracle_store::Op::Delete { key: "/registry/core/namespaces/shop".into() };
    cluster.servers[0].backend.txn(coracle_store::Txn { then: vec![delete], ..Default::default() }).await.unwrap();
    assert_eq!(absence(&cluster, "shop/web", "other").await, Some(true));
    for space in &lives {
        cluster.servers[0].collect_records(space, Urgency::Routine).await.unwrap();
    }
    assert_eq!(absence(&cluster, "shop/web", "other").await, Some(true));

    cluster.call(0, "POST shop/web/purges/typo", "").await.expect(404);
    assert_eq!(purge(&cluster, "POST", "secret").await.servers, ["s0", "s1"]);
    for space in &lives {
        for server in &cluster.servers {
            let exists = |layer| server.files.open(space, &digest(layer)).unwrap().is_some();
            assert_eq!(["secret", "other"].map(exists), [false, true]);
        }
        let mut catalog = Catalog::read(cluster.servers[0].backend.store(), space).unwrap();
        for (has_namespace, left) in [(true, 1), (false, 0)] {
            catalog.expire_tombstones(Timestamp::MAX, has_namespace);
            assert_eq!(catalog.tombstones.len(), left);
        }
    }
}

#[test]
fn the_tombstones_of_a_namespace_are_bounded() {
    let mut catalog = Catalog::default();
    for number in 0..=1000 {
        let (key, now) = (("web".to_owned(), digest(&number.to_string())), Timestamp::from_second(number).unwrap());
        catalog.manifests.insert(key.clone(), crate::catalog::Manifest::default());
        catalog.remove(&key, now).unwrap();
    }
    assert_eq!(catalog.tombstones.len(), 1000);
    assert!(!catalog.tombstones.contains_key(&("web".to_owned(), digest("0"))));
    catalog.expire_tombstones(Timestamp::now(), true);
    assert!(catalog.tombstones.is_empty());
}
