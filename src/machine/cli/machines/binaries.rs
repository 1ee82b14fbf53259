//! The binary for a machine: this one, or the same version for another architecture from the signed release.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::File;
use std::io::{self, Seek};

use anyhow::{Context, bail, ensure};
use coracle_apimachinery::release::stamp;
use coracle_common::upgrade::release::Binary;
use coracle_node::upgrade::binaries::{copy_verified, measure};

use super::ConnectionArgs;
use crate::cli::client::{Instance, print_line};
use crate::cli::instance::Lookup;
use crate::cli::upgrade::source::Source;

/// Each architecture is fetched once.
pub struct Binaries<'a> {
    instance: &'a Instance,
    args: &'a ConnectionArgs,
    fetched: BTreeMap<&'static str, (Binary, File)>,
}

impl<'a> Binaries<'a> {
    pub fn new(instance: &'a Instance, args: &'a ConnectionArgs) -> Self {
        Self { instance, args, fetched: BTreeMap::new() }
    }

    /// The digest and the content for a machine whose `uname -m` is `processor`.
    pub fn get(&mut self, processor: &str) -> anyhow::Result<(&Binary, &File)> {
        let wanted = architecture(processor)?;
        let is_own = wanted == architecture(std::env::consts::ARCH)?;
        let (binary, file) = match self.fetched.entry(wanted) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) if is_own => entry.insert(own().context("read this binary")?),
            Entry::Vacant(entry) => {
                let fetched = fetch(self.instance, self.args, wanted);
                entry.insert(fetched.with_context(|| format!("get the binary for {wanted} (see --release)"))?)
            }
        };
        file.rewind()?;
        Ok((&*binary, &*file))
    }
}

fn own() -> io::Result<(Binary, File)> {
    let file = File::open("/proc/self/exe")?;
    Ok((measure(&file, io::sink())?, file))
}

fn fetch(instance: &Instance, args: &ConnectionArgs, architecture: &str) -> anyhow::Result<(Binary, File)> {
    let version = &stamp().version;
    let resolv_conf = Lookup::of(instance).text("resolv-conf")?.unwrap_or_else(|| "/etc/resolv.conf".to_owned());
    let (source, _) =
        Source::parse(args.release.as_ref().unwrap_or(version), stamp().url.as_deref(), resolv_conf.as_ref())?;
    let (_, manifest) = source.verified(args.public_key.as_deref())?;
    ensure!(manifest.version == *version, "{source} holds version {}, but this server has {version}", manifest.version);
    let binary = manifest.binary(architecture)?;
    print_line(format_args!("Fetching the binary for {architecture} from {source}."));
    // The file has no name while it is written, so that an interruption leaves nothing behind.
    let path = instance.data_dir.join(format!("server/download-{:016x}", rand::random::<u64>()));
    let file = File::create_new(&path).with_context(|| format!("create {}", path.display()))?;
    std::fs::remove_file(&path)?;
    source.binary(architecture, |content| copy_verified(binary, content, &file))?;
    Ok((binary.clone(), file))
}

fn architecture(processor: &str) -> anyhow::Result<&'static str> {
    match processor {
        "x86_64" => Ok("amd64"),
        "aarch64" => Ok("arm64"),
        "arm" | "armv7l" | "armv8l" => Ok("armv7"),
        _ => bail!("unsupported processor {processor:?}: Coracle supports amd64, arm64 and armv7"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processors_get_the_binary_that_the_installer_would_choose() {
        let installer = include_str!("../../../../install.sh");
        for processor in ["x86_64", "aarch64", "armv7l", "armv8l"] {
            let case = installer.lines().find(|line| line.contains(processor) && line.contains("ARCH=")).unwrap();
            assert!(case.contains(&format!("ARCH={} ", architecture(processor).unwrap())), "{case}");
        }
        assert!(architecture("armv6l").is_err());
    }
}
