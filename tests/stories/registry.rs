//! Debian's `docker-registry` on the loopback address of a test's machine, and images pushed to it.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

use crate::assert_eventually;
use crate::harness::{Host, run};

/// bcrypt of `secret`.
const PASSWORD: &str = "me:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a";

/// A running registry. Ends when it is dropped.
pub struct Registry {
    /// `127.0.0.1:PORT`.
    pub host: String,
    dir: PathBuf,
    url: String,
    curl: Vec<String>,
    child: Child,
}

impl Registry {
    /// `private`: with TLS, whose CA is `DIR/ca.pem`, and only for the user `me` with the password `secret`.
    pub fn start(machine: &Host, dir: &Path, port: u16, private: bool) -> Registry {
        std::fs::create_dir_all(dir).unwrap();
        let host = format!("127.0.0.1:{port}");
        let shown = dir.display();
        let mut config = format!(
            "version: 0.1\nlog: {{ accesslog: {{ disabled: false }} }}\nstorage: {{ filesystem: {{ rootdirectory: {shown}/data }} }}\n\
             http:\n  addr: {host}\n"
        );
        let mut curl = ["-sS", "-f", "--http1.1"].map(str::to_owned).to_vec();
        if private {
            certificates(dir);
            std::fs::write(dir.join("htpasswd"), PASSWORD).unwrap();
            config.push_str(&format!(
                "  tls: {{ certificate: {shown}/cert.pem, key: {shown}/key.pem }}\n\
                 auth: {{ htpasswd: {{ realm: test, path: {shown}/htpasswd }} }}\n"
            ));
            curl.extend(["--cacert".to_owned(), format!("{shown}/ca.pem"), "-u".to_owned(), "me:secret".to_owned()]);
        }
        std::fs::write(dir.join("config.yml"), config).unwrap();
        let log = std::fs::File::create(dir.join("log")).unwrap();
        let mut command = machine.command("docker-registry");
        command.arg("serve").arg(dir.join("config.yml")).stdin(Stdio::null());
        let child = command.stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        let url = format!("{}://{host}/v2/", if private { "https" } else { "http" });
        let registry = Registry { host, dir: dir.to_owned(), url, curl, child };
        assert_eventually!(60, "the registry answers", {
            let output = registry.curl(machine, &[&registry.url]).output().unwrap();
            if output.status.success() { Ok(()) } else { Err(registry.log()) }
        });
        registry
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.join("log")).unwrap_or_default()
    }

    fn curl(&self, machine: &Host, args: &[&str]) -> Command {
        let mut command = machine.command("curl");
        command.args(&self.curl).args(args);
        command
    }

    /// Pushes an image with busybox and so many random bytes, which no compression makes fewer.
    pub fn push(&self, machine: &Host, name: &str, tag: &str, random: u64) {
        let root = self.dir.join("root");
        std::fs::create_dir_all(root.join("bin")).unwrap();
        std::fs::copy("/bin/busybox", root.join("bin/busybox")).unwrap();
        let mut filler = std::fs::File::create(root.join("filler")).unwrap();
        std::io::copy(&mut std::fs::File::open("/dev/urandom").unwrap().take(random), &mut filler).unwrap();
        self.push_directory(machine, name, tag, &root);
    }

    /// Pushes an image whose one layer is the content of `root`; returns the digest of its manifest.
    pub fn push_directory(&self, machine: &Host, name: &str, tag: &str, root: &Path) -> String {
        let layer = self.dir.join("layer.tar");
        let entries = std::fs::read_dir(root).unwrap().map(|entry| entry.unwrap().file_name());
        run(Command::new("tar").arg("-C").arg(root).arg("-cf").arg(&layer).args(entries));
        let layer = Blob::new(layer, "application/vnd.oci.image.layer.v1.tar");
        let architecture = if cfg!(target_arch = "x86_64") { "amd64" } else { "arm64" };
        let config = serde_json::json!({
            "architecture": architecture, "os": "linux", "config": { "Entrypoint": ["/bin/busybox"], "Cmd": ["sleep", "3600"] },
            "rootfs": { "type": "layers", "diff_ids": [layer.digest] },
        });
        let config = self.write("config.json", &config, "application/vnd.oci.image.config.v1+json");
        for blob in [&config, &layer] {
            let begin = format!("{}{name}/blobs/uploads/", self.url);
            let headers = run(&mut self.curl(machine, &["-X", "POST", "-D", "-", "-o", "/dev/null", &begin]));
            let headers = String::from_utf8_lossy(&headers.stdout).into_owned();
            let place = headers.lines().find_map(|line| line.strip_prefix("Location: ")).expect("a place to upload to");
            blob.put(self, machine, &format!("{}&digest={}", place.trim(), blob.digest));
        }
        let kind = "application/vnd.oci.image.manifest.v1+json";
        let manifest = serde_json::json!({
            "schemaVersion": 2, "mediaType": kind, "config": config.descriptor(), "layers": [layer.descriptor()],
        });
        let manifest = self.write("manifest.json", &manifest, kind);
        manifest.put(self, machine, &format!("{}{name}/manifests/{tag}", self.url));
        manifest.digest
    }

    fn write(&self, file: &str, text: &serde_json::Value, kind: &'static str) -> Blob {
        let path = self.dir.join(file);
        std::fs::write(&path, text.to_string()).unwrap();
        Blob::new(path, kind)
    }
}

/// A file to push.
struct Blob {
    path: PathBuf,
    kind: &'static str,
    digest: String,
}

impl Blob {
    fn new(path: PathBuf, kind: &'static str) -> Blob {
        let sum = run(Command::new("sha256sum").arg(&path));
        let digest = format!("sha256:{}", &String::from_utf8_lossy(&sum.stdout)[..64]);
        Blob { path, kind, digest }
    }

    fn descriptor(&self) -> serde_json::Value {
        let size = std::fs::metadata(&self.path).unwrap().len();
        serde_json::json!({ "mediaType": self.kind, "digest": self.digest, "size": size })
    }

    fn put(&self, registry: &Registry, machine: &Host, url: &str) {
        let (kind, file) = (format!("Content-Type: {}", self.kind), self.path.to_str().unwrap());
        run(&mut registry.curl(machine, &["-X", "PUT", "-H", &kind, "-T", file, url]));
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A CA and what it signs for 127.0.0.1.
fn certificates(dir: &Path) {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    // With the same name as the leaf, OpenSSL would take the leaf for self-signed.
    authority.distinguished_name.push(DnType::CommonName, "registry test CA");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca = authority.self_signed(&key).unwrap();
    let leaf_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let leaf = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
    let leaf = leaf.signed_by(&leaf_key, &Issuer::new(authority, key)).unwrap();
    for (file, text) in [("ca.pem", ca.pem()), ("cert.pem", leaf.pem()), ("key.pem", leaf_key.serialize_pem())] {
        std::fs::write(dir.join(file), text).unwrap();
    }
}
