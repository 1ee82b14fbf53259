//! The table of crates in `docs/architecture.md` is the real dependency graph, and the folders show the crates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

type Graph = BTreeMap<String, BTreeSet<String>>;

/// The workspace's crates that a manifest names outside `dev-dependencies`, without their prefix.
fn dependencies(folder: &str) -> BTreeSet<String> {
    let manifest = std::fs::read_to_string(format!("{folder}/Cargo.toml")).unwrap();
    let section = manifest.lines().skip_while(|line| *line != "[dependencies]").skip(1);
    let names = section.take_while(|line| !line.starts_with('[')).filter_map(|line| line.strip_prefix("coracle-"));
    names.map(|rest| rest.split(['.', ' ']).next().unwrap().to_owned()).collect()
}

fn below(graph: &Graph, name: &str) -> BTreeSet<String> {
    graph[name].iter().flat_map(|next| below(graph, next).into_iter().chain([next.clone()])).collect()
}

fn transitive(graph: &Graph) -> Graph {
    graph.keys().map(|name| (name.clone(), below(graph, name))).collect()
}

fn real() -> Graph {
    let paths = include_str!("../../Cargo.toml").lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("coracle-")?.split_once(" = { path = \"")?;
        Some((name, rest.split('"').next()?))
    });
    let crates = paths.filter(|(name, _)| !["golden", "interruptions"].contains(name)).chain([("coracle", ".")]);
    crates.map(|(name, folder)| (name.to_owned(), dependencies(folder))).collect()
}

#[test]
fn the_documented_graph_is_the_real_one() {
    let rows = include_str!("../../docs/architecture.md").lines().filter(|line| line.starts_with("| `"));
    let documented = rows.map(|row| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        (cells[2].to_owned(), cells[4].split(", ").filter(|name| !name.is_empty()).map(str::to_owned).collect())
    });
    assert_eq!(transitive(&documented.collect()), transitive(&real()));
}

#[test]
fn the_api_server_and_the_agent_do_not_depend_on_each_other() {
    let graph = real();
    let (server, agent) = (below(&graph, "apiserver"), below(&graph, "agent"));
    assert_eq!(server.intersection(&agent).collect::<Vec<_>>(), ["apimachinery", "common", "http", "schema", "tasks"]);
    assert!(!below(&graph, "node").contains("apiserver"));
}

/// The folder that holds a crate's `lib.rs`.
fn module_folder(folder: &str) -> PathBuf {
    let candidates = [PathBuf::from(folder), Path::new(folder).join("src")];
    candidates.into_iter().find(|it| it.join("lib.rs").exists()).unwrap_or_else(|| panic!("{folder} has no lib.rs"))
}

/// The root package is not in the list of members, so crates may be in its `src/`.
#[test]
fn no_crate_lies_among_the_modules_of_another() {
    let manifest = std::fs::read_to_string("Cargo.toml").unwrap();
    let list = manifest.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
    let members: Vec<&str> = list.split('"').skip(1).step_by(2).collect();
    assert!(members.contains(&"src/process/server"), "{members:?}");
    for outer in &members {
        let modules = module_folder(outer);
        for inner in members.iter().filter(|inner| *inner != outer) {
            assert!(!Path::new(inner).starts_with(&modules), "move the crate {inner} out of the modules of {outer}");
        }
    }
}

/// The product's source files whose code, without its tests, matches. They are sorted.
fn files_where(matches: impl Fn(&str) -> bool) -> Vec<String> {
    let (mut pending, mut found) = (["agent", "raft/src", "src", "store/src"].map(PathBuf::from).to_vec(), Vec::new());
    while let Some(path) = pending.pop() {
        let name = path.file_name().unwrap().to_str().unwrap();
        if name.contains("tests") || name == "build.rs" {
            continue;
        }
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if name.ends_with(".rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            if matches(text.split("mod tests {").next().unwrap()) {
                found.push(path.display().to_string());
            }
        }
    }
    found.sort();
    found
}

#[test]
fn the_paths_of_own_routes_are_written_only_in_their_table() {
    let found = files_where(|code| {
        code.lines().any(|line| !line.trim_start().starts_with("//") && line.contains("/coracle/v1"))
    });
    assert_eq!(found, ["src/base/common/routes.rs"], "use an endpoint, or a constant of coracle_common::routes");
}

/// A semaphore serves in order of arrival, so one tenant or node can hold all its permits.
#[test]
fn each_semaphore_has_a_reason_not_to_be_a_fair_lane() {
    let listed = [
        ("agent/kubelet/src/server/node_logs/services.rs", "only administrators read the logs of a node"),
        ("agent/proxy/src/traefik/series.rs", "scrapers are anonymous, and delay only each other"),
        ("raft/src/peers/window.rs", "it is the window of one stream between servers"),
        ("src/base/controller-runtime/isolation.rs", "it is held for one poll, behind a fair work queue"),
        ("src/client/dashboard/shares.rs", "each user also has a smaller one"),
        ("src/client/dashboard/streams.rs", "it is the window of one stream"),
        ("src/base/ingress-state/queue.rs", "a namespace needs one of its own turns to wait for the common bytes"),
        ("src/process/node/metrics/port.rs", "the port's connections are shared fairly, and each makes one review"),
        ("src/operations/registry/lib.rs", "it is held for one piece of work, behind fair lanes"),
        ("src/api/storage/heavy/lane.rs", "they are behind a fair lane"),
    ];
    let found = files_where(|code| code.contains("Semaphore::"));
    assert_eq!(
        found,
        listed.map(|(file, _reason)| file),
        "use coracle_tasks::fair::Lane; docs/limits.md lists the queues that users can fill"
    );
}

#[test]
fn only_coracle_itself_inherits_the_whole_environment() {
    let found = files_where(|code| {
        code.replace("clap::Command", "").matches("Command::new(").count() > code.matches(".env_clear()").count()
    });
    let expected = [
        "src/machine/cli/install.rs",
        "src/base/common/child.rs",
        "src/init.rs",
        "src/process/node/process.rs",
        "src/process/node/restart.rs",
        "src/process/node/upgrade/guard.rs",
    ];
    assert_eq!(found, expected, "run other programs with coracle_common::child::command");
}

/// The end of a unit unwinds, which would poison a `LazyLock` for the life of the process.
#[test]
fn crates_that_run_in_units_have_no_static_that_can_be_poisoned() {
    let crates = ["admission", "apiserver", "cel", "controllers", "helm", "ingress", "scheduler", "schema", "strategy"];
    let mut paths: Vec<PathBuf> = crates.iter().map(|name| Path::new("src").join(name)).collect();
    paths.extend(["agent/kubelet", "agent/network", "agent/volumes"].map(PathBuf::from));
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            assert!(!text.contains("LazyLock"), "{}: use budget::Lazy", path.display());
        }
    }
}

/// All loops of the leader are one task in the registry, so `tests/stories/cluster/budgets.rs` cannot distinguish them.
#[test]
fn each_loop_of_the_leader_is_a_controller_or_is_listed() {
    let listed = [
        // They run a `Controller` or units of their own. `NAME` is the storage version migrator.
        "NAME controller.name device-taint-eviction helm ingress resource-claim scheduler",
        // They only enqueue keys or start caches.
        "apiservice-registration-rise cronjob-clock garbage-collector-discovery pvc-usage-start root-ca-bundle
         serviceaccount-token-keys",
        // They have only the budget of a poll.
        "extension-apiserver-authentication failover kubernetes-endpoints load-balancer-announcer manifests
         metrics-services secrets-encryption serving-trust-bundle upkeep volume-operations",
    ];
    let (mut paths, mut found) = (vec![PathBuf::from("src")], Vec::new());
    while let Some(path) = paths.pop() {
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() {
            paths.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if name.ends_with(".rs") && !name.contains("tests") {
            let text = std::fs::read_to_string(&path).unwrap().replace(".start_standby_task(", ".start_task(");
            let calls = text.split("mod tests {").next().unwrap().split(".start_task(").skip(1);
            found.extend(calls.map(|call| call.split(',').next().unwrap().trim().replace('"', "")));
        }
    }
    let mut listed: Vec<_> = listed.iter().flat_map(|names| names.split_whitespace()).collect();
    listed.sort_unstable();
    found.sort();
    assert_eq!(found, listed, "use Term::start, which gives each key a budget and the quarantine");
}

/// The ways to read a collection that a scan does not bound, each with the texts that reveal it in code without white space.
/// Whichever method requests a list, its reader has to name the member `items`.
const SIGNS: [(&str, &[&str]); 5] = [
    ("range", &["RangeRequest{", "RangeRequest::default();", "range(&RangeRequest::", "range(&Default::"]),
    ("rows", &[".reader()"]),
    ("list", &["\"items\"]", "\"items\")", "\"/items", "items:Vec<", "items:Option<Vec<", "k8s_openapi::List"]),
    ("paging", &["continue=", ".list_metadata(", ".metadata_page(", ".next_object("]),
    ("whole", &[".project(Some", ".project::<"]),
];

fn signs_in(source: &str) -> Vec<(&'static str, usize)> {
    let lines = source.split("mod tests {").next().unwrap().lines().filter(|line| !line.trim_start().starts_with("//"));
    let code: String = lines.flat_map(str::split_whitespace).collect();
    let code = code.replace("letitems:", "").replace("letmutitems:", "");
    let counts = SIGNS.map(|(sign, texts)| (sign, texts.iter().map(|text| code.matches(*text).count()).sum::<usize>()));
    counts.into_iter().filter(|(_, count)| *count > 0).collect()
}

#[test]
fn reads_of_whole_collections_are_recognized() {
    for (sign, source) in [
        ("range", "store.range(&RangeRequest { start, end, ..RangeRequest::default() })"),
        ("rows", "store.reader()?.rows(prefix).collect()"),
        ("list", r#"client.get::<Value>(&path).await?["items"]"#),
        ("list", "struct Pods {\n    items: Vec<Pod>,\n}"),
        ("paging", r#"format!("{path}?limit=500&continue={token}")"#),
        ("whole", "objects.scan_of(&PODS, namespace)\n    .project(Some)"),
    ] {
        assert_eq!(signs_in(source), [(sign, 1)], "{source}");
    }
}

#[test]
fn collections_are_read_by_scans() {
    // In these, `items` is a keyword of schemas.
    let schemas = ["src/api/apiserver/openapi", "src/base/cel", "src/base/schema"].map(PathBuf::from);
    let mut pending = vec![PathBuf::from("agent"), PathBuf::from("src")];
    let mut found = BTreeSet::new();
    while let Some(path) = pending.pop() {
        let name = path.file_name().unwrap().to_str().unwrap();
        if ["tests", "testing", "interruptions"].iter().any(|part| name.contains(part)) || schemas.contains(&path) {
            continue;
        }
        if path.is_dir() {
            pending.extend(path.read_dir().unwrap().map(|entry| entry.unwrap().path()));
        } else if name.ends_with(".rs") {
            let signs = signs_in(&std::fs::read_to_string(&path).unwrap());
            found.extend(signs.iter().map(|(sign, count)| format!("{sign} {count} {}", path.display())));
        }
    }
    let table = std::fs::read_to_string("src/testing/architecture_reads.txt").unwrap();
    let rows = table.lines().filter(|line| !line.starts_with('#'));
    let listed: BTreeSet<String> = rows.map(|row| row.split_once(": ").unwrap().0.to_owned()).collect();
    let unlisted: Vec<_> = found.difference(&listed).collect();
    assert!(unlisted.is_empty(), "use a scan, or state the bound in src/testing/architecture_reads.txt: {unlisted:#?}");
    let outdated: Vec<_> = listed.difference(&found).collect();
    assert!(outdated.is_empty(), "remove from src/testing/architecture_reads.txt: {outdated:#?}");
}
