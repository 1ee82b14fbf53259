use std::sync::atomic::AtomicBool;

use coracle_image_format::archive::digest_of;

use super::*;
use crate::registry::testing::{Answer, FakeRegistry, SessionBuilder};

struct Place {
    folder: tempfile::TempDir,
    locks: Locks,
    progress: Progress,
}

impl Place {
    fn new() -> Self {
        Self { folder: tempfile::tempdir().unwrap(), locks: Locks::default(), progress: Progress::default() }
    }

    /// What is on the disk afterwards, or why nothing is.
    async fn fetch(&self, registry: &FakeRegistry, blob: &Blob) -> Result<Vec<u8>, RegistryError> {
        let session = SessionBuilder::new(&format!("http://{}", registry.host)).build();
        let partial = Partial::claim(self.folder.path(), &self.locks, blob, &self.progress).await.unwrap();
        download(&session, blob, &partial, &self.progress).await?;
        let content = fs::read(&partial.path).unwrap();
        partial.remove();
        Ok(content)
    }
}

fn content() -> (Vec<u8>, Blob) {
    let bytes: Vec<u8> = (0..300_000_u32).flat_map(u32::to_le_bytes).collect();
    let blob = Blob { digest: digest_of(&bytes), size: bytes.len() as u64 };
    (bytes, blob)
}

/// Where the requested range begins.
fn begin(request: &http::request::Parts) -> Option<usize> {
    request.headers.get("range")?.to_str().ok()?.strip_prefix("bytes=")?.strip_suffix('-')?.parse().ok()
}

fn part(bytes: &[u8], request: &http::request::Parts) -> Answer {
    match begin(request) {
        Some(from) => Answer { status: 206, ..Answer::ok(&bytes[from..]) }
            .header("content-range", format!("bytes {from}-{}/{}", bytes.len() - 1, bytes.len())),
        None => Answer::ok(bytes),
    }
}

#[tokio::test]
async fn a_broken_transfer_goes_on_where_it_broke_off() {
    let (bytes, blob) = content();
    let (sent, broken) = (bytes.clone(), AtomicBool::new(false));
    let registry = FakeRegistry::start(move |request, _| {
        let cut = (!broken.swap(true, Ordering::SeqCst)).then_some(1_100_000);
        Answer { cut, ..part(&sent, request) }
    })
    .await;
    let place = Place::new();
    assert_eq!(place.fetch(&registry, &blob).await.unwrap(), bytes);
    let requests = registry.requests();
    assert_eq!(requests.len(), 2, "{requests:?}");
    assert!(requests[1].contains(" bytes="), "{requests:?}");
    assert_eq!(place.progress.received.load(Ordering::Relaxed), blob.size);
    assert_eq!(fs::read_dir(place.folder.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn what_an_earlier_process_left_is_used_if_it_is_right() {
    let (bytes, blob) = content();
    let sent = bytes.clone();
    let registry = FakeRegistry::start(move |request, _| part(&sent, request)).await;
    let place = Place::new();
    let path = place.folder.path().join(&blob.digest[7..]);
    fs::write(&path, &bytes[..500_000]).unwrap();
    assert_eq!(place.fetch(&registry, &blob).await.unwrap(), bytes);
    assert!(registry.requests()[0].ends_with(" bytes=500000-"));
    // Damaged, and longer than the whole.
    for left in [vec![0; 500_000], vec![0; 2_000_000]] {
        fs::write(&path, left).unwrap();
        assert_eq!(place.fetch(&registry, &blob).await.unwrap(), bytes);
    }
}

#[tokio::test]
async fn registries_without_ranges_start_over() {
    let (bytes, blob) = content();
    let sent = bytes.clone();
    let registry = FakeRegistry::start(move |_, _| Answer::ok(sent.clone())).await;
    let place = Place::new();
    fs::write(place.folder.path().join(&blob.digest[7..]), &bytes[..10]).unwrap();
    assert_eq!(place.fetch(&registry, &blob).await.unwrap(), bytes);
}

#[tokio::test]
async fn other_content_and_bodies_without_end_are_refused() {
    let (bytes, blob) = content();
    let mut other = bytes.clone();
    other[7] ^= 1;
    for (body, word) in [(other, "does not match its digest"), ([bytes, vec![0]].concat(), "is larger than")] {
        let registry = FakeRegistry::start(move |request, _| part(&body, request)).await;
        let error = Place::new().fetch(&registry, &blob).await.unwrap_err().to_string();
        assert!(error.contains(word), "{error}");
    }
}

#[tokio::test]
async fn a_blob_is_transferred_once_for_all_who_want_it() {
    let (bytes, blob) = content();
    let sent = bytes.clone();
    let registry = FakeRegistry::start(move |request, _| part(&sent, request)).await;
    let place = Place::new();
    let claimed = Partial::claim(place.folder.path(), &place.locks, &blob, &place.progress).await.unwrap();
    let mut second = Box::pin(Partial::claim(place.folder.path(), &place.locks, &blob, &place.progress));
    assert!(futures::poll!(&mut second).is_pending());
    drop(claimed);
    drop(second.await.unwrap());
    assert_eq!(place.fetch(&registry, &blob).await.unwrap(), bytes);
}
