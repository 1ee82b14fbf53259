//! `coracle images push`, `ls --cluster`, `rm --cluster` and `serve`, as an unprivileged user with only a kubeconfig runs them.

mod laptop;
mod link;
mod serve;

use std::fs::File;
use std::io::Read;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use self::laptop::{Laptop, USER, finish};
use self::link::{Fault, Link};
use crate::assert_eventually;
use crate::harness::{Background, Server, binary, run};
use crate::image::ImageFiles;

const APP: &str = "cluster.coracle.local/shop/app:1";
const LARGE: u64 = 24 << 20;

/// A Docker archive of `localhost/app:1` with a file of random bytes.
fn archive(laptop: &Laptop, folder: &str, random_bytes: u64) -> PathBuf {
    let files = ImageFiles::shell_in(laptop.path(folder), &["sleep"]);
    let filling = laptop.path("filling");
    let mut random = File::open("/dev/urandom").unwrap().take(random_bytes);
    std::io::copy(&mut random, &mut File::create(&filling).unwrap()).unwrap();
    files.copy_to(&filling, "/filling").archive("localhost/app:1", json!({"Cmd": ["/bin/sleep", "9999"]}))
}

fn listed(laptop: &Laptop) -> Vec<Value> {
    let listing: Value = serde_json::from_str(&laptop.images("ls --cluster -o json").success().stdout).unwrap();
    listing["namespaces"][0]["images"].as_array().unwrap().clone()
}

#[test]
fn an_image_is_pushed_from_each_kind_of_source_and_travels_once() {
    let server = Server::start(&[]);
    let laptop = Laptop::new(&server);
    let file = archive(&laptop, "one", 16);
    let first = laptop.images("push one/image.tar").success();
    assert_eq!(first.stdout, format!("{APP}\n"));
    assert!(first.stderr.ends_with("; 0B was already in the cluster\n"), "{}", first.stderr);

    let mut gzip = Command::new("gzip").arg("-1c").arg(&file).stdout(Stdio::piped()).spawn().unwrap();
    let piped = finish(laptop.command("push - --name piped").stdin(gzip.stdout.take().unwrap())).success();
    assert!(gzip.wait().unwrap().success());
    assert!(piped.stderr.contains("sent 0B;"), "{}", piped.stderr);
    laptop.images("push one --name unpacked").success();

    laptop.program("docker", "echo 'Cannot connect to the Docker daemon' >&2; exit 1");
    laptop.program("podman", &format!(r#"[ "$*" = "save --quiet web:latest" ] && exec cat {}"#, file.display()));
    laptop.program("buildah", "echo 'image not known' >&2; exit 125");
    std::fs::create_dir(laptop.path("web")).unwrap();
    let local = laptop.images("push web").success();
    assert_eq!(local.stdout, "cluster.coracle.local/shop/web:latest\n");
    assert!(local.stderr.contains("web:latest from podman"), "{}", local.stderr);
    let mistyped = laptop.images("push imgae.tar").failure();
    for text in ["no file \"imgae.tar\"", "docker: Cannot connect", "podman: failed", "buildah: image not known"] {
        assert!(mistyped.contains(text), "{mistyped}");
    }

    laptop.program("docker", r#"[ "$1" = image ] || { echo 'no space left' >&2; exit 1; }"#);
    assert!(laptop.images("push web").failure().contains("cannot export web:latest with docker: no space left"));
    laptop.program("docker", "exit 1");

    // Under sudo, only the calling user's storage has this image.
    laptop.program("buildah", &format!(r#"[ "$(id -u) $1" = "{USER} push" ] && cat {} >/dev/stdout"#, file.display()));
    let mut sudo = server.host.command(binary());
    sudo.args(["images", "push", "rootless", "-n", "shop", "--data-dir"]).arg(server.data_dir());
    sudo.env("PATH", laptop.search_path()).envs([("SUDO_UID", USER), ("SUDO_GID", USER), ("SUDO_USER", "jane")]);
    // The typed data directory comes first.
    sudo.env("KUBECONFIG", "/dev/null");
    assert!(finish(&mut sudo).success().stderr.contains("from buildah (as jane)"));

    let images = listed(&laptop);
    assert_eq!(images.len(), 5, "{images:?}");
    assert!(images.iter().all(|image| image["digest"] == images[0]["digest"]), "{images:?}");
    assert_eq!(laptop.images(&format!("rm --cluster {APP} piped")).success().stdout.lines().count(), 2);
    assert!(laptop.images("rm --cluster piped").failure().contains("shop/piped:latest"));
    let table = laptop.images("ls --cluster").success().stdout;
    assert!(table.contains("shop/web:latest"), "{table}");
    assert!(!table.contains(APP), "{table}");
}

#[test]
fn an_interrupted_push_resumes_and_is_invisible_until_then() {
    let server = Server::start(&[]);
    let laptop = Laptop::new(&server);
    let link = Link::new(&server);
    laptop.use_proxy(&link.url);

    archive(&laptop, "cut", LARGE);
    link.fail_after(LARGE / 2, Fault::Cut);
    let retried = laptop.images("push cut/image.tar --name cut").success();
    assert!(retried.stderr.contains("retrying: "), "{}", retried.stderr);
    assert!(link.carried() < LARGE * 4 / 3, "{} bytes were sent", link.carried());

    archive(&laptop, "killed", LARGE);
    link.fail_after(LARGE / 2, Fault::Hold);
    let push = Background(laptop.command("push killed/image.tar").stderr(Stdio::null()).spawn().unwrap());
    assert_eventually!(60, "half of the layer is sent", link.has_failed());
    drop(push);
    assert_eq!(listed(&laptop).len(), 1);
    let resumed = laptop.images("push killed/image.tar").success();
    assert!(resumed.stderr.ends_with("MB was already in the cluster\n"), "{}", resumed.stderr);
    assert!(link.carried() < LARGE * 4 / 3, "{} bytes were sent", link.carried());
    assert_eq!(listed(&laptop).len(), 2);
}

#[test]
fn a_refused_push_says_why_and_leaves_no_image() {
    let server = Server::start(&[]);
    let laptop = Laptop::new(&server);
    let file = archive(&laptop, "app", LARGE);
    let foreign = laptop.images("push app/image.tar -n default").failure();
    assert!(foreign.contains("system:serviceaccount:shop:jane"), "{foreign}");
    assert!(foreign.contains("image-pusher"), "{foreign}");
    assert!(laptop.images("ls --cluster -A").failure().contains("cannot list"));

    let mut bytes = std::fs::read(&file).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(laptop.path("damaged.tar"), bytes).unwrap();
    let damaged = laptop.images("push damaged.tar").failure();
    assert!(damaged.contains("layer.tar is damaged"), "{damaged}");

    server.kubectl(&[
        "create",
        "configmap",
        "-n=kube-system",
        "coracle-namespace-limits",
        "--from-literal=shop.images=4Mi",
    ]);
    let full = laptop.images("push app/image.tar").failure();
    assert!(full.contains("shop.images"), "{full}");
    assert!(!full.contains("retrying"), "{full}");
    assert_eq!(listed(&laptop), Vec::<Value>::new());
}

#[test]
fn an_image_that_no_node_runs_gets_a_warning() {
    let server = Server::start(&[]);
    let folder = server.dir.path().join("foreign");
    ImageFiles::shell_in(folder.clone(), &[]).archive("app:1", json!({}));
    run(Command::new("sed")
        .args(["-i", r#"s/"architecture":"[a-z0-9]*"/"architecture":"s390x"/"#])
        .arg(folder.join("config.json")));
    assert_eventually!(60, "the node is registered", server.kubectl_try(&["get", "node", "n1"]));
    let said = server.coracle(&["images", "push", &folder.display().to_string()]);
    assert!(said.contains("default/app:1 is for linux/s390x, which no node runs"), "{said}");
}

#[test]
fn only_outdated_workloads_are_listed_and_restarted() {
    let server = Server::start(&[]);
    let laptop = Laptop::new(&server);
    archive(&laptop, "v1", 16);
    archive(&laptop, "v2", 16);
    laptop.images("push v1/image.tar").success();
    laptop.images("push v1/image.tar --name other").success();
    for (name, image) in [("web", APP), ("other", "cluster.coracle.local/shop/other")] {
        let pod = json!({"terminationGracePeriodSeconds": 0, "containers": [{"name": "c", "image": image}]});
        let template = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
        let spec = json!({"selector": {"matchLabels": {"app": name}}, "template": template});
        let metadata = json!({"namespace": "shop", "name": name});
        server.apply(
            &json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata, "spec": spec}).to_string(),
        );
    }
    assert_eventually!(60, "the pod is admitted", server.kubectl_try(&["run", "-n=shop", "bare", "--image", APP]));
    server.kubectl(&["wait", "-n=shop", "--for=condition=Ready", "pod/bare", "--timeout=90s"]);
    let roll_out = || server.kubectl(&["rollout", "status", "-n=shop", "deployment", "--timeout=90s"]);
    let generations =
        || server.kubectl(&["get", "-n=shop", "deploy/web", "deploy/other", "-o=jsonpath={..generation}"]);
    roll_out();

    let moved = laptop.images("push v2/image.tar").success().stderr;
    assert!(moved.contains("kubectl rollout restart -n shop deployment/web"), "{moved}");
    assert!(moved.contains("pod/bare in shop"), "{moved}");
    assert!(!moved.contains("other"), "{moved}");
    assert_eq!(generations(), "1 1");

    let restarted = laptop.images("push v2/image.tar --restart").success().stderr;
    assert!(restarted.contains("restarted deployment/web in shop"), "{restarted}");
    roll_out();
    laptop.images("push v2/image.tar --restart").success();
    assert_eq!(generations(), "2 1");
}
