//! The folders and workspaces of a node, as `coracle_volumes::workspace` serves them.

use std::collections::BTreeMap;

use coracle_volume_types::{
    Action, Blank, Contents, FailureKind, HostFolder, LEASE, Place, Reply, Request, STAGING, Staged, Survey,
};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub const BASE: &str = "/storage";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Lineage {
    /// The volumes have it at the start.
    Present,
    /// The first backup and the former copies have it.
    Earlier,
}

/// The complete content of a volume at one moment.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Data {
    pub claim: String,
    pub lineage: Lineage,
    pub writes: u64,
}

#[derive(Clone)]
pub struct Folder {
    inode: u64,
    data: Option<Data>,
}

#[derive(Clone)]
pub struct Workspace {
    places: Vec<String>,
    folders: Vec<String>,
    outgoing: Option<Data>,
    renewed: Instant,
}

#[derive(Clone, Default)]
pub struct Disk {
    pub folders: BTreeMap<String, Folder>,
    pub workspaces: BTreeMap<String, Workspace>,
    /// The paths that a running pod uses.
    pub mounted: Vec<String>,
    /// What each volume has beyond the bytes that its backup adds.
    pub unchanged_bytes: u64,
    /// Its copies are partial where that is allowed, and this is the result of their verification.
    pub verdict: Option<bool>,
    /// The length that its surveys report. restic always finds none.
    pub length: u64,
    /// Each volume is the root of a disk.
    pub has_mount_points: bool,
    /// The data of its volumes was last seen on this machine. Any other has a clock that hides its later installation.
    pub has_survived: bool,
    inodes: u64,
}

impl Disk {
    pub fn create(&mut self, path: &str, data: Option<Data>) {
        self.inodes += 1;
        self.folders.insert(path.to_owned(), Folder { inode: self.inodes, data });
    }

    pub fn read(&self, path: &str) -> Option<Data> {
        self.folders.get(path)?.data.clone()
    }

    /// Reading takes time, so a folder that a pod is writing to yields no complete content.
    pub fn read_at_rest(&self, path: &str) -> Option<Data> {
        self.require_unused(path).ok()?;
        self.read(path)
    }

    pub fn write(&mut self, path: &str, data: Option<Data>) {
        self.folders.get_mut(path).unwrap().data = data;
    }

    /// A pass of a move has only its last part.
    pub fn read_part(&self, workspace: &str) -> Vec<u8> {
        [vec![1], serde_json::to_vec(&self.workspaces[workspace].outgoing).unwrap()].concat()
    }

    pub fn write_part(&mut self, workspace: &str, part: &[u8]) {
        let folder = self.workspaces[workspace].folders[0].clone();
        self.write(&folder, serde_json::from_slice(&part[1..]).unwrap());
    }

    pub fn end_leases(&mut self) {
        for (name, workspace) in self.workspaces.clone() {
            if workspace.renewed.elapsed() > LEASE {
                self.close(&name);
            }
        }
    }

    pub fn perform(&mut self, Request { workspace: name, action }: Request) -> Result<Reply, FailureKind> {
        let workspace = self.workspaces.get(&name).cloned().ok_or(FailureKind::Lost);
        match action {
            Action::Open { blanks } => return Ok(self.open(name, &blanks)),
            Action::Renew => {
                self.workspaces.insert(name, Workspace { renewed: Instant::now(), ..workspace? });
            }
            Action::Close => self.close(&name),
            Action::Survey { places } => return workspace.map(|_| Reply::Surveyed(self.surveys(places.len()))),
            Action::Stage { resting_seconds, .. } => return Ok(self.stage(&workspace?, resting_seconds.is_some())),
            Action::Verify => return workspace.map(|_| Reply::Verified { is_unchanged: self.verdict.unwrap() }),
            Action::Send { place, is_last } => {
                if is_last {
                    self.require_unused(&path(&place))?;
                }
                let outgoing = self.read(&path(&place));
                self.workspaces.insert(name, Workspace { outgoing, ..workspace? });
            }
            Action::Conclude | Action::Share | Action::Receive => return workspace.map(|_| Reply::Done),
            Action::Digest { place } => {
                let folders = workspace?.folders;
                let folder = place.as_ref().map_or_else(|| folders[0].clone(), path);
                return Ok(Reply::Digest(format!("{:?}", self.read(&folder))));
            }
            Action::Commit { aside } => {
                return workspace.and_then(|it| self.put(&it.folders[0], &it.places[0], &aside));
            }
            Action::Revert { place, from, aside } => {
                return workspace.and_then(|_| self.put(&in_base(&from), &path(&place), &aside));
            }
            Action::Inspect { place } => return Ok(self.found(path(&place))),
            Action::SetAside { place, aside } => {
                if !self.folders.contains_key(&in_base(&aside)) {
                    self.rename(&path(&place), &in_base(&aside))?;
                }
                return Ok(self.found(in_base(&aside)));
            }
            Action::Release { place } => {
                self.folders.remove(&path(&place));
            }
            Action::Examine { place, .. } => return Ok(Reply::Examined(self.examine(&path(&place)))),
            Action::Unpack { place } => {
                self.require_unused(&path(&place))?;
                if let Some(staged) = self.folders.remove(&staged(&path(&place))) {
                    self.write(&path(&place), staged.data);
                }
            }
        }
        Ok(Reply::Done)
    }

    fn open(&mut self, name: String, blanks: &[Blank]) -> Reply {
        let places: Vec<String> = blanks.iter().map(|blank| path(&blank.place)).collect();
        let folders: Vec<String> = (0..blanks.len()).map(|at| in_base(&format!(".{name}{at}"))).collect();
        for folder in &folders {
            self.create(folder, None);
        }
        let reply = Reply::Opened { places: places.clone(), folders: folders.clone() };
        self.workspaces.insert(name, Workspace { places, folders, outgoing: None, renewed: Instant::now() });
        reply
    }

    fn close(&mut self, prefix: &str) {
        let hidden = in_base(&format!(".{prefix}"));
        self.workspaces.retain(|name, _| !name.starts_with(prefix));
        self.folders.retain(|path, _| !path.starts_with(&hidden));
    }

    /// A node freezes and thaws the pods within this one request.
    fn stage(&mut self, workspace: &Workspace, may_be_partial: bool) -> Reply {
        for (place, folder) in workspace.places.iter().zip(&workspace.folders) {
            let data = self.read(place);
            self.write(folder, data);
        }
        let is_partial = may_be_partial && self.verdict.is_some();
        let copy = Staged::Copied { pause_milliseconds: 1, surveys: self.surveys(workspace.places.len()), is_partial };
        Reply::Staged { copy, warnings: Vec::new() }
    }

    fn put(&mut self, from: &str, to: &str, aside: &str) -> Result<Reply, FailureKind> {
        if !self.folders.contains_key(from) {
            return Err(FailureKind::Other);
        }
        let has_replaced = self.folders.contains_key(to);
        self.rename(to, &in_base(aside))?;
        self.rename(from, to)?;
        Ok(Reply::Placed { has_replaced })
    }

    fn rename(&mut self, from: &str, to: &str) -> Result<(), FailureKind> {
        self.require_unused(from)?;
        if let Some(folder) = self.folders.remove(from) {
            self.folders.insert(to.to_owned(), folder);
        }
        Ok(())
    }

    fn require_unused(&self, path: &str) -> Result<(), FailureKind> {
        if self.mounted.iter().any(|mounted| mounted == path) { Err(FailureKind::InUse) } else { Ok(()) }
    }

    /// The volumes are never at rest.
    fn surveys(&self, count: usize) -> Vec<Survey> {
        vec![
            Survey {
                files: 1,
                bytes: super::snapshots::ADDED + self.unchanged_bytes,
                length: self.length,
                ..Survey::default()
            };
            count
        ]
    }

    fn examine(&self, path: &str) -> HostFolder {
        let contents = match self.folders.get(path) {
            None => Contents::Missing,
            Some(_) if self.folders.contains_key(&staged(path)) => Contents::Unfinished,
            Some(Folder { data: Some(_), .. }) => Contents::Files,
            Some(_) => Contents::Empty,
        };
        let is_fixed = self.has_mount_points && contents != Contents::Missing;
        let mount_point = if is_fixed { path } else { "/" }.to_owned();
        let is_used = self.require_unused(path).is_err();
        HostFolder { contents, is_fixed, is_used, mount_point, observed: 2, installed: u64::from(self.has_survived) }
    }

    fn found(&self, path: String) -> Reply {
        Reply::Found { inode: self.folders.get(&path).map(|folder| folder.inode), path, free_bytes: None }
    }
}

pub fn in_base(folder: &str) -> String {
    format!("{BASE}/{folder}")
}

fn path(place: &Place) -> String {
    if place.base.is_empty() { in_base(&place.folder) } else { format!("{}/{}", place.base, place.folder) }
}

fn staged(path: &str) -> String {
    format!("{path}/{}/{}", STAGING.0, STAGING.1)
}
