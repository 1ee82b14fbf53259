//! Pulls of pushed images from an API that serves the content of a test.

use coracle_apimachinery::body::{Body, BoxError};
use coracle_apimachinery::client::Client;
use coracle_host::contact::Contact;
use http::{Request, Response};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::registry::cluster::{ClusterRegistry, Consumer, LookupError};
use crate::registry::gateway::Gateway;

const NAME: &str = "cluster.coracle.local/shop/app:1";
const POD: Consumer<'static> = Consumer { namespace: "shop", name: Some("web") };

type Log = Arc<Mutex<Vec<String>>>;

fn client(respond: impl Fn(Request<Body>) -> Response<Body> + Send + Sync + 'static) -> Client {
    Client::from_fn(move |request| Box::pin(std::future::ready(Ok(respond(request)))))
}

/// Logs `METHOD KIND RANGE` of each request. A layer breaks off after 10 bytes, unless a range is requested.
fn serving(content: &Content, log: &Log) -> Client {
    let (content, log) = (content.clone(), log.clone());
    client(move |request| {
        assert_eq!(request.headers()["coracle-pod"], "shop/web");
        let rest = request.uri().path().split_once("/app/").unwrap().1;
        let (kind, name) = rest.split_once('/').unwrap();
        let range = request.headers().get("range").map_or("", |range| range.to_str().unwrap());
        log.lock().push(format!("{} {kind} {range}", request.method()).trim_end().to_owned());
        let bytes = content.lock()[name].clone();
        let response = Response::builder().header("docker-content-digest", digest_of(&bytes));
        if !range.is_empty() {
            let response = response.status(206).header("content-range", format!("bytes 10-/{}", bytes.len()));
            return response.body(bytes[10..].to_vec().into()).unwrap();
        }
        if bytes.starts_with(b"{") {
            return response.body(bytes.into()).unwrap();
        }
        let chunks = [Ok(bytes[..10].to_vec().into()), Err(BoxError::from("the server has died"))];
        response.body(Body::stream(stream::iter(chunks))).unwrap()
    })
}

async fn look_up(api: Client, contact: Contact) -> Result<Grant, LookupError> {
    ClusterRegistry::in_process(api, contact).look_up(&Reference::parse(NAME).unwrap(), POD).await
}

#[tokio::test]
async fn a_pushed_image_is_resumed_on_the_transfer_client_and_granted_to_nobody() {
    let (content, lookups, transfers, node) = (Content::default(), Log::default(), Log::default(), Node::new());
    push(&content, "1", &["a"]);
    let bulk = serving(&content, &transfers);
    let cluster = ClusterRegistry::new(serving(&content, &lookups), Arc::new(move || bulk.clone()), Contact::default());
    let name = Reference::parse(NAME).unwrap();
    let grant = cluster.look_up(&name, POD).await.unwrap();
    // The tag moves between the lookup and the pull.
    push(&content, "1", &["b"]);
    let image = node.puller.pull_pushed(&grant, &Progress::default()).await.unwrap();
    assert_eq!(image.repo_digests, [grant.digested()]);
    assert_eq!(image.repo_tags, [NAME]);
    assert_eq!(node.puller.pull_pushed(&grant, &Progress::default()).await.unwrap(), image);
    assert_eq!(*lookups.lock(), ["HEAD manifests"]);
    assert_eq!(*transfers.lock(), ["GET manifests", "GET manifests", "GET blobs", "GET blobs", "GET blobs bytes=10-"]);

    // This is also how the previous release reads the store.
    for reference in [NAME, &grant.digested(), &image.id] {
        assert!(node.store.resolve(reference, PullPolicy::Never, &[]).is_err(), "{reference}");
    }
    let refused = node.pull(NAME, &[]).await.unwrap_err().to_string();
    assert!(refused.contains("only for a pod"), "{refused}");
}

#[tokio::test]
async fn naming_the_layer_of_another_namespace_does_not_grant_it() {
    let (content, node) = (Content::default(), Node::new());
    push(&content, "1", &["secret"]);
    let config = json!({"rootfs": {"type": "layers", "diff_ids": [digest_of(&layer("secret"))]}});
    let config = put(&content, config.to_string().into_bytes());
    let manifest = json!({"config": config, "layers": [put(&content, layer("decoy"))]}).to_string().into_bytes();
    put(&content, manifest.clone());
    content.lock().insert("forged".to_owned(), manifest);
    let cluster = ClusterRegistry::in_process(serving(&content, &Log::default()), Contact::default());
    let pull = async |name: &str| {
        let name = Reference::parse(&format!("cluster.coracle.local/{name}")).unwrap();
        node.puller.pull_pushed(&cluster.look_up(&name, POD).await.unwrap(), &Progress::default()).await
    };
    // Another pull has unpacked the layer, and has not yet added its image.
    let (store, secret) = (node.puller.store(), layer("secret"));
    let meter = crate::share::Meter::new(store, Some("shop"), secret.len() as u64);
    store.unpack_layer(&digest_of(&secret), Box::new(std::io::Cursor::new(secret)), "private", meter).unwrap();
    pull("other/app:forged").await.unwrap_err();
    pull("shop/app:1").await.unwrap();
    pull("other/app:forged").await.unwrap_err();
    let tenants = registry(&content, false).await;
    node.pull(&format!("{}/app:forged", tenants.host), &[]).await.unwrap_err();
    pull("other/app:1").await.unwrap();
}

#[tokio::test]
async fn a_discarded_image_leaves_only_the_layers_that_others_use() {
    let (content, node) = (Content::default(), Node::new());
    let cluster = ClusterRegistry::in_process(serving(&content, &Log::default()), Contact::default());
    let pull = async |layers: &[&str]| {
        push(&content, "1", layers);
        let grant = cluster.look_up(&Reference::parse(NAME).unwrap(), POD).await.unwrap();
        node.puller.pull_pushed(&grant, &Progress::default()).await.unwrap()
    };
    let (removed, kept) = (pull(&["base", "secret"]).await, pull(&["base"]).await);
    assert!(node.store.discard_pulled(&removed.id).unwrap());
    assert_eq!(node.count("layers"), 1);

    // An interrupted pull has left a layer and a download.
    node.store.claim_layer(&digest_of(&layer("base"))).unwrap();
    assert!(node.store.discard_pulled(&kept.id).unwrap());
    let download = download_prefix("cluster.coracle.local/shop");
    fs::write(node.store.folder.join("downloads").join(download), "part").unwrap();
    for (namespace, left) in [("other", 1), ("shop", 0)] {
        node.store.discard_unfinished(namespace).unwrap();
        assert_eq!([node.count("layers"), node.count("downloads")], [left; 2]);
    }

    node.store.add_builtin(b"program").unwrap();
    assert!(!node.store.discard_pulled(&node.store.list().unwrap()[0].id).unwrap());
}

#[tokio::test]
async fn each_refusal_has_its_own_words() {
    let oci = |code: &str| json!({"errors": [{"code": code, "message": "the remedy"}]}).to_string();
    let status = |message: &str| json!({"kind": "Status", "message": message}).to_string();
    for (code, body, expected) in [
        (404, oci("MANIFEST_UNKNOWN"), "coracle images push -n shop FILE|NAME --name app:1"),
        (404, oci("NAME_UNKNOWN"), "not found in the cluster: the remedy"),
        (403, oci("DENIED"), "denied by the cluster: the remedy"),
        (
            403,
            status("cannot get resource \"images\" in API group \"images.coracle.io\""),
            "denied by the cluster: cannot",
        ),
        (404, "404 page not found".to_owned(), "refused the request"),
        (409, oci("UNSUPPORTED"), "refused the request: the remedy"),
    ] {
        let api = client(move |_| Response::builder().status(code).body(body.clone().into()).unwrap());
        let error = look_up(api, Contact::default()).await.err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lookup_outlasts_an_election_but_not_on_a_node_that_is_alone() {
    let closed = client(|_| Response::builder().status(503).body(Body::empty()).unwrap());
    for (is_alone, seconds) in [(false, 10..15), (true, 0..1)] {
        let (contact, began) = (Contact::default(), tokio::time::Instant::now());
        contact.set_alone(is_alone);
        assert!(matches!(look_up(closed.clone(), contact).await, Err(LookupError::Unavailable(_))));
        assert!(seconds.contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
    }
}

#[tokio::test]
async fn a_gateway_serves_one_repository_by_digest_to_whoever_has_its_password() {
    let content = Content::default();
    push(&content, "1", &["a"]);
    let grant = look_up(serving(&content, &Log::default()), Contact::default()).await.unwrap();
    let gateway = Gateway::open(&grant).await.unwrap();
    assert_eq!(Gateway::cluster_name(&gateway.reference), Some(&*grant.digested()));
    let address = gateway.reference.split_once('/').unwrap().0.to_owned();
    let password = gateway.credentials.basic();
    let status = async |method: &str, path: &str, authorization: &str| {
        let mut stream = tokio::net::TcpStream::connect(&address).await.unwrap();
        let head = format!("{method} /v2/{path} HTTP/1.1\r\nhost: x\r\nauthorization: {authorization}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).await.unwrap();
        String::from_utf8_lossy(&start[9..]).into_owned()
    };
    let manifest = format!("{}/manifests/{}", grant.name.name, grant.digest);
    let requests = async {
        assert_eq!(status("GET", &manifest, &password).await, "200");
        assert_eq!(status("GET", &manifest, "Basic dTpw").await, "401");
        assert_eq!(status("DELETE", &manifest, &password).await, "405");
        assert_eq!(status("GET", &manifest.replace("/app/", "/other/"), &password).await, "404");
        assert_eq!(status("GET", &manifest.replace(&grant.digest, "1"), &password).await, "404");
    };
    gateway.serve_during(requests).await;
    assert!(tokio::net::TcpStream::connect(&address).await.is_err());
}
