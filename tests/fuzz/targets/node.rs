//! What a node reads: queries, images, streams, logs, objects of the API, the kernel's answers.
#![allow(clippy::disallowed_methods, reason = "a peer that is independent of coracle-http")]

use std::io::Cursor;
use std::sync::LazyLock;

use coracle_common::dns::wire;
use coracle_common::pod::expansion;
use coracle_common::query;
use coracle_host::field_ref::NodeFacts;
use coracle_host::tree;
use coracle_image_format::archive::Archive;
use coracle_image_format::config::parse_config;
use coracle_image_format::manifest::{Manifest, Search};
use coracle_image_format::platform::Fit;
use coracle_images::registry::Keyring;
use coracle_images::registry::challenge::Challenge;
use coracle_images::unpack::unpack;
use coracle_kubelet::server::channel::Protocol;
use coracle_kubelet::server::{log_file, spdy};
use coracle_kubelet::setup::{env, hosts};
use coracle_network::dns::config::Config;
use coracle_network::dns::{answer, corefile, index};
use coracle_network::proxy::model;
use coracle_network::{netlink, nodes, policy};
use coracle_runtime::LinuxContainerSecurityContext;
use coracle_runtime::user::UserFiles;
use futures::StreamExt;
use http::HeaderMap;
use k8s_openapi::api::core::v1::Pod;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::{Target, shape};
use crate::budget::Budget;

fn run<F: Future>(work: F) -> F::Output {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    }
    RUNTIME.with(|runtime| runtime.block_on(work))
}

/// A connection on which this comes, and from which nobody reads.
fn connection(bytes: &[u8]) -> tokio::io::Join<Cursor<Vec<u8>>, tokio::io::Sink> {
    tokio::io::join(Cursor::new(bytes.to_vec()), tokio::io::sink())
}

fn dns(bytes: &[u8]) {
    static INDEX: LazyLock<index::Index> = LazyLock::new(|| {
        let mut index = index::Index::new("cluster.local", Vec::new());
        index.set_namespace("n", true);
        for (name, service) in [
            ("a", r#"{"spec":{"clusterIP":"10.43.0.5","ports":[{"name":"p","port":80}]}}"#),
            ("b", r#"{"spec":{"type":"ExternalName","externalName":"a.n.svc.cluster.local"}}"#),
        ] {
            index.set_service(
                &("n".to_owned(), name.to_owned()),
                Some(index::Service::parse(service.as_bytes()).unwrap()),
            );
        }
        index
    });
    static CONFIG: LazyLock<Config> = LazyLock::new(|| {
        let text = "rewrite name suffix .n .n.svc.cluster.local\nhosts {\n192.0.2.1 a\n}\n\
                    template IN A local {\nmatch ^x\nanswer \"{{ .Name }} CNAME a\"\nfallthrough\n}";
        Config::parse(&[("a.override".to_owned(), text.to_owned())].into(), "cluster.local", &[]).0
    });
    let Some(query) = wire::read(bytes) else { return drop(wire::format_error(bytes)) };
    let Some(mut resolution) = answer::decide(&query, &INDEX, &CONFIG, true) else { return };
    let limit = wire::udp_limit(&query);
    // The response of an upstream server goes on to the client.
    if resolution.request.is_some() {
        resolution.add_upstream(Some(query));
    }
    let response = resolution.finish();
    for limit in [limit, u16::MAX] {
        assert!(wire::encode(&response, limit).is_none_or(|bytes| bytes.len() <= usize::from(limit)));
    }
}

pub const DNS: Target = Target {
    name: "dns",
    run: dns,
    budget: Budget { heap: (256 << 10, 512), time: (50_000, 50) },
    words: &[
        "\x01a\x01n\x03svc\x07cluster\x05local\0",
        "\x04arpa\0",
        "\x07in-addr",
        "\0\x01\0\x01",
        "\0\x21\0\x01",
        "\0\0\x29\x10\0\0\0\0\0\0\0",
        "\0",
    ],
    shapes: &[],
};

pub const NETLINK: Target = Target {
    name: "netlink",
    run: netlink::read_all_ways,
    budget: Budget { heap: (64 << 10, 128), time: (20_000, 50) },
    words: &["\x10\0", "\x14\0", "\x08\0\x01\0", "\x04\0", "\0\0\0\0", "vxlan\0"],
    shapes: &[],
};

fn spdy(bytes: &[u8]) {
    let connection = connection(bytes);
    run(async {
        let (sender, mut streams) = tokio::sync::mpsc::channel::<spdy::Stream>(1);
        let read = async {
            while let Some(mut stream) = streams.recv().await {
                let _ = stream.header("port");
                tokio::spawn(async move { while stream.input.recv().await.is_some() {} });
            }
        };
        let (_, ()) = tokio::join!(spdy::serve(connection, sender), read);
    });
}

pub const SPDY: Target = Target {
    name: "spdy",
    run: spdy,
    budget: Budget { heap: (1 << 20, 256), time: (50_000, 100) },
    words: &["\0\x03\0\x01", "\0\x03\0\x06\0\0\0\x04", "\0\0\0\x01", "\0\0\0\0", "port", "streamtype", "data", "error"],
    shapes: &[],
};

fn websocket(bytes: &[u8]) {
    let protocols = ["v5.channel.k8s.io", "v4.base64.channel.k8s.io", "channel.k8s.io"].map(|name| {
        let mut headers = HeaderMap::new();
        headers.insert(http::header::SEC_WEBSOCKET_PROTOCOL, name.parse().unwrap());
        Protocol::choose(&headers).unwrap().0
    });
    let connection = connection(bytes);
    run(async {
        let mut socket = WebSocketStream::from_raw_socket(connection, Role::Server, None).await;
        while let Some(Ok(message)) = socket.next().await {
            for protocol in protocols {
                let _ = protocol.decode(&message);
            }
        }
    });
}

pub const WEBSOCKET: Target = Target {
    name: "websocket",
    run: websocket,
    // The library reserves some of what a frame announces; memory is used as it comes.
    budget: Budget { heap: (16 << 20, 256), time: (50_000, 100) },
    words: &["\x02", "\x01", "\0\0\0\0", "\x7f\0\0\0\0\0\0\0\x01", "\x7e\0\x01", "0YQ=="],
    shapes: &[],
};

/// Variations of a header are refused for their checksum: it is written anew.
fn with_checksums(bytes: &[u8]) -> Vec<u8> {
    let (mut bytes, mut at) = (bytes.to_vec(), 0);
    while let Some(header) = bytes.get_mut(at..at + 512) {
        header[148..156].fill(b' ');
        let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
        if sum > 8 * 32 {
            header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
        }
        let digits = std::str::from_utf8(&header[124..135]).unwrap_or_default();
        let size = usize::from_str_radix(digits.trim_matches([' ', '\0']), 8).unwrap_or(0);
        at = at.saturating_add(512).saturating_add(size.next_multiple_of(512));
    }
    bytes
}

fn layer(bytes: &[u8]) {
    let folder = tempfile::tempdir().unwrap();
    let (root, outside) = (folder.path().join("root"), folder.path().join("outside"));
    std::fs::create_dir(&root).unwrap();
    std::fs::write(&outside, "safe").unwrap();
    let _ = unpack(&with_checksums(bytes)[..], &root);
    tree::remove(&root).unwrap();
    assert_eq!(std::fs::read(&outside).unwrap(), b"safe");
    assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
}

pub const LAYER: Target = Target {
    name: "layer",
    run: layer,
    budget: Budget { heap: (512 << 10, 64), time: (500_000, 200) },
    words: &[
        "../",
        "/",
        "./",
        ".wh.",
        ".wh..wh..opq",
        "0000755\0",
        "00000000010\0",
        "ustar\0",
        "ustar  \0",
        "SCHILY.xattr.",
        "\0",
    ],
    shapes: &[],
};

fn archive(bytes: &[u8]) {
    let _ = parse_config(bytes);
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("image.tar");
    let plain = bytes.starts_with(&[0x1f, 0x8b]) || bytes.starts_with(&[0x28, 0xb5]);
    std::fs::write(&path, if plain { bytes.to_vec() } else { with_checksums(bytes) }).unwrap();
    let Ok(archive) = Archive::open(&path, folder.path()) else { return };
    for image in archive.catalog().unwrap_or_default().images {
        let _ = parse_config(&image.config);
        for layer in image.layers {
            let _ = archive.layer(&layer).map(|mut layer| std::io::copy(&mut layer, &mut std::io::sink()));
        }
    }
}

pub const ARCHIVE: Target = Target {
    name: "archive",
    run: archive,
    budget: Budget { heap: (4 << 20, 512), time: (500_000, 200) },
    words: &[
        "manifest.json",
        "index.json",
        "[{\"Config\":\"c\",\"RepoTags\":[\"a:b\"],\"Layers\":[\"l\"]}]",
        "00000000010\0",
        "ustar\0",
        "../",
        "blobs/sha256/",
        "null",
    ],
    shapes: &[],
};

/// What a registry answers before any of it is verified, what pods bring to log in there, and what clients push.
fn registry(bytes: &[u8]) {
    let _ = coracle_registry::is_valid_manifest(bytes, "application/vnd.oci.image.manifest.v1+json");
    if let Ok(Manifest::Index(index)) = Manifest::parse(bytes) {
        let mut search = Search::new(Fit::Unstated);
        search.enter(index);
        while search.next_digest().is_some() {}
    }
    if let Ok(value) = http::HeaderValue::from_bytes(bytes) {
        let _ = Challenge::of(&HeaderMap::from_iter([(http::header::WWW_AUTHENTICATE, value)]));
    }
    for keyring in [Keyring::from_config_json(bytes), Keyring::from_dockercfg(bytes)].into_iter().flatten() {
        let _ = keyring.find("docker.io/library/busybox");
    }
}

pub const REGISTRY: Target = Target {
    name: "registry",
    run: registry,
    budget: Budget { heap: (256 << 10, 1024), time: (100_000, 400) },
    words: &[
        "{\"schemaVersion\":2,\"manifests\":[",
        "{\"schemaVersion\":2,\"config\":",
        "{\"mediaType\":\"a\",\"digest\":\"b\",\"size\":1}",
        "\"platform\":{\"os\":\"linux\",\"architecture\":\"amd64\"}",
        "\"layers\":[",
        "{\"auths\":{",
        "\"auth\":\"YTpi\"",
        "Bearer realm=\"",
        "Basic ",
        "*",
    ],
    shapes: &[
        shape("{\"schemaVersion\":2,\"manifests\":[", "{\"mediaType\":\"\",\"digest\":\"\",\"size\":1},", "{}]}"),
        shape("{", "\"#.io\":{\"username\":\"a\"},", "\"b\":{}}"),
        shape("Bearer realm=\"", "\\a", "\""),
        shape("", "Basic a=b,", ""),
    ],
};

/// Texts that containers and images write: logs, users, references; and those that clients send to a node.
fn text(bytes: &[u8]) {
    let mut wanted = log_file::Wanted { timestamps: true, ..Default::default() };
    let mut out = Vec::new();
    bytes.split(|byte| *byte == b'\n').for_each(|line| wanted.append(line, &mut out));
    let text = String::from_utf8_lossy(bytes);
    let _ = query::Query::parse(&text).get("a");
    let _ = coracle_kubelet::setup::resolv_conf::parse(&text);
    let _ = coracle_common::dns::resolv_conf::ResolvConf::parse(&text, "");
    let _ = corefile::parse(&text);
    let _ = expansion::expand(&text, &mut (1 << 20), |name| (name == "A").then_some("1"));
    let files = UserFiles { passwd: text.to_string(), group: text.to_string() };
    for name in ["", "0", "web", "web:web", "1:2"] {
        let _ = files.resolve(&LinuxContainerSecurityContext::default(), name);
    }
}

pub const TEXT: Target = Target {
    name: "text",
    run: text,
    budget: Budget { heap: (2 << 20, 64), time: (50_000, 100) },
    words: &[
        "2026-01-01T00:00:00Z stdout F ",
        " stderr P ",
        "web:x:33:34:Web:/:/bin/sh\n",
        "extra:x:50:web,root\n",
        "$(A)",
        "$(",
        "$$",
        "%41",
        "&a=",
        "nameserver ",
        "\n",
    ],
    shapes: &[
        shape("", "2026-01-01T00:00:00Z stdout F #\n", ""),
        shape("", "w#:x:#:1:::\n", ""),
        shape("web:x:", "web,", "\n"),
        shape("", "$(", ""),
        shape("", "$(A", ")"),
        shape("", "%41", ""),
        shape("search ", "a# ", ""),
    ],
};

/// Objects as the API hands them to nodes.
fn object(bytes: &[u8]) {
    let _ = (index::Service::parse(bytes), index::Slice::parse(bytes), nodes::Node::parse(bytes));
    let _ = (model::Service::parse(bytes), model::Slice::parse(bytes, "n"));
    let _ = (policy::model::Policy::parse(bytes), policy::model::Pod::parse(bytes));
    let Ok(pod) = serde_json::from_slice::<Pod>(bytes) else { return };
    let _ = coracle_kubelet::admission::unsupported(&pod, &[]);
    let _ = hosts::hostname(&pod, "cluster.local", "n");
    let _ = coracle_runtime::qos::pod_resources(&pod, 100_000);
    for container in pod.spec.iter().flat_map(|spec| &spec.containers) {
        let _ = env::environment(&pod, container, &env::Sources::default(), &[], &NodeFacts::default());
        let _ = coracle_runtime::qos::container_resources(&pod, container, 1 << 30, 100_000);
    }
}

pub const OBJECT: Target = Target {
    name: "object",
    run: object,
    // References of a pod's environment may stand for six MiB.
    budget: Budget { heap: (24 << 20, 2048), time: (200_000, 100) },
    words: &[
        "\"spec\":{",
        "\"containers\":[{\"name\":\"c\",",
        "\"env\":[{\"name\":\"A\",\"value\":\"$(A)$(A)\"},",
        "\"resources\":{\"limits\":{\"cpu\":\"1\"}},",
        "\"clusterIPs\":[\"10.0.0.1\"],",
        "\"ports\":[{\"port\":80}],",
        "\"endpoints\":[{\"addresses\":[\"10.0.0.1\"]}],",
        "\"metadata\":{\"labels\":{\"kubernetes.io/service-name\":\"a\"}},",
        "null",
        "1e9",
        "-1",
    ],
    shapes: &[
        shape(
            "{\"spec\":{\"containers\":[{\"name\":\"c\",\"env\":[",
            "{\"name\":\"V#\",\"value\":\"$(V0)\"},",
            "{\"name\":\"a\"}]}]}}",
        ),
        shape("{\"spec\":{\"clusterIPs\":[", "\"10.0.0.1\",", "\"\"],\"ports\":[{\"port\":80}]}}"),
        shape(
            "{\"metadata\":{\"labels\":{\"kubernetes.io/service-name\":\"a\"}},\"endpoints\":[",
            "{\"addresses\":[\"10.0.0.1\"]},",
            "{\"addresses\":[]}]}",
        ),
    ],
};
