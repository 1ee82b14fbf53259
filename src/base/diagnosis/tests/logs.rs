//! The line that is quoted from the logs of common programs.

use crate::rules::logs::excerpt;

#[test]
fn the_error_is_preferred_to_what_supervisors_libraries_and_clients_write_after_it() {
    for (error, rest) in [
        (
            "ModuleNotFoundError: No module named 'app'",
            "[1] [ERROR] Worker (pid:7) exited with code 3\n[1] [ERROR] Shutting down: Master\n[1] [ERROR] Reason: Worker failed to boot.",
        ),
        (
            "sqlalchemy.exc.OperationalError: no such table: users",
            "[SQL: SELECT 1]\n(Background on this error at: https://sqlalche.me/e/20/e3q8)",
        ),
        ("KeyError: 'DB_HOST'", "ERROR:    Application startup failed. Exiting."),
        ("Error: Cannot find module 'pg'", "npm error Lifecycle script `start` failed with error:\nnpm error code 1"),
        (
            "[error] 7#7: *1 connect() failed, request: \"GET / HTTP/1.1\", upstream: \"http://10.43.0.3:80/\"",
            "10.42.0.1 - - [04/Jan/2027:10:00:00 +0000] \"GET /error.php HTTP/1.1\" 502 157",
        ),
        ("[1] [CRITICAL] WORKER TIMEOUT (pid:7)", "[8] [INFO] Booting worker with pid: 8"),
        ("sh: can't create /data/visits: nonexistent directory", "GET / 500"),
        ("npm error Missing script: \"start\"", "bye"),
    ] {
        assert_eq!(excerpt(&format!("starting\n{error}\n{rest}\n")).unwrap().line, error);
    }
}
