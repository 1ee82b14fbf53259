//! The user's files in k3s's directories. Coracle gets copies, so that a revert finds the originals as they were, and they can be
//! deleted after `--finish`.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, ensure};
use coracle_common::files::write_durably;
use coracle_images::registry::{config::Config, provider::Providers};
use coracle_migrate::installation::Installation;
use coracle_migrate::report::Report;
use coracle_migrate::switch::leftovers;
use coracle_schema::{text, yaml};

use super::{CONFIG, DATA_DIR, Layer, below, is_among};

/// The manifests that k3s writes at each start, besides those in the folder `metrics-server`.
const PACKAGED: &str = "ccm.yaml coredns.yaml local-storage.yaml rolebindings.yaml runtimes.yaml traefik.yaml";
/// Flags for a place that Coracle writes to.
const OUTPUTS: &str = "audit-log-path ingress-access-log log snapshot-dir";
/// Flags for a directory that Coracle only reads. The others, such as that of volumes, stay in use where they are.
const FOLDERS: &str = "cdi-spec-dir image-credential-provider-bin-dir image-credential-provider-config";
const MAX_FILES: usize = 10_000;

enum Content {
    Copy(PathBuf),
    /// A document whose paths were replaced.
    Text(String),
    /// A link out of k3s's directories, such as into a Git checkout.
    Link(PathBuf),
}

pub(super) struct Files {
    /// k3s's directories.
    owned: Vec<PathBuf>,
    /// A file that a setting names keeps its whole path below this one, so relative references stay valid.
    mirror: PathBuf,
    /// By destination.
    contents: BTreeMap<PathBuf, Content>,
}

impl Files {
    /// Lists the files, and points `flags` to the copies. `disabled` has k3s's names of manifests.
    pub(super) fn collect(
        root: &Path,
        k3s: &Installation,
        disabled: &[&str],
        flags: &mut Layer,
        report: &mut Report,
    ) -> anyhow::Result<Files> {
        let (config, data_dir) = (below(root, CONFIG), below(root, DATA_DIR));
        let providers = root.join("var/lib/rancher/credentialprovider");
        let mut owned = vec![root.join("etc/rancher"), root.join("var/lib/rancher"), k3s.data_dir.clone()];
        owned.extend(k3s.data_dir.canonicalize());
        let mut files = Files { owned, mirror: config.with_file_name("k3s"), contents: BTreeMap::new() };

        let named = |flag: &str| Some(PathBuf::from(&flags.get(flag)?.last()?.text));
        let registries = named("private-registry").unwrap_or_else(|| root.join("etc/rancher/k3s/registries.yaml"));
        let plugins = named("image-credential-provider-config").unwrap_or_else(|| providers.join("config.yaml"));
        let programs = named("image-credential-provider-bin-dir").unwrap_or_else(|| providers.join("bin"));
        if let Err(error) = Providers::load(&plugins, &programs) {
            report.blocks("file", plugins.display(), error, "correct or remove it");
        }
        if registries.is_file() {
            check_registries(&registries, report)?;
            if files.is_owned(&registries) {
                flags.remove("private-registry");
                files.add_document(&registries, config.with_file_name("registries.yaml"))?;
                report.unchanged("file", registries.display(), "copied");
            }
        }

        // The packaged charts are copied, because Traefik stays where the built-in proxy cannot replace it.
        let manifests = k3s.data_dir.join("server/manifests");
        let gateway = leftovers::gateway_manifest(&k3s.data_dir);
        let is_left_out = |path: &Path| {
            let Some(name) = path.strip_prefix(&manifests).ok().and_then(Path::to_str) else { return false };
            let stem = name.rsplit_once('.').map_or(name, |(stem, _)| stem);
            name == "metrics-server"
                || is_among(PACKAGED, name.trim_end_matches(".skip"))
                || gateway.as_deref() == Some(path)
                || disabled.iter().any(|disabled| [name, stem].contains(disabled))
        };
        let trees = ["server/manifests", "server/static", "agent/pod-manifests"].map(|it| (k3s.data_dir.join(it), it));
        for (from, name) in trees.into_iter().chain([(providers, "credentialprovider")]) {
            let (before, to) = (files.contents.len(), data_dir.join(name));
            files.add_tree(&from, &to, &is_left_out)?;
            if files.contents.len() > before {
                let text = format!(
                    "the files there ({}) are copied, and later changes have no effect",
                    files.contents.len() - before
                );
                report.differs("file", from.display(), text, format!("afterwards, edit those in {}", to.display()));
            }
        }

        files.check_manifests(&data_dir, report);

        for (flag, values) in flags.iter_mut().filter(|(flag, _)| *flag != "write-kubeconfig") {
            for value in values.iter_mut().filter(|value| value.text.starts_with('/')) {
                if let Some(path) = files.relocate(flag, Path::new(&value.text), k3s, &data_dir)? {
                    let text = format!("Coracle uses {} instead of {}", path.display(), value.text);
                    report.differs("file", flag, text, "afterwards, point your tools to the new path");
                    value.text = path.display().to_string();
                }
            }
        }
        Ok(files)
    }

    /// k3s applies a file with a slip, and Coracle does not. The objects of a manifest then stay, but a static pod would be lost.
    fn check_manifests(&self, data_dir: &Path, report: &mut Report) {
        for (to, content) in &self.contents {
            let (Content::Copy(from) | Content::Link(from)) = content else { continue };
            let is_pod = to.starts_with(data_dir.join("agent/pod-manifests"));
            let is_read = is_pod || to.starts_with(data_dir.join("server/manifests"));
            if !is_read || !text::has_extension(to, &["yaml", "yml", "json"]) {
                continue;
            }
            let file = text::read(from).and_then(|text| yaml::scan(&text)).unwrap_or_default();
            let Err(error) = file.checked() else { continue };
            let text = format!("it would not be applied: {error}");
            let remedy = "correct it; see docs/files.md";
            if is_pod {
                report.blocks("file", from.display(), text, remedy);
            } else {
                report.differs("file", from.display(), text, remedy);
            }
        }
    }

    /// The new value of a flag that names a path, if it needs one.
    fn relocate(
        &mut self,
        flag: &str,
        path: &Path,
        k3s: &Installation,
        data_dir: &Path,
    ) -> anyhow::Result<Option<PathBuf>> {
        let copy = self.mirrored(path);
        if is_among(OUTPUTS, flag) {
            // Coracle's store has `server/db` to itself.
            let moved = |rest: &Path| match rest.strip_prefix("server/db") {
                Ok(rest) => data_dir.join("server").join(rest),
                Err(_) => data_dir.join(rest),
            };
            return Ok(path.strip_prefix(&k3s.data_dir).ok().map(moved));
        } else if path.is_file()
            && (self.is_owned(path) || references(path).iter().any(|it| self.is_owned(it.as_ref())))
        {
            self.add_document(path, copy.clone())?;
        } else if is_among(FOLDERS, flag) && self.is_owned(path) {
            self.add_tree(path, &copy, &|_| false)?;
        } else {
            return Ok(None);
        }
        Ok(Some(copy))
    }

    fn is_owned(&self, path: &Path) -> bool {
        self.owned.iter().any(|folder| path.starts_with(folder))
    }

    fn mirrored(&self, path: &Path) -> PathBuf {
        let mut relative = PathBuf::new();
        for component in path.components() {
            match component {
                Component::Normal(name) => relative.push(name),
                Component::ParentDir => _ = relative.pop(),
                _ => {}
            }
        }
        self.mirror.join(relative)
    }

    /// Adds a file and those that it names: certificates of registries and webhooks, settings of admission plug-ins.
    fn add_document(&mut self, from: &Path, to: PathBuf) -> anyhow::Result<()> {
        if self.contents.contains_key(&to) {
            return Ok(());
        }
        self.contents.insert(to.clone(), Content::Copy(from.to_owned()));
        let mut names = references(from);
        names.retain(|name| !name.starts_with('/') || self.is_owned(name.as_ref()));
        for path in names.iter().map(|name| from.with_file_name(name)) {
            self.add_document(&path, self.mirrored(&path))?;
        }
        names.retain(|name| name.starts_with('/'));
        if !names.is_empty() {
            let replace = |piece: &str| match names.iter().find(|name| *name == piece.trim_end_matches(is_separator)) {
                Some(name) => piece.replacen(name, &self.mirrored(name.as_ref()).to_string_lossy(), 1),
                None => piece.to_owned(),
            };
            let content = text::read(from)?.split_inclusive(is_separator).map(replace).collect();
            self.contents.insert(to, Content::Text(content));
        }
        Ok(())
    }

    fn add_tree(&mut self, from: &Path, to: &Path, is_left_out: &dyn Fn(&Path) -> bool) -> anyhow::Result<()> {
        let context = || format!("read {}", from.display());
        if !from.try_exists().with_context(context)? {
            return Ok(());
        }
        for entry in from.read_dir().with_context(context)? {
            let name = entry.with_context(context)?.file_name();
            let (from, to) = (from.join(&name), to.join(&name));
            ensure!(self.contents.len() < MAX_FILES, "{}: more than {MAX_FILES} files; remove some", context());
            let Some(target) = from.canonicalize().ok().filter(|_| !is_left_out(&from)) else { continue };
            if from.is_symlink() && !self.is_owned(&target) {
                self.contents.insert(to, Content::Link(target));
            } else if from.is_dir() {
                self.add_tree(&from, &to, is_left_out)?;
            } else if from.is_file() {
                self.contents.insert(to, Content::Copy(from));
            }
        }
        Ok(())
    }

    /// Only root can read the copies: k3s's directories may be what protects the originals.
    pub(super) fn write(&self) -> anyhow::Result<()> {
        for (path, content) in &self.contents {
            let write = || match content {
                Content::Copy(from) => {
                    write_durably(path, &fs::read(from)?, from.metadata()?.permissions().mode() & 0o700)
                }
                Content::Text(text) => write_durably(path, text.as_bytes(), 0o600),
                Content::Link(target) => {
                    fs::create_dir_all(path.with_file_name(""))?;
                    let _ = fs::remove_file(path);
                    symlink(target, path)
                }
            };
            write().with_context(|| format!("write {}", path.display()))?;
        }
        Ok(())
    }
}

fn check_registries(path: &Path, report: &mut Report) -> anyhow::Result<()> {
    let remedy = "correct it; see docs/images.md";
    let content = text::read(path)?;
    let document = coracle_schema::yaml::to_json(content.as_bytes()).unwrap_or_default().0;
    for (_, host) in document["configs"].as_object().into_iter().flatten() {
        let names = ["ca_file", "cert_file", "key_file"].into_iter().filter_map(|key| host["tls"][key].as_str());
        for name in names.filter(|name| name.starts_with('/') && !Path::new(name).exists()) {
            report.differs("file", path.display(), format!("it names {name}, which does not exist"), remedy);
        }
    }
    match Config::parse(&content) {
        Ok(config) => config.warnings.iter().for_each(|text| report.differs("file", path.display(), text, remedy)),
        Err(text) => report.blocks("file", path.display(), text, remedy),
    }
    Ok(())
}

/// The words of a YAML or JSON document that name a file, possibly relative to it. A binary file has none.
fn references(path: &Path) -> Vec<String> {
    let content = text::read(path).unwrap_or_default();
    let words = content.lines().flat_map(|line| line.split(is_separator).take_while(|word| !word.starts_with('#')));
    words.filter(|word| !word.is_empty() && path.with_file_name(word).is_file()).map(str::to_owned).collect()
}

fn is_separator(letter: char) -> bool {
    letter.is_whitespace() || "\"',{}[]".contains(letter)
}
