//! The user who ran sudo. A static program cannot load the host's name services, so only sudo's variables and `/etc` are read.

use std::path::PathBuf;

use anyhow::Context;
use nix::unistd::{Gid, Uid, geteuid, setgid, setgroups, setuid};

#[derive(Debug, PartialEq, Eq)]
pub struct Account {
    pub uid: Uid,
    pub gid: Gid,
    groups: Vec<Gid>,
    pub home: Option<PathBuf>,
}

impl Account {
    /// None unless a user other than root has started this process through sudo.
    pub fn of_sudo() -> anyhow::Result<Option<Account>> {
        if !geteuid().is_root() || std::env::var_os("SUDO_UID").is_none() {
            return Ok(None);
        }
        let number = |name: &str| {
            let text = std::env::var(name).unwrap_or_default();
            text.parse::<u32>().ok().with_context(|| format!("{name} is {text:?}, expected a number, as sudo sets it"))
        };
        let uid = number("SUDO_UID")?;
        if uid == 0 {
            return Ok(None);
        }
        let mut account = Account::of(uid, number("SUDO_GID")?);
        // sudo 1.9.16 and later set it, also for the users of a directory service.
        if let Some(home) = std::env::var_os("SUDO_HOME").filter(|home| !home.is_empty()) {
            account.home = Some(home.into());
        }
        Ok(Some(account))
    }

    pub fn of(uid: u32, gid: u32) -> Account {
        let read = |path| coracle_schema::text::read_lossy(std::path::Path::new(path)).unwrap_or_default();
        Account::find(uid, gid, &read("/etc/passwd"), &read("/etc/group"))
    }

    /// The arguments of [`Account::of`].
    pub fn ids(&self) -> (u32, u32) {
        (self.uid.as_raw(), self.gid.as_raw())
    }

    fn find(uid: u32, gid: u32, passwd: &str, group: &str) -> Account {
        let user = rows(passwd).find(|row| row.len() > 5 && row[2].parse() == Ok(uid));
        let mut groups = vec![Gid::from_raw(gid)];
        if let Some(user) = &user {
            let joined = rows(group).filter(|row| row.len() > 3 && row[3].split(',').any(|name| name == user[0]));
            groups.extend(joined.filter_map(|row| row[2].parse().ok()).map(Gid::from_raw));
        }
        let home = user.map(|user| PathBuf::from(user[5])).filter(|home| home.is_absolute());
        Account { uid: Uid::from_raw(uid), gid: Gid::from_raw(gid), groups, home }
    }

    /// Gives up root for the rest of this process. From then on the kernel confines it to what the user may do, whatever
    /// links the user creates meanwhile.
    pub fn assume(&self) -> nix::Result<()> {
        setgroups(&self.groups)?;
        setgid(self.gid)?;
        setuid(self.uid)
    }
}

fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| line.split(':').collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_and_groups_are_those_of_the_user_id() {
        let passwd = "root:x:0:0::/root:/bin/sh\nbroken\njane:x:1000:100:Jane:/home/jane:/bin/sh\n";
        let group = "users:x:100:\nadm:x:4:joe,jane\nother:x:5:janet\n";
        let jane = Account::find(1000, 100, passwd, group);
        assert_eq!(jane.home, Some("/home/jane".into()));
        assert_eq!(jane.groups, [100, 4].map(Gid::from_raw));
        assert_eq!(Account::find(1001, 100, passwd, group).home, None);
    }
}
