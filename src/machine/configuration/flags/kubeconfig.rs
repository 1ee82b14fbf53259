//! Checks of the flags about the kubeconfig that a server writes for its users.

use std::path::Path;

use coracle_schema::text;

/// `--write-kubeconfig-mode`: always octal.
pub(super) fn mode(text: &str) -> Result<u32, &'static str> {
    u32::from_str_radix(text.strip_prefix("0o").unwrap_or(text), 8)
        .ok()
        .filter(|mode| mode & !0o777 == 0 && mode & 0o400 != 0)
        .ok_or("expected an octal mode that the owner can read, such as \"0600\"")
        // A template that renders an unquoted 0644 writes 420, which as an octal mode lets the group replace the credential.
        .and_then(|mode| match (mode & 0o200, mode & 0o022) {
            (0, 1..) => Err(
                "the file would be writable by others but not by its owner; write the mode in octal, such as \"0644\"",
            ),
            _ => Ok(mode),
        })
}

/// `--write-kubeconfig-group`: a number, or a name in `groups`. A static program cannot load the host's other name services.
pub(super) fn group(name: &str, groups: &Path) -> Result<u32, String> {
    let listed = || {
        let all = text::read(groups).ok()?;
        all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')?.split(':').nth(1)?.parse().ok())
    };
    name.parse()
        .ok()
        .or_else(listed)
        .ok_or_else(|| format!("expected a group name from {} or a numeric ID", groups.display()))
}

/// `--write-kubeconfig-name`.
pub(super) fn name(text: &str) -> Result<(), &'static str> {
    let is_plain = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ');
    is_plain.then_some(()).ok_or("expected a name of printable ASCII characters")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_is_a_whole_name_or_a_number() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "admins:x:7:\nadm:x:4:me\n").unwrap();
        assert_eq!(["adm", "1234", "ad"].map(|name| group(name, file.path()).ok()), [Some(4), Some(1234), None]);
    }
}
