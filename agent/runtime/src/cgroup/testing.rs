//! A cgroup tree of plain files.

use std::fs;

use super::Hierarchy;

pub struct FakeTree {
    pub cgroups: Hierarchy,
    root: tempfile::TempDir,
}

impl FakeTree {
    /// A unified hierarchy with these files and contents.
    pub fn v2(files: &[(&str, &str)]) -> Self {
        let root = tempfile::tempdir().unwrap();
        Self { cgroups: Hierarchy::V2(root.path().to_owned()), root }.with(files)
    }

    /// One hierarchy for each controller, in a folder of its name.
    pub fn v1(controllers: &[&str], files: &[(&str, &str)]) -> Self {
        let root = tempfile::tempdir().unwrap();
        let mounts = controllers.iter().map(|name| ((*name).to_owned(), root.path().join(name)));
        Self { cgroups: Hierarchy::V1(mounts.collect()), root }.with(files)
    }

    fn with(self, files: &[(&str, &str)]) -> Self {
        files.iter().for_each(|(file, text)| self.write(file, text));
        self
    }

    pub fn write(&self, file: &str, text: &str) {
        let path = self.root.path().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    pub fn read(&self, file: &str) -> String {
        fs::read_to_string(self.root.path().join(file)).unwrap()
    }
}
