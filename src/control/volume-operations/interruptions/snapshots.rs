//! The repository, and what the restic of a Job does with it.

use serde::Serialize;
use serde_json::{Value, json};

use super::disk::{Data, Disk};

/// The bytes that each backup adds to the repository.
pub const ADDED: u64 = 3 << 20;

#[derive(Clone, Serialize)]
pub struct Snapshot {
    pub id: String,
    original: Option<String>,
    hostname: &'static str,
    pub time: String,
    pub tags: Vec<String>,
    #[serde(skip)]
    pub data: Vec<Data>,
}

#[derive(Clone, Default)]
pub struct Snapshots(pub Vec<Snapshot>);

impl Snapshots {
    /// Returns its ID.
    pub fn add(&mut self, time: String, tags: Vec<String>, data: Vec<Data>) -> String {
        let id = format!("{:064}", self.0.len());
        self.0.push(Snapshot { id: id.clone(), original: None, hostname: "shop", time, tags, data });
        id
    }

    /// Returns the output of the pod with this `spec`.
    pub fn run(&mut self, spec: &Value, disk: &mut Disk) -> String {
        let arguments: Vec<&str> =
            spec["containers"][0]["args"].as_array().unwrap().iter().filter_map(Value::as_str).collect();
        let folders: Vec<&str> =
            spec["volumes"].as_array().unwrap().iter().filter_map(|it| it["hostPath"]["path"].as_str()).collect();
        let values = |flag: &str| -> Vec<String> {
            arguments.iter().filter_map(|it| it.strip_prefix(flag)).map(str::to_owned).collect()
        };
        let named = self.0.iter().position(|snapshot| arguments.iter().any(|it| it.starts_with(&snapshot.id)));
        let output = match arguments[0] {
            "snapshots" => json!(self.0),
            "stats" => json!({"total_size": 0}),
            "check" | "forget" | "prune" => json!({}),
            "backup" if arguments.contains(&"--dry-run") => json!({"data_added_packed": ADDED}),
            "backup" => {
                let time = format!("{}Z", values("--time=")[0].replace(' ', "T"));
                let id =
                    self.add(time, values("--tag="), folders.iter().filter_map(|it| disk.read_at_rest(it)).collect());
                json!({"snapshot_id": id, "data_added_packed": ADDED, "total_bytes_processed": 0})
            }
            "tag" => {
                let mut lines = Vec::new();
                for snapshot in self.0.iter_mut().filter(|it| arguments.contains(&it.id.as_str())) {
                    snapshot.original = Some(snapshot.id.clone());
                    snapshot.tags.extend(values("--add="));
                    snapshot.id.replace_range(..1, "f");
                    lines.push(
                        json!({"old_snapshot_id": snapshot.original, "new_snapshot_id": snapshot.id}).to_string(),
                    );
                }
                return lines.join("\n");
            }
            "restore" => {
                let claims = values("--include=/");
                let data = self.0[named.unwrap()].data.iter().find(|data| claims.contains(&data.claim));
                disk.write(folders[0], data.cloned());
                json!({"message_type": "summary", "files_restored": 1})
            }
            verb => panic!("unexpected command: restic {verb}"),
        };
        output.to_string()
    }
}
