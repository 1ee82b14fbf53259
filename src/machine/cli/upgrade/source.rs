//! Where the files of a release are: below a URL, in a directory, or in an air-gap bundle.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use bytes::{Buf, Bytes};
use coracle_apimachinery::release::stamp;
use coracle_common::upgrade::release::{self, MAX_MANIFEST, Manifest, Signed};
use coracle_images::registry::file;
use coracle_images::registry::transport::Response;
use flate2::read::MultiGzDecoder;
use http::StatusCode;

const MANIFEST: &str = "release.json";

/// A release.
#[derive(Debug, PartialEq, Eq)]
pub enum Source {
    /// The URL of its directory, and the resolver file for it.
    Url(String, PathBuf),
    /// Its directory.
    Directory(PathBuf),
    /// A `.tar.gz` of its directory.
    Bundle(PathBuf),
}

/// The body of a response as a blocking stream.
struct Download {
    response: Response,
    rest: Bytes,
    runtime: tokio::runtime::Runtime,
}

impl Source {
    /// Interprets the argument of the command; `url` is that of the stamp. Also returns the version, if the argument is one.
    pub fn parse<'a>(
        text: &'a str,
        url: Option<&str>,
        resolv_conf: &Path,
    ) -> anyhow::Result<(Source, Option<&'a str>)> {
        let (path, version) = (Path::new(text), text.strip_prefix('v').unwrap_or(text));
        let at = |url: &str| {
            let url = url.strip_suffix(MANIFEST).unwrap_or(url).trim_end_matches('/');
            Source::Url(url.to_owned(), resolv_conf.to_owned())
        };
        let is_bundle = text.ends_with(".tar.gz") || text.ends_with(".tgz");
        if text.starts_with("https://") || text.starts_with("http://") {
            ensure!(!is_bundle, "a URL must name a release's directory; download the bundle and specify the file");
            return Ok((at(text), None));
        }
        if release::is_version(version) && !path.exists() {
            let url = url.with_context(|| {
                format!(
                    "this binary was built from source and has no URL for version {version}: specify a URL or a file"
                )
            })?;
            return Ok((at(&url.replace("{version}", version)), Some(version)));
        }
        ensure!(path.exists(), "{text:?} is neither a version such as 0.2.0, an http(s) URL, nor an existing file");
        let source = match path.parent() {
            Some(_) if is_bundle => Source::Bundle(path.to_owned()),
            Some(directory) if !path.is_dir() => Source::Directory(Path::new(".").join(directory)),
            _ => Source::Directory(path.to_owned()),
        };
        Ok((source, None))
    }

    /// The manifest with its signature, not yet verified.
    pub fn release(&self) -> anyhow::Result<Signed> {
        let small = |name: &str| {
            let read = |source: &mut dyn Read| {
                let mut bytes = Vec::new();
                source.take(MAX_MANIFEST as u64 + 1).read_to_end(&mut bytes)?;
                ensure!(bytes.len() <= MAX_MANIFEST, "it is larger than {MAX_MANIFEST} bytes");
                Ok(bytes)
            };
            self.read(name, read)?
                .with_context(|| format!("{self} has no {name}: an upgrade needs a signed release, not a binary alone"))
        };
        Ok(Signed::new(small(MANIFEST)?, &small("release.json.sig")?)?)
    }

    /// The manifest, if the key in the file or else that of this binary has signed it.
    pub fn verified(&self, public_key: Option<&Path>) -> anyhow::Result<(Signed, Manifest)> {
        let key = match public_key {
            Some(file) => coracle_schema::text::read(file).context("--public-key")?,
            None => stamp().public_key.clone().context(
                "this binary was built from source and has no key to verify a release: specify the signer's key with --public-key",
            )?,
        };
        let release = self.release()?;
        let manifest = release.verify(&key).with_context(|| format!("verify {self}"))?;
        Ok((release, manifest))
    }

    /// Passes the uncompressed binary of an architecture to `consume`.
    pub fn binary(
        &self,
        architecture: &str,
        consume: impl Fn(&mut dyn Read) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let name = format!("coracle-linux-{architecture}");
        if self.read(&format!("{name}.gz"), |packed| consume(&mut MultiGzDecoder::new(packed)))?.is_some() {
            return Ok(());
        }
        self.read(&name, consume)?.with_context(|| match self {
            Source::Bundle(_) => {
                format!("{self} has no {name}.gz: unpack the bundles of all architectures into one directory")
            }
            _ => format!("{self} has neither {name}.gz nor {name}"),
        })
    }

    /// None when the release has no such file.
    fn read<T>(
        &self,
        name: &str,
        consume: impl FnOnce(&mut dyn Read) -> anyhow::Result<T>,
    ) -> anyhow::Result<Option<T>> {
        let outcome = match self {
            Source::Url(url, resolv_conf) => Download::start(&format!("{url}/{name}"), resolv_conf)
                .and_then(|download| download.map(|mut download| consume(&mut download)).transpose()),
            Source::Directory(directory) => match File::open(directory.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                file => file.map_err(Into::into).and_then(|mut file| consume(&mut file).map(Some)),
            },
            Source::Bundle(path) => read_from_bundle(path, name, consume),
        };
        outcome.with_context(|| format!("{name} of {self}"))
    }
}

impl std::fmt::Display for Source {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            // Without the credentials that it may have.
            Source::Url(url, _) => f.write_str(url.rsplit('@').next().unwrap_or_default()),
            Source::Directory(path) | Source::Bundle(path) => path.display().fmt(f),
        }
    }
}

fn read_from_bundle<T>(
    path: &Path,
    name: &str,
    consume: impl FnOnce(&mut dyn Read) -> anyhow::Result<T>,
) -> anyhow::Result<Option<T>> {
    let mut archive = tar::Archive::new(MultiGzDecoder::new(BufReader::new(File::open(path)?)));
    for entry in archive.entries()? {
        let mut entry = entry?;
        if entry.path()?.file_name().is_some_and(|own| own == name) {
            return consume(&mut entry).map(Some);
        }
    }
    Ok(None)
}

impl Download {
    fn start(url: &str, resolv_conf: &Path) -> anyhow::Result<Option<Download>> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let response = runtime.block_on(file::get(url, resolv_conf.to_owned()))?;
        match response.status() {
            StatusCode::OK => Ok(Some(Download { response, rest: Bytes::new(), runtime })),
            StatusCode::NOT_FOUND => Ok(None),
            status => bail!("{}: {status}", response.request),
        }
    }
}

impl Read for Download {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            match self.runtime.block_on(self.response.chunk()).map_err(io::Error::other)? {
                Some(chunk) => self.rest = chunk,
                None => return Ok(0),
            }
        }
        let length = buffer.len().min(self.rest.len());
        self.rest.copy_to_slice(&mut buffer[..length]);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, Write};

    use super::*;

    fn parse<'a>(text: &'a str, url: Option<&str>) -> anyhow::Result<(Source, Option<&'a str>)> {
        Source::parse(text, url, Path::new("/dev/null"))
    }

    fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).unwrap();
        encoder.finish().unwrap()
    }

    fn expect_binary(source: &Source, architecture: &str) -> anyhow::Result<()> {
        source.binary(architecture, |content| {
            assert_eq!(io::read_to_string(content)?, "program");
            Ok(())
        })
    }

    #[test]
    fn the_argument_is_a_version_a_url_or_a_file() {
        let url = |text: &str| Source::Url(text.to_owned(), "/dev/null".into());
        let stamped = Some("https://releases.test/v{version}");
        assert_eq!(parse("v0.2.0", stamped).unwrap(), (url("https://releases.test/v0.2.0"), Some("0.2.0")));
        assert_eq!(parse("http://a.test/b/release.json", None).unwrap(), (url("http://a.test/b"), None));
        assert!(parse("0.2.0", None).unwrap_err().to_string().contains("built from source"));
        assert!(parse("http://a.test/b.tar.gz", None).unwrap_err().to_string().contains("download the bundle"));
        assert!(parse("latest", stamped).unwrap_err().to_string().contains("is neither a version"));
        assert_eq!(url("https://user:secret@a.test/b").to_string(), "a.test/b");
    }

    #[test]
    fn a_bundle_and_a_directory_give_the_same_files() {
        let dir = tempfile::tempdir().unwrap();
        let files =
            [(MANIFEST, b"{}".to_vec()), ("release.json.sig", vec![1]), ("coracle-linux-arm64.gz", gzip(b"program"))];
        let mut archive = tar::Builder::new(Vec::new());
        for (name, content) in files {
            std::fs::write(dir.path().join(name), content).unwrap();
            archive.append_path_with_name(dir.path().join(name), format!("top/{name}")).unwrap();
        }
        std::fs::write(dir.path().join("bundle.tar.gz"), gzip(&archive.into_inner().unwrap())).unwrap();
        for name in ["", MANIFEST, "coracle-linux-arm64.gz", "bundle.tar.gz"] {
            let (source, _) = parse(dir.path().join(name).to_str().unwrap(), None).unwrap();
            assert_eq!(source.release().unwrap(), Signed { manifest: "{}".to_owned(), signature: "01".to_owned() });
            expect_binary(&source, "arm64").unwrap();
            assert!(expect_binary(&source, "armv7").unwrap_err().to_string().contains("coracle-linux-armv7.gz"));
        }
        std::fs::remove_file(dir.path().join(MANIFEST)).unwrap();
        let text = Source::Directory(dir.path().to_owned()).release().unwrap_err().to_string();
        assert!(text.contains("needs a signed release"), "{text}");
    }

    #[test]
    fn a_download_follows_redirects_and_falls_back_to_the_plain_file() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}/v1", listener.local_addr().unwrap());
        let server = std::thread::spawn(move || {
            let responses = [("404 Not Found", ""), ("302 Found\r\nLocation: /assets/1", ""), ("200 OK", "program")];
            responses.map(|(head, body)| {
                let (mut stream, _) = listener.accept().unwrap();
                let lines = BufReader::new(&stream).lines().map(Result::unwrap);
                let request: Vec<String> = lines.take_while(|line| !line.is_empty()).collect();
                write!(stream, "HTTP/1.1 {head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}", body.len())
                    .unwrap();
                request[0].split(' ').nth(1).unwrap().to_owned()
            })
        });
        expect_binary(&parse(&url, None).unwrap().0, "amd64").unwrap();
        assert_eq!(server.join().unwrap(), ["/v1/coracle-linux-amd64.gz", "/v1/coracle-linux-amd64", "/assets/1"]);
    }
}
