//! An unprivileged user with a kubeconfig for the namespace `shop`, whose token comes from a credential plug-in.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};

use crate::harness::{Server, binary};

pub const USER: &str = "4711";

pub struct Laptop {
    home: tempfile::TempDir,
    /// The program and the arguments that enter the server's network namespace.
    enter: Vec<std::ffi::OsString>,
}

/// What a command has printed.
pub struct Finished {
    pub stdout: String,
    pub stderr: String,
    has_succeeded: bool,
}

impl Laptop {
    /// The user has the ClusterRole `edit` in `shop`.
    pub fn new(server: &Server) -> Laptop {
        let shell = server.host.command("sh");
        let enter = std::iter::once(shell.get_program()).chain(shell.get_args()).map(ToOwned::to_owned).collect();
        let laptop = Laptop { home: tempfile::tempdir().unwrap(), enter };
        fs::set_permissions(laptop.path(""), Permissions::from_mode(0o755)).unwrap();
        // No story reaches the machine's own container engines.
        for engine in ["docker", "podman", "buildah"] {
            laptop.program(engine, "exit 1");
        }
        server.kubectl(&["create", "namespace", "shop"]);
        server.kubectl(&["create", "serviceaccount", "-n=shop", "jane"]);
        server.kubectl(&[
            "create",
            "rolebinding",
            "-n=shop",
            "jane",
            "--clusterrole=edit",
            "--serviceaccount=shop:jane",
        ]);
        // A controller fills in the rules of the aggregated roles.
        let may_edit = ["auth", "can-i", "-n=shop", "create", "deployments", "--as=system:serviceaccount:shop:jane"];
        crate::assert_eventually!(60, "the role has its rules", server.kubectl_try(&may_edit));
        let token = server.kubectl(&["create", "token", "-n=shop", "jane"]);
        laptop.program("sign-in", &format!("echo '{}'", json!({"status": {"token": token}})));
        let own: Value = serde_json::from_str(&server.kubectl(&["config", "view", "--raw", "-o=json"])).unwrap();
        let exec = json!({"apiVersion": "client.authentication.k8s.io/v1", "command": laptop.path("bin/sign-in")});
        let config = json!({
            "current-context": "c",
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "jane", "namespace": "shop"}}],
            "clusters": [{"name": "c", "cluster": own["clusters"][0]["cluster"]}],
            "users": [{"name": "jane", "user": {"exec": exec}}],
        });
        fs::write(laptop.path("kubeconfig"), config.to_string()).unwrap();
        laptop
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// From now on the server has a name that only the proxy knows.
    pub fn use_proxy(&self, url: &str) {
        let mut config: Value = serde_json::from_slice(&fs::read(self.path("kubeconfig")).unwrap()).unwrap();
        let cluster = &mut config["clusters"][0]["cluster"];
        cluster["server"] = "https://cluster.test:6443".into();
        cluster["tls-server-name"] = "localhost".into();
        cluster["proxy-url"] = url.into();
        fs::write(self.path("kubeconfig"), config.to_string()).unwrap();
    }

    /// Installs a shell script that comes before the machine's programs.
    pub fn program(&self, name: &str, script: &str) {
        let path = self.path("bin").join(name);
        fs::create_dir_all(self.path("bin")).unwrap();
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(path, Permissions::from_mode(0o755)).unwrap();
    }

    pub fn search_path(&self) -> String {
        format!("{}:/usr/bin:/bin", self.path("bin").display())
    }

    /// A program as any user. It is passed as a descriptor, since its directory may be closed to that user.
    pub fn command_of(&self, uid: &str, program: PathBuf) -> Command {
        let script = format!(r#"exec setpriv --reuid={uid} --regid={uid} --clear-groups /proc/self/fd/3 "$@" 3<"$0""#);
        let mut command = Command::new(&self.enter[0]);
        command.args(&self.enter[1..]).args(["-c", &script]).arg(program).current_dir(self.path(""));
        command.env_clear().env("PATH", self.search_path()).env("KUBECONFIG", self.path("kubeconfig"));
        command
    }

    /// `coracle images` with these arguments.
    pub fn command(&self, arguments: &str) -> Command {
        let mut command = self.command_of(USER, binary());
        command.arg("images").args(arguments.split(' '));
        command
    }

    pub fn images(&self, arguments: &str) -> Finished {
        finish(&mut self.command(arguments))
    }
}

impl Finished {
    #[track_caller]
    pub fn success(self) -> Finished {
        assert!(self.has_succeeded, "it failed: {}", self.stderr);
        self
    }

    /// Returns the message.
    #[track_caller]
    pub fn failure(self) -> String {
        assert!(!self.has_succeeded, "it succeeded: {}{}", self.stdout, self.stderr);
        self.stderr
    }
}

pub fn finish(command: &mut Command) -> Finished {
    let output = command.output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Finished { stdout: text(&output.stdout), stderr: text(&output.stderr), has_succeeded: output.status.success() }
}
