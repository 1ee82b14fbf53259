//! Images made of this machine's own programs: no registry can be reached where the tests run.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Server, binary, run};

/// The files of an image, in a folder of the server that is to have it.
pub struct ImageFiles {
    dir: PathBuf,
    root: PathBuf,
}

impl ImageFiles {
    /// busybox under these names, and nothing else.
    pub fn shell(server: &Server, name: &str, applets: &[&str]) -> ImageFiles {
        ImageFiles::shell_in(server.dir.path().join("images").join(name), applets)
    }

    /// The same in any folder.
    pub fn shell_in(dir: PathBuf, applets: &[&str]) -> ImageFiles {
        let files = ImageFiles { root: dir.join("root"), dir };
        files.copy("/bin/busybox");
        for applet in applets {
            symlink("busybox", files.root.join("bin").join(applet)).unwrap();
        }
        files
    }

    /// A folder that everybody may write to.
    pub fn open_folder(&self, path: &str) -> &ImageFiles {
        let folder = self.place(path);
        std::fs::create_dir_all(&folder).unwrap();
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o1777)).unwrap();
        self
    }

    pub fn script(&self, path: &str, text: &str) -> &ImageFiles {
        let file = self.place(path);
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o755)).unwrap();
        self
    }

    /// Files and folders of the machine, at the same place.
    pub fn copy(&self, path: &str) -> &ImageFiles {
        run(Command::new("cp").args(["-rL", path]).arg(self.place(path)));
        self
    }

    /// A file of the machine, at another place.
    pub fn copy_to(&self, file: &Path, path: &str) -> &ImageFiles {
        std::fs::copy(file, self.place(path)).unwrap();
        self
    }

    /// A program of the machine with the libraries that it needs.
    pub fn program(&self, path: &str) -> &ImageFiles {
        let libraries = run(Command::new("ldd").arg(path)).stdout;
        let libraries = String::from_utf8_lossy(&libraries).into_owned();
        for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
            self.copy(library);
        }
        // The loader finds libraries outside its usual folders only through the cache.
        self.copy("/etc/ld.so.cache").copy(path)
    }

    fn place(&self, path: &str) -> PathBuf {
        let place = self.root.join(Path::new(path).strip_prefix("/").unwrap());
        std::fs::create_dir_all(place.parent().unwrap()).unwrap();
        place
    }

    /// Imports the image under a name. `config`: entry point, environment and the like.
    pub fn import(&self, server: &Server, name: &str, config: Value) {
        self.import_into(&[server.data_dir()], name, config);
    }

    /// The same for the nodes with these data folders.
    pub fn import_into(&self, data_dirs: &[PathBuf], name: &str, config: Value) {
        let archive = self.archive(name, config);
        for data_dir in data_dirs {
            run(Command::new(binary()).args(["images", "import"]).arg(&archive).arg("--data-dir").arg(data_dir));
        }
        std::fs::remove_dir_all(&self.dir).unwrap();
    }

    /// Packs the image as a Docker archive in its folder.
    pub fn archive(&self, name: &str, config: Value) -> PathBuf {
        let tar = |archive: &str, folder: &str, what: &[&str]| {
            let owner = ["--owner=0", "--group=0", "-cf", archive, "-C", folder];
            run(Command::new("tar").current_dir(&self.dir).args(owner).args(what));
        };
        tar("layer.tar", "root", &["."]);
        let sum = run(Command::new("sha256sum").arg(self.dir.join("layer.tar"))).stdout;
        let layer = format!("sha256:{}", String::from_utf8_lossy(&sum[..64]));
        let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
        let rootfs = json!({"type": "layers", "diff_ids": [layer]});
        let config = json!({"architecture": architecture, "os": "linux", "config": config, "rootfs": rootfs});
        let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]);
        for (file, text) in [("config.json", config), ("manifest.json", manifest)] {
            std::fs::write(self.dir.join(file), text.to_string()).unwrap();
        }
        tar("image.tar", ".", &["manifest.json", "config.json", "layer.tar"]);
        self.dir.join("image.tar")
    }
}
