//! Points in a folder, without a server. A copy is a placeholder here, since only its existence matters to the files.

use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::ensure;
use bytes::Bytes;
use parking_lot::Mutex;

use super::contents::{Contents, Offers, Source};
use super::files::{FILES, Files, PIECE, Stream};
use super::folder::Folder;
use super::index::{File, Index, Kind};
use super::keys::Keys;
use super::name::CopyName;
use super::point::Point;
use super::signer::sha256;
use super::storage::{Object, Storage};

/// A folder that fails from a given request on, or that refuses everything but writes.
struct Faulty {
    folder: Folder,
    requests: AtomicUsize,
    limit: usize,
    is_write_only: bool,
    pieces: Mutex<Vec<u64>>,
}

impl Faulty {
    fn admit(&self, is_write: bool) -> anyhow::Result<&Folder> {
        ensure!(self.requests.fetch_add(1, Ordering::Relaxed) < self.limit, "interrupted");
        ensure!(is_write || !self.is_write_only, "denied");
        Ok(&self.folder)
    }
}

#[async_trait::async_trait]
impl Storage for Faulty {
    fn url(&self, name: &str) -> String {
        self.folder.url(name)
    }

    async fn upload(&self, name: &str, content: Box<dyn Read + Send>) -> anyhow::Result<u64> {
        let size = self.admit(true)?.upload(name, content).await?;
        self.pieces.lock().extend(name.starts_with(FILES).then_some(size));
        Ok(size)
    }

    async fn read(&self, name: &str) -> anyhow::Result<Option<Bytes>> {
        self.admit(false)?.read(name).await
    }

    async fn download(&self, name: &str, to: &Path) -> anyhow::Result<()> {
        self.admit(false)?.download(name, to).await
    }

    async fn objects(&self, prefix: &str) -> anyhow::Result<Vec<Object>> {
        self.admit(false)?.objects(prefix).await
    }

    async fn delete(&self, name: &str) -> anyhow::Result<()> {
        self.admit(false)?.delete(name).await
    }
}

struct Site {
    dir: tempfile::TempDir,
    contents: Contents,
    pushed: Vec<File>,
    secret: &'static str,
}

fn copy(server: u8, second: u8) -> String {
    format!("s-n{server}-{second}.aaaaaaaa-0000000{server}.sealed")
}

impl Site {
    async fn new() -> Site {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let contents = Contents { audit_log: Some(data_dir.join("audit.log")), data_dir, ..Contents::default() };
        Folder(dir.path().to_owned()).prepare(false).await.unwrap();
        Site { dir, contents, pushed: Vec::new(), secret: "key" }
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        coracle_common::files::write(&self.contents.data_dir.join(name), bytes, 0o600).unwrap();
    }

    fn push(&mut self, bytes: &[u8]) -> String {
        let name = format!("server/images/default_0/blobs/{}", sha256(bytes));
        self.write(&name, bytes);
        self.pushed.push(File::pushed(&name, bytes.len() as u64));
        name
    }

    fn connect(&self, limit: usize, is_write_only: bool) -> (Files, Arc<Faulty>) {
        let folder = Folder(self.dir.path().to_owned());
        let storage = Arc::new(Faulty { folder, requests: 0.into(), limit, is_write_only, pieces: Mutex::default() });
        (Files { storage: storage.clone(), keys: Arc::new(Keys::new("aaaaaaaa", self.secret).unwrap()) }, storage)
    }

    fn files(&self) -> Files {
        self.connect(usize::MAX, false).0
    }

    fn index(&self, server: u8) -> Index {
        let mut index = Index { server: format!("n{server}"), ..self.contents.index(&self.files().keys) };
        index.files.extend(self.pushed.clone());
        index
    }

    /// Takes a point, deletes the server's others, and collects.
    async fn back_up(&self, files: &Files, server: u8, second: u8) -> anyhow::Result<()> {
        let (name, index) = (copy(server, second), self.index(server));
        files.store(&name, &index, &self.contents, &[]).await?;
        files.storage.write(&name, vec![1]).await?;
        for old in files.storage.list(&format!("s-n{server}")).await? {
            if old.name.to_string() != name {
                files.storage.delete(&old.name.to_string()).await?;
            }
        }
        files.collect(&index.server, Some(&CopyName::parse(&name).unwrap().owner)).await
    }

    async fn point(&self, name: &str) -> Point {
        Point { index: self.files().read_index(name).await.unwrap().expect(name), files: self.files() }
    }

    async fn faults(&self, name: &str) -> Vec<String> {
        self.point(name).await.check(0, 1).await.unwrap().faults
    }

    async fn piece_count(&self) -> usize {
        self.files().present().await.unwrap().len()
    }
}

#[tokio::test]
async fn after_an_interruption_at_any_request_every_listed_point_is_whole_and_a_repetition_completes() {
    for limit in 0.. {
        let mut site = Site::new().await;
        site.push(b"kept");
        site.push(b"removed later");
        site.write("server/manifests/a.yaml", b"one");
        site.back_up(&site.files(), 1, 1).await.unwrap();
        site.pushed.pop();
        site.push(b"new");
        site.write("server/manifests/a.yaml", b"two");
        let is_complete = site.back_up(&site.connect(limit, false).0, 1, 2).await.is_ok();
        let listed = site.files().storage.list("").await.unwrap();
        assert!(!listed.is_empty(), "request {limit}");
        for copy in listed {
            assert_eq!(site.faults(&copy.name.to_string()).await, [""; 0], "request {limit}");
        }
        site.back_up(&site.files(), 1, 3).await.unwrap();
        assert_eq!(site.faults(&copy(1, 3)).await, [""; 0], "request {limit}");
        assert_eq!(site.piece_count().await, 3, "request {limit}");
        assert_eq!(site.files().storage.objects(&site.files().points_folder()).await.unwrap().len(), 1);
        if is_complete {
            assert!(limit > 15, "only {limit} requests were interrupted");
            break;
        }
    }
}

#[tokio::test]
async fn only_new_data_is_sent_and_everything_returns() {
    let mut site = Site::new().await;
    let (layer, mut log) = (vec![7; PIECE as usize + 1], vec![8; (1 << 20) + 5]);
    let name = site.push(&layer);
    site.write("audit.log", &log);
    site.write("audit-trail.txt", b"no part of the log");
    site.write("ca.pem", b"a certificate");
    let ca = site.contents.data_dir.join("ca.pem");
    site.write("registries.yaml", format!("tls:\n  ca_file: \"{}\" # own\n", ca.display()).as_bytes());
    site.contents.settings.files = vec![site.contents.data_dir.join("registries.yaml"), "/nonexistent".into()];
    site.back_up(&site.files(), 1, 1).await.unwrap();
    log.extend(b"more");
    std::fs::remove_file(site.contents.data_dir.join("audit.log")).unwrap();
    site.write("audit-2026-01-02T03-04-05.678.log", &log);
    let (files, storage) = site.connect(usize::MAX, false);
    site.back_up(&files, 2, 2).await.unwrap();
    assert_eq!(*storage.pieces.lock(), [9 + super::keys::OVERHEAD]);

    let (point, root) = (site.point(&copy(2, 2)).await, site.dir.path().join("new"));
    for (kind, count) in [(Kind::Pushed, 1), (Kind::Audit, 1), (Kind::Setting, 2)] {
        assert_eq!(point.unpack(kind, &root).await.written.len(), count, "{kind:?}");
        assert_eq!(point.unpack(kind, &root).await.kept.len(), count, "{kind:?}");
    }
    assert!(std::fs::read(root.join(name)).unwrap() == layer);
    assert!(std::fs::read(root.join("audit-2026-01-02T03-04-05.678.log")).unwrap() == log);
    assert_eq!(std::fs::read(root.join(ca.strip_prefix("/").unwrap())).unwrap(), b"a certificate");
    let mut read_bytes = 0;
    for round in 0..3 {
        read_bytes += point.check(round, 3).await.unwrap().read_bytes;
    }
    assert_eq!(read_bytes, point.index.files.iter().map(File::size).sum::<u64>());
}

#[tokio::test]
async fn a_point_takes_the_files_of_the_nearest_wanted_server_and_keeps_its_images() {
    let mut site = Site::new().await;
    let at = |second: u8| jiff::Timestamp::from_second(second.into()).unwrap();
    for (server, second) in [(1, 10), (1, 48), (3, 49), (2, 50), (1, 55)] {
        site.write("server/manifests/a.yaml", &vec![0; second.into()]);
        site.push(&[second]);
        let index = Index { created: at(second), ..site.index(server) };
        site.files().store(&copy(server, second), &index, &site.contents, &[]).await.unwrap();
        site.files().storage.write(&copy(server, second), vec![1]).await.unwrap();
    }
    let mut point = site.point(&copy(2, 50)).await;
    assert_eq!(point.change_server(|other| other.server == "n1").await.unwrap(), Some(at(48)));
    let totals = point.index.totals();
    assert_eq!((totals[&Kind::Manifest].bytes, totals[&Kind::Pushed].files), (48, 4));
    assert_eq!(point.change_server(|_| false).await.unwrap(), None);
}

#[tokio::test]
async fn an_index_may_be_larger_than_other_responses() {
    let (site, mut index) = (Site::new().await, Index::default());
    index.omitted.push("x".repeat(9 << 20));
    site.files().store(&copy(1, 1), &index, &site.contents, &[]).await.unwrap();
    assert_eq!(site.point(&copy(1, 1)).await.index.omitted[0].len(), 9 << 20);
}

#[tokio::test]
async fn a_key_that_may_only_write_sends_each_file_once() {
    let mut site = Site::new().await;
    site.push(b"first");
    let (files, storage) = site.connect(usize::MAX, true);
    let first = site.index(1);
    assert!(files.store(&copy(1, 1), &first, &site.contents, &[]).await.unwrap().is_blind);
    site.push(b"second");
    assert!(files.store(&copy(1, 2), &site.index(1), &site.contents, &first.files).await.unwrap().failures.is_empty());
    assert_eq!(storage.pieces.lock().len(), 2);
    assert_eq!(site.faults(&copy(1, 2)).await, [""; 0]);
}

#[tokio::test]
async fn a_bad_file_is_named_and_stops_no_other_and_damage_is_found() {
    let mut site = Site::new().await;
    let bad = site.push(b"bad");
    site.write(&bad, b"BAD");
    site.push(b"good");
    let stored = site.files().store(&copy(1, 1), &site.index(1), &site.contents, &[]).await.unwrap();
    assert_eq!(stored.failures.iter().map(|(file, _)| &file.name).collect::<Vec<_>>(), [&bad]);
    assert_eq!(site.faults(&copy(1, 1)).await, [format!("{bad}: it is missing or truncated")]);
    assert_eq!(site.point(&copy(1, 1)).await.gaps().await.unwrap(), ["1 of the files of pushed images"]);
    let (piece, size) = site.files().present().await.unwrap().into_iter().next().unwrap();
    site.files().storage.write(&piece, vec![0; size as usize]).await.unwrap();
    assert!(site.faults(&copy(1, 1)).await[1].contains("damaged"));
    assert_eq!(
        site.point(&copy(1, 1)).await.unpack(Kind::Pushed, &site.dir.path().join("new")).await.failures.len(),
        2
    );
    site.write(&bad, b"bad");
    site.back_up(&site.files(), 1, 2).await.unwrap();
    assert_eq!(site.faults(&copy(1, 2)).await, [""; 0], "the damaged piece is replaced");
}

#[tokio::test]
async fn a_collection_spares_running_uploads_and_earlier_keys_and_a_purge_spares_nothing() {
    let mut site = Site::new().await;
    let name = site.push(b"secret");
    site.files().store(&copy(2, 1), &site.index(2), &site.contents, &[]).await.unwrap();
    let pushed = std::mem::take(&mut site.pushed);
    site.back_up(&site.files(), 1, 2).await.unwrap();
    assert_eq!(site.faults(&copy(2, 1)).await, [""; 0]);
    (site.secret, site.pushed) = ("rotated", pushed);
    site.back_up(&site.files(), 1, 3).await.unwrap();
    assert_eq!(site.piece_count().await, 2);
    site.files().erase(&[name]).await.unwrap();
    assert_eq!(site.piece_count().await, 0);
}

#[tokio::test]
async fn files_stay_while_the_newest_copy_lacks_its_index() {
    let mut site = Site::new().await;
    site.push(b"still in use");
    let files = site.files();
    site.back_up(&files, 1, 1).await.unwrap();
    files.storage.write(&copy(1, 2), vec![1]).await.unwrap();
    files.storage.delete(&copy(1, 1)).await.unwrap();
    files.collect("n1", Some(&CopyName::parse(&copy(1, 2)).unwrap().owner)).await.unwrap();
    assert_eq!(site.piece_count().await, 1);
}

#[tokio::test]
async fn an_upload_waits_for_a_collection_that_has_not_seen_its_index() {
    let mut site = Site::new().await;
    site.push(b"needed again");
    site.back_up(&site.files(), 1, 1).await.unwrap();
    let (plain, (files, storage)) = (site.files(), site.connect(usize::MAX, false));
    // It belongs to a clone, which has the name of the server that uploads.
    let clone = CopyName::parse(&copy(3, 1)).unwrap().owner;
    let marker = format!("{}0.collecting", plain.marker_prefix("n2", Some(&clone)));
    plain.storage.write(&marker, vec![0]).await.unwrap();
    let collection = async {
        // By its third request, an upload that does not wait has listed the files.
        while storage.requests.load(Ordering::Relaxed) < 4 {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        for piece in plain.present().await.unwrap().keys().chain([&marker]) {
            plain.storage.delete(piece).await.unwrap();
        }
    };
    tokio::join!(site.back_up(&files, 2, 2), collection).0.unwrap();
    assert_eq!(site.faults(&copy(2, 2)).await, [""; 0]);
}

/// A node that sends these contents, one for each request.
struct Node(Mutex<Vec<Vec<u8>>>);

#[async_trait::async_trait]
impl Source for Node {
    async fn offers(&self, _: &[File]) -> Offers {
        Offers::default()
    }

    async fn open(&self, _: &File) -> std::io::Result<Stream> {
        let content = self.0.lock().remove(0);
        Ok(Box::pin(futures::stream::iter([Ok(Bytes::from(content))])))
    }
}

#[tokio::test]
async fn a_node_cannot_damage_a_layer_that_another_has_sent() {
    let (site, good) = (Site::new().await, vec![7; PIECE as usize + 1]);
    let bad = [&[8], &good[1..]].concat();
    for (second, sent) in [(1, [&good, &good]), (2, [&bad, &bad]), (3, [&good, &bad])] {
        let layer = File::of_node(format!("a{second}/layer"), sha256(&good), PIECE + 1, "");
        let images = [(layer.name.clone(), vec!["app:1".to_owned()])].into();
        let index = Index { files: vec![layer], ..Index::default() };
        let node = Arc::new(Node(Mutex::new(sent.map(Vec::clone).into())));
        let (files, contents) =
            (site.connect(usize::MAX, true).0, Contents { source: Some(node), ..Contents::default() });
        let failures = files.store(&copy(1, second), &index, &contents, &[]).await.unwrap().failures;
        let lacks = super::upload::describe_failures(&failures, &coracle_registry::Inventory::default(), &images);
        assert_eq!(lacks.concat(), if second == 1 { "" } else { "app:1: its content does not match its checksum" });
        assert_eq!(site.faults(&copy(1, 1)).await, [""; 0]);
    }
}

#[tokio::test]
async fn a_file_stays_under_its_former_key_until_it_has_been_sent_again() {
    let mut site = Site::new().await;
    let name = site.push(b"only copy");
    let former = site.files();
    site.back_up(&former, 1, 1).await.unwrap();
    site.secret = "rotated";
    for (second, content, is_kept) in [(2, b"lost copy", true), (3, b"only copy", false)] {
        site.write(&name, content);
        site.back_up(&site.files(), 1, second).await.unwrap();
        assert_eq!(former.holds(&site.pushed[0]).await.unwrap(), is_kept);
    }
}
