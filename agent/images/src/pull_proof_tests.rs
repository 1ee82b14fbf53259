//! Which pulls and imports get a layer that the node already has.

use super::*;

fn blob_of(name: &str) -> Blob {
    let bytes = zstd::encode_all(&layer(name)[..], 1).unwrap();
    Blob { digest: digest_of(&bytes), size: bytes.len() as u64 }
}

fn transfers(registry: &FakeRegistry, layer: &str) -> usize {
    let digest = blob_of(layer).digest;
    registry.requests().iter().filter(|request| request.starts_with("GET") && request.contains(&digest)).count()
}

/// A node on which a pod has pulled `team/app:1`, with the layers `base` and `secret`, by its pull secret.
async fn with_private_image() -> (Node, Content, FakeRegistry) {
    let (node, content) = (Node::new(), Content::default());
    push(&content, "1", &["base", "secret"]);
    let private = registry(&content, true).await;
    node.pull(&format!("{}/team/app:1", private.host), &[credentials("p")]).await.unwrap();
    (node, content, private)
}

/// A registry that has the manifest and the configuration of an image, but not its layer `secret`.
async fn without_secret(layers: &[&str]) -> FakeRegistry {
    let content = Content::default();
    push(&content, "1", layers);
    let blob = blob_of("secret");
    content.lock().insert(blob.digest, vec![0; usize::try_from(blob.size).unwrap()]);
    registry(&content, false).await
}

/// Leaves the index as a release without proofs writes it.
fn drop_proofs(node: &Node) {
    let dropped = node.store.change(|index| {
        index.proofs.clear();
        Ok(())
    });
    dropped.unwrap();
}

#[tokio::test]
async fn naming_a_private_layer_in_another_registry_or_an_archive_does_not_grant_it() {
    let (node, ..) = with_private_image().await;
    for has_proofs in [true, false] {
        if !has_proofs {
            drop_proofs(&node);
        }
        // The second image has the digests of the private one's manifest and configuration too.
        for layers in [&["secret"][..], &["base", "secret"]] {
            let forger = without_secret(layers).await;
            let refusal = node.pull(&format!("{}/team/app:1", forger.host), &[]).await.unwrap_err().to_string();
            assert!(refusal.contains(&blob_of("secret").digest), "{refusal}");
        }
        let config = crate::testing::config_of(&[&layer("secret")]);
        let archived = coracle_image_format::archive::ArchivedImage {
            config,
            layers: vec!["decoy".to_owned()],
            ..Default::default()
        };
        let decoy = |_: &str| Ok(Box::new(std::io::Cursor::new(layer("decoy"))) as Box<dyn std::io::Read + Send>);
        let refusal = node.store.add(&archived, decoy, crate::import::Origin::Archive(Path::new("forged.tar")));
        assert!(refusal.unwrap_err().to_string().contains("does not match its digest"));
        assert_eq!(node.store.list().unwrap().len(), 1);
    }
}

#[tokio::test]
async fn a_private_layer_is_shared_within_a_project_while_its_registry_offers_it() {
    let (node, content, private) = with_private_image().await;
    let pull = async |name: &str| node.pull(&format!("{}/{name}", private.host), &[credentials("p")]).await;
    push(&content, "2", &["base", "new"]);
    pull("team/other:2").await.unwrap();
    assert_eq!(transfers(&private, "base"), 1);
    pull("strangers/app:2").await.unwrap();
    assert_eq!(transfers(&private, "base"), 2);

    push(&content, "3", &["secret"]);
    content.lock().remove(&blob_of("secret").digest);
    pull("team/forged:3").await.unwrap_err();
}

#[tokio::test]
async fn a_download_that_another_pull_has_left_grants_nothing() {
    let (node, content) = (Node::new(), Content::default());
    push(&content, "1", &["secret"]);
    let (registry, blob) = (registry(&content, false).await, blob_of("secret"));
    let file = node.store.folder.join("downloads").join(download_name(&format!("{}/team/app", registry.host), &blob));
    fs::write(file, content.lock().remove(&blob.digest).unwrap()).unwrap();
    node.pull(&format!("{}/team/forged:1", registry.host), &[]).await.unwrap_err();
    assert_eq!(node.count("layers"), 0);
}

#[tokio::test]
async fn a_public_layer_is_transferred_once_for_all_registries() {
    for has_proofs in [true, false] {
        let (node, content) = (Node::new(), Content::default());
        push(&content, "1", &["base"]);
        let public = registry(&content, false).await;
        node.pull(&format!("{}/base:1", public.host), &[]).await.unwrap();
        if !has_proofs {
            drop_proofs(&node);
        }
        for own in ["first", "second"] {
            push(&content, "1", &["base", own]);
            let private = registry(&content, true).await;
            node.pull(&format!("{}/app:1", private.host), &[credentials("p")]).await.unwrap();
            assert_eq!([transfers(&private, "base"), transfers(&private, own)], [0, 1]);
        }
    }
}

#[tokio::test]
async fn an_image_that_took_a_private_layer_without_a_proof_does_not_pass_it_on() {
    let (node, ..) = with_private_image().await;
    let content = Content::default();
    push(&content, "1", &["secret"]);
    let taker = registry(&content, false).await;
    node.pull(&format!("{}/taken:1", taker.host), &[]).await.unwrap();
    drop_proofs(&node);
    let forger = without_secret(&["other", "secret"]).await;
    node.pull(&format!("{}/app:1", forger.host), &[]).await.unwrap_err();
    assert_ne!(transfers(&forger, "secret"), 0);
}
