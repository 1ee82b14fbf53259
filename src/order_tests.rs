//! Modules import only from those below them, so that each can be read without what uses it.

use std::path::{Path, PathBuf};

/// From the lowest to the highest.
const ORDER: [&str; 17] = [
    "component_config",
    "catalog",
    "heavy",
    "lock",
    "process",
    "init",
    "shutdown",
    "programs",
    "storage",
    "webhook",
    "auth",
    "admission",
    "strategy",
    "apiserver",
    "node",
    "server",
    "cli",
];

fn files(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path()) {
        if entry.is_dir() {
            files(&entry, found);
        } else if entry.extension().is_some_and(|extension| extension == "rs") {
            found.push(entry);
        }
    }
}

/// The modules of this crate that the code of a file names; its tests may use anything.
fn imports(text: &str) -> impl Iterator<Item = &str> {
    let code = text.split("#[cfg(test)]\nmod tests").next().unwrap_or_default();
    let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    lines.flat_map(|line| line.split("crate::").skip(1)).map(|path| {
        let end = path.find(|c: char| !c.is_ascii_alphanumeric() && c != '_').unwrap_or(path.len());
        &path[..end]
    })
}

#[test]
fn modules_import_only_from_those_below_them() {
    let mut upward = Vec::new();
    for (height, module) in ORDER.iter().enumerate() {
        let (folder, file) = (Path::new("src").join(module), Path::new("src").join(format!("{module}.rs")));
        let mut found = Vec::new();
        if folder.is_dir() {
            files(&folder, &mut found)
        } else {
            found.push(file)
        }
        let is_test = |path: &PathBuf| path.to_string_lossy().contains("test");
        for path in found.iter().filter(|path| !is_test(path)) {
            let text = std::fs::read_to_string(path).unwrap();
            let above =
                imports(&text).filter(|name| ORDER.iter().position(|m| m == name).is_some_and(|at| at > height));
            upward.extend(above.map(|name| format!("{} imports {name}", path.display())));
        }
    }
    assert!(upward.is_empty(), "{upward:#?}");
}
