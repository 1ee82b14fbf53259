//! PostgreSQL as the example runs it, and as a Deployment: rows outlive pods, updates, servers and mistakes.

mod updates;

use serde_json::json;

use crate::assert_eventually;
use crate::harness::{Server, container_of, kill9};
use crate::image::ImageFiles;

pub const EXAMPLE: &str = include_str!("../../examples/miniflux.yaml");

/// What the official image does before it starts the server, as far as the example needs it.
const ENTRY_POINT: &str = r#"#!/bin/sh
set -eu
if [ "$1" = postgres ] && [ ! -s "$PGDATA/PG_VERSION" ]; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --username="$POSTGRES_USER" --pwfile=/tmp/password --no-locale --encoding=UTF8 --auth-local=trust --auth-host=scram-sha-256
    echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
    # After a power cut, lines that were not synced are null bytes, which PostgreSQL refuses.
    sync "$PGDATA/pg_hba.conf" "$PGDATA/postgresql.conf"
    echo "CREATE DATABASE \"$POSTGRES_USER\"" | postgres --single postgres
fi
# PostgreSQL refuses what `fsGroup` opens to a group.
chmod 700 "$PGDATA"
exec "$@"
"#;

/// Makes `postgres:17` of Debian's package, whatever its version is.
pub fn import_postgres(server: &Server) {
    import_postgres_into(server.dir.path().join("images/postgres"), &[server.data_dir()]);
}

/// The same for the nodes with these data folders, by way of the folder `dir`.
pub fn import_postgres_into(dir: std::path::PathBuf, data_dirs: &[std::path::PathBuf]) {
    let packages = std::fs::read_dir("/usr/lib/postgresql").expect("the tests need the package postgresql");
    let version = packages.flatten().map(|entry| entry.file_name().into_string().unwrap()).max().unwrap();
    let programs = format!("/usr/lib/postgresql/{version}/bin");
    let files = ImageFiles::shell_in(dir, &["sh", "date", "mv", "find", "ls", "cat", "chmod", "rm", "sleep", "sync"]);
    for program in ["postgres", "initdb", "psql", "pg_isready", "pg_dump", "pg_restore", "pg_ctl", "pgbench"] {
        files.program(&format!("{programs}/{program}"));
    }
    for library in ["plpgsql.so", "dict_snowball.so"] {
        files.copy(&format!("/usr/lib/postgresql/{version}/lib/{library}"));
    }
    files.copy(&format!("/usr/share/postgresql/{version}"));
    files
        .script("/entry-point", ENTRY_POINT)
        .script("/etc/passwd", "root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n");
    files.open_folder("/tmp").open_folder("/var/run/postgresql");
    let config = json!({
        "Env": [format!("PATH={programs}:/bin")], "Entrypoint": ["/entry-point"], "Cmd": ["postgres"], "StopSignal": "SIGINT",
    });
    files.import_into(data_dirs, "postgres:17", config);
}

fn sql(server: &Server, query: &str) -> Result<String, String> {
    server
        .kubectl_try(&["-n", "news", "exec", "db-0", "--", "psql", "-U", "miniflux", "-d", "miniflux", "-qtAc", query])
}

fn wait_ready(server: &Server) {
    server.kubectl(&["-n", "news", "rollout", "status", "statefulset/db", "--timeout=60s"]);
}

#[test]
fn a_database_keeps_its_rows_and_gets_lost_ones_back_from_its_backup() {
    let mut server = Server::start(&[]);
    import_postgres(&server);
    server.apply(EXAMPLE);
    let passwords = ["--from-literal=database=secret", "--from-literal=admin=secretive"];
    server.kubectl(&["-n", "news", "create", "secret", "generic", "passwords", passwords[0], passwords[1]]);
    wait_ready(&server);
    let rows = |server: &Server| sql(server, "SELECT count(*) FROM orders");
    sql(&server, "CREATE TABLE orders AS SELECT generate_series(1, 1000) AS id").unwrap();

    server.kubectl(&["-n", "news", "delete", "pod", "db-0"]);
    wait_ready(&server);
    assert_eq!(rows(&server).unwrap(), "1000");

    // The server dies, and the database with it: as in a power cut, nobody has closed its files.
    let uid = server.kubectl(&["-n", "news", "get", "pod", "db-0", "-o", "jsonpath={.metadata.uid}"]);
    sql(&server, "INSERT INTO orders VALUES (1001)").unwrap();
    server.kill9();
    kill9(container_of(&uid).unwrap());
    server.start_again();
    assert_eventually!(60, "all rows are there again", {
        let rows = rows(&server)?;
        if rows == "1001" { Ok(()) } else { Err(rows) }
    });

    server.kubectl(&["-n", "news", "create", "job", "--from=cronjob/backup", "tonight"]);
    server.kubectl(&["-n", "news", "wait", "job/tonight", "--for=condition=Complete", "--timeout=60s"]);
    let backup = server.kubectl(&["-n", "news", "exec", "db-0", "--", "ls", "/backups"]);
    sql(&server, "DELETE FROM orders").unwrap();
    let restore =
        ["pg_restore", "-U", "miniflux", "-d", "miniflux", "--clean", "--if-exists", &format!("/backups/{backup}")];
    server.kubectl(&[&["-n", "news", "exec", "db-0", "--"], &restore[..]].concat());
    assert_eq!(rows(&server).unwrap(), "1001");
}
