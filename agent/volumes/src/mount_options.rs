//! What the `mountOptions` of a PersistentVolume mean for its mounts in containers.

use std::path::PathBuf;

use super::Mounted;

/// The annotation that preceded the field. As upstream, it takes precedence.
pub(crate) const ANNOTATION: &str = "volume.beta.kubernetes.io/mount-options";

/// Options that replace each other. The first of each group is the default.
const GROUPS: [&[&str]; 8] = [
    &["rw", "ro"],
    &["suid", "nosuid"],
    &["dev", "nodev"],
    &["exec", "noexec"],
    &["symfollow", "nosymfollow"],
    &["diratime", "nodiratime"],
    &["atime", "noatime", "relatime", "strictatime"],
    &["async", "sync"],
];
/// Options that mount(8) does not pass to the kernel, or that every mount in a container has.
const WITHOUT_EFFECT: [&str; 9] = ["", "_netdev", "auto", "bind", "defaults", "noauto", "nofail", "nouser", "rbind"];
/// The options that a mount in a container does not inherit from its source.
const NOT_INHERITED: [&str; 3] = ["nosuid", "nodev", "noexec"];
/// The options that restrict a container. A bind mount on the node cannot stand in for the runtime: runc clears them from a
/// read-only mount, and from version 1.2 from every mount.
const RESTRICTIONS: [&str; 4] = ["nosuid", "nodev", "noexec", "nosymfollow"];

impl Mounted {
    /// A path of the node, to which no option has been applied.
    pub(crate) fn of_node(path: PathBuf, read_only: bool, written: &[String]) -> Self {
        let mut options = Vec::<String>::new();
        for option in written.iter().flat_map(|list| list.split(',')).map(str::trim) {
            let group = GROUPS.iter().find(|group| group.contains(&option));
            if let Some(group) = group {
                options.retain(|earlier| !group.contains(&earlier.as_str()));
            }
            if group.is_none_or(|group| group[0] != option) && !WITHOUT_EFFECT.contains(&option) {
                options.push(option.to_owned());
            }
        }
        let is_write_protected = options.iter().any(|option| option == "ro");
        let read_only = read_only || is_write_protected;
        options.retain(|option| option != "ro");
        let required_options =
            options.iter().filter(|option| RESTRICTIONS.contains(&option.as_str())).cloned().collect();
        Self { path, read_only, is_write_protected, options, required_options, ..Self::default() }
    }

    /// A file system that has been mounted with these options.
    pub(crate) fn of_mount(path: PathBuf, read_only: bool, written: &[String]) -> Self {
        let mut mounted = Self::of_node(path, read_only, written);
        mounted.options.retain(|option| NOT_INHERITED.contains(&option.as_str()));
        // It has them as far as upstream's kubelet provides, and common storage classes set them.
        mounted.required_options.clear();
        mounted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_option_of_a_group_counts_and_none_makes_a_read_only_claim_writable() {
        let written = ["defaults,rw, noexec,nodev", "noatime", "dev,relatime,ro,hard"].map(str::to_owned);
        let local = Mounted::of_node(PathBuf::new(), false, &written);
        assert_eq!((local.read_only, &*local.options.join(",")), (true, "noexec,relatime,hard"));
        assert_eq!(Mounted::of_mount(PathBuf::new(), false, &written).options, ["noexec"]);
        assert_eq!(local.required_options, ["noexec"]);
        assert!(Mounted::of_mount(PathBuf::new(), false, &written).required_options.is_empty());
        for read_only in [false, true] {
            assert_eq!(Mounted::of_node(PathBuf::new(), read_only, &["ro,rw".to_owned()]).read_only, read_only);
        }
    }
}
