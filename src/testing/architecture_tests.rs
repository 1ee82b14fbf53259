//! The tables of groups and crates in `docs/architecture.md` hold for the manifests, and the folders show the crates.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

type Graph = BTreeMap<String, BTreeSet<String>>;

const MANIFEST: &str = include_str!("../../Cargo.toml");
/// Only tests may use this group.
const TESTING: &str = "src/testing/";

/// The cells of each row of the table in `docs/architecture.md` that has this header.
fn table(header: &str) -> Vec<Vec<&'static str>> {
    let (_, rest) = include_str!("../../docs/architecture.md").split_once(header).expect(header);
    let rows = rest.lines().skip(2).take_while(|line| line.starts_with('|'));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

fn entries(cell: &str) -> impl Iterator<Item = &str> {
    cell.split(", ").map(|entry| entry.trim_matches('`')).filter(|entry| !entry.is_empty())
}

/// The folder of each crate, by its name without the prefix.
fn crates() -> BTreeMap<&'static str, &'static str> {
    let paths = MANIFEST.lines().filter_map(|line| {
        let (name, rest) = line.strip_prefix("coracle-")?.split_once(" = { path = \"")?;
        Some((name, rest.split('"').next()?))
    });
    paths.chain([("coracle", ".")]).collect()
}

/// The workspace's crates that a section of a manifest names, without their prefix.
fn dependencies(folder: &str, section: &str) -> BTreeSet<String> {
    let manifest = std::fs::read_to_string(format!("{folder}/Cargo.toml")).unwrap();
    let section = manifest.lines().skip_while(|line| *line != section).skip(1);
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
    let crates = crates().into_iter().filter(|(_, folder)| !folder.starts_with(TESTING));
    crates.map(|(name, folder)| (name.to_owned(), dependencies(folder, "[dependencies]"))).collect()
}

/// The folder of each group, with the folders of all groups that it may use.
fn groups() -> Graph {
    let rows = table("| folder | what belongs there | may use |");
    let direct =
        rows.iter().map(|row| (row[0].trim_matches('`').to_owned(), entries(row[2]).map(str::to_owned).collect()));
    transitive(&direct.collect())
}

fn group_of<'a>(groups: &'a Graph, folder: &str) -> &'a str {
    // The modules of the root package are in the group of the machine.
    let folder = Path::new(if folder == "." { "src/machine" } else { folder });
    let group = groups.keys().find(|group| folder.starts_with(group));
    group.unwrap_or_else(|| panic!("move the crate in {} into a group of docs/architecture.md", folder.display()))
}

fn may_use(groups: &Graph, user: &str, used: &str) -> bool {
    let (user, used) = (group_of(groups, user), group_of(groups, used));
    user == used || groups[user].contains(used)
}

#[test]
fn no_dependency_runs_against_the_direction_of_the_groups() {
    let (groups, crates) = (groups(), crates());
    let mut wrong = Vec::new();
    for folder in crates.values() {
        for section in ["[dependencies]", "[build-dependencies]", "[dev-dependencies]"] {
            for used in dependencies(folder, section).iter().map(|name| crates[name.as_str()]) {
                let supports_tests = section == "[dev-dependencies]" && used.starts_with(TESTING);
                if !supports_tests && !may_use(&groups, folder, used) {
                    wrong.push(format!("{folder} uses {used}"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "move what both crates need into src/base: {wrong:#?}");
}

#[test]
fn a_group_uses_only_itself_and_the_groups_below_it() {
    let groups = groups();
    for (user, used, is_allowed) in [
        ("agent", "agent/images", true),
        ("src/api/auth", "src/base/http", true),
        (".", "store", true),
        ("src/base/diagnosis", "agent/images", false),
        ("src/client/dashboard", "src/api/auth", false),
        ("src/control/helm", "raft", false),
        ("src/operations/status", "agent/network", false),
        ("src/operations/upgrade", "src/process/node", false),
        (".", "src/testing/golden", false),
    ] {
        assert_eq!(may_use(&groups, user, used), is_allowed, "{user} uses {used}");
    }
}

/// Both are modules of the root package, so the compiler would accept the cycle.
#[test]
fn the_configuration_does_not_import_the_command_line() {
    let names_cli = |code: &str| {
        let mut paths = code.split(|character: char| !character.is_alphanumeric() && !"_:".contains(character));
        paths.any(|path| path.contains("::") && path.split("::").any(|segment| segment == "cli"))
    };
    assert!(names_cli("use crate::{cli::args, init};") && !names_cli("let cli = Start::command();"));
    let mut found = rust_files("src/machine/configuration");
    found.retain(|path| names_cli(&std::fs::read_to_string(path).unwrap()));
    assert!(found.is_empty(), "move what both need into src/machine/configuration: {found:#?}");
}

#[test]
fn the_documented_graph_is_the_real_one() {
    let (rows, crates) = (table("| folder | crate | content | built on |"), crates());
    for row in rows.iter().filter(|row| row[1] != "coracle") {
        assert_eq!(row[0], format!("`{}/`", crates[row[1]]));
    }
    let documented = rows.iter().map(|row| (row[1].to_owned(), entries(row[3]).map(str::to_owned).collect()));
    assert_eq!(transitive(&documented.collect()), transitive(&real()));
}

#[test]
fn the_api_server_and_the_agent_do_not_depend_on_each_other() {
    let graph = real();
    let (server, agent) = (below(&graph, "apiserver"), below(&graph, "agent"));
    let shared = ["apimachinery", "common", "http", "schema", "tasks", "volume-types"];
    assert_eq!(server.intersection(&agent).collect::<Vec<_>>(), shared);
    assert!(!below(&graph, "node").contains("apiserver"));
}

/// The folder that holds a crate's `lib.rs`.
fn module_folder(folder: &str) -> PathBuf {
    let candidates = [PathBuf::from(folder), Path::new(folder).join("src")];
    candidates.into_iter().find(|it| it.join("lib.rs").exists()).unwrap_or_else(|| panic!("{folder} has no lib.rs"))
}

fn members() -> Vec<&'static str> {
    let list = MANIFEST.split_once("members = [").unwrap().1.split_once(']').unwrap().0;
    list.split('"').skip(1).step_by(2).collect()
}

/// The other tests know only the crates that the workspace names as dependencies.
#[test]
fn the_members_are_the_sorted_folders_of_the_crates() {
    let mut folders: Vec<&str> = crates().into_values().filter(|folder| *folder != ".").collect();
    folders.sort_unstable();
    let mut members = members();
    members.retain(|member| !member.starts_with("src/replacements/"));
    assert_eq!(members, folders);
}

/// The root package is not in the list of members, so crates may be in its `src/`.
#[test]
fn no_crate_lies_among_the_modules_of_another() {
    let members = members();
    for outer in &members {
        let modules = module_folder(outer);
        for inner in members.iter().filter(|inner| *inner != outer) {
            assert!(!Path::new(inner).starts_with(&modules), "move the crate {inner} out of the modules of {outer}");
        }
    }
}

/// The Rust files in and below a folder, which must exist.
fn rust_files(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    let folder = folder.as_ref();
    let mut found = Vec::new();
    for entry in folder.read_dir().unwrap_or_else(|error| panic!("{}: {error}", folder.display())) {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(rust_files(path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    found
}

/// The product's source files with their code, without tests. They are sorted.
fn product() -> Vec<(String, String)> {
    let paths = ["agent", "raft/src", "src", "store/src"].into_iter().flat_map(rust_files);
    let paths: BTreeSet<String> = paths.map(|path| path.display().to_string()).collect();
    let read = |path: String| {
        let code = std::fs::read_to_string(&path).unwrap().split("mod tests {").next().unwrap().to_owned();
        (path, code)
    };
    paths.into_iter().filter(|path| !path.contains("tests") && !path.ends_with("/build.rs")).map(read).collect()
}

fn files_where(matches: impl Fn(&str) -> bool) -> Vec<String> {
    product().into_iter().filter(|(_, code)| matches(code)).map(|(path, _)| path).collect()
}

#[test]
fn the_paths_of_own_routes_are_written_only_in_their_table() {
    let has_path = |line: &str| !line.trim_start().starts_with("//") && line.contains("/coracle/v1");
    let found = files_where(|code| code.lines().any(has_path));
    assert_eq!(found, ["src/base/common/routes.rs"], "use an endpoint, or a constant of coracle_common::routes");
}

/// A semaphore serves in order of arrival, so one tenant or node can hold all its permits.
#[test]
fn each_semaphore_has_a_reason_not_to_be_a_fair_lane() {
    let listed = [
        ("agent/kubelet/src/server/node_logs/services.rs", "only administrators read the logs of a node"),
        ("agent/proxy/src/traefik/series.rs", "scrapers are anonymous, and delay only each other"),
        ("raft/src/peers/window.rs", "it is the window of one stream between servers"),
        ("src/api/storage/heavy/lane.rs", "they are behind a fair lane"),
        ("src/base/controller-runtime/isolation.rs", "it is held for one poll, behind a fair work queue"),
        ("src/base/ingress-state/queue.rs", "a namespace needs one of its own turns to wait for the common bytes"),
        ("src/client/dashboard/shares.rs", "each user also has a smaller one"),
        ("src/client/dashboard/streams.rs", "it is the window of one stream"),
        ("src/operations/registry/lib.rs", "it is held for one piece of work, behind fair lanes"),
        ("src/process/node/metrics/port.rs", "the port's connections are shared fairly, and each makes one review"),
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
    let folders = [
        "agent/kubelet",
        "agent/network",
        "agent/volumes",
        "src/api/admission",
        "src/api/apiserver",
        "src/api/strategy",
        "src/base/cel",
        "src/base/ingress-state",
        "src/base/routes",
        "src/base/schema",
        "src/control",
    ];
    for path in folders.into_iter().flat_map(rust_files) {
        assert!(!std::fs::read_to_string(&path).unwrap().contains("LazyLock"), "{}: use budget::Lazy", path.display());
    }
}

/// All loops of the leader are one task in the registry, so `tests/stories/cluster/budgets.rs` cannot distinguish them.
#[test]
fn each_loop_of_the_leader_is_a_controller_or_is_listed() {
    let listed = [
        // They run a `Controller` or units of their own. `NAME` is the storage version migrator.
        "NAME controller.name device-taint-eviction helm ingress resource-claim scheduler",
        // They only enqueue keys or start caches.
        "cronjob-clock garbage-collector-discovery root-ca-bundle
         serviceaccount-token-keys",
        // They have only the budget of a poll.
        "extension-apiserver-authentication failover kubernetes-endpoints load-balancer-announcer manifests
         metrics-services replicated-class secrets-encryption serving-trust-bundle upkeep volume-operations
         volume-replication",
    ];
    let mut found = Vec::new();
    for (_, code) in product().into_iter().filter(|(path, _)| path.starts_with("src/")) {
        let code = code.replace(".start_standby_task(", ".start_task(");
        let calls = code.split(".start_task(").skip(1);
        found.extend(calls.map(|call| call.split(',').next().unwrap().trim().replace('"', "")));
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
    let schemas = ["src/api/apiserver/openapi/", "src/base/cel/", "src/base/schema/"];
    // The store implements the reads.
    let exempt = [&schemas[..], &["raft/", "store/"]].concat();
    let mut found = BTreeSet::new();
    for (path, code) in product() {
        let supports_tests = path.contains("testing") || path.contains("interruptions");
        if !supports_tests && !exempt.iter().any(|folder| path.starts_with(folder)) {
            found.extend(signs_in(&code).iter().map(|(sign, count)| format!("{sign} {count} {path}")));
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
