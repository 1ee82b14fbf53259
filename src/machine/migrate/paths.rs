//! Where a migration puts Coracle's files.

use std::path::Path;

use coracle_node::DATA_DIR;
use coracle_node::saved_token::TOKEN_FILE;

pub const CONFIG_DIR: &str = "/etc/coracle";
/// Names the server and the token file of a machine that joins.
pub const JOIN_CONFIG: &str = "config.yaml.d/migration.yaml";
/// What a migration creates in the two directories. None may exist before, because going back takes them away.
pub const OWN_CONFIG: [&str; 5] = ["config.yaml", JOIN_CONFIG, "registries.yaml", "k3s", "coracle.yaml"];
pub const OWN_DATA: [&str; 6] =
    ["server", "agent", "credentialprovider", "reserve", TOKEN_FILE, coracle_agent::quarantine::FOLDER];

/// A migration always creates the default instance.
pub fn data_dir() -> &'static Path {
    Path::new(DATA_DIR)
}
