//! The table of the paths between nodes.

use coracle_common::overlay::paths::Encryption;
use coracle_common::status::members::MemberHealth;
use coracle_diagnosis::status::{PathKind, PathView, PathsView};

use super::Detail;
use super::overview::{print_end, select};
use crate::cli::client::{print_line, print_table};

/// Names in the column `FROM` without `--verbose`.
const NAMES_MAX: usize = 3;

/// The table is followed by an empty line.
pub fn print(PathsView { rows, omitted }: &PathsView, members: &[MemberHealth], detail: Detail) {
    if rows.is_empty() {
        return;
    }
    let servers: Vec<_> = members.iter().map(|one| (one.member.name.as_str(), one.member.address.as_str())).collect();
    let shown = select(rows, |view| view.path == PathKind::Direct, detail);
    let cells: Vec<_> = shown.into_iter().map(|view| row(view, &servers, detail)).collect();
    print_table(["TO NODE", "FROM", "PATH", "ENCRYPTION", "ROUND TRIP", "WHY NOT DIRECT"], &cells);
    if *omitted > 0 {
        print_line(format_args!("the server has left out {omitted} rows"));
    }
    print_end(rows.len(), detail);
}

/// The address may be a private one behind NAT, so the name is preferred. `servers` has names and URLs.
fn server_name<'a>(address: &'a str, servers: &[(&'a str, &str)]) -> &'a str {
    let found = servers.iter().find(|(_, url)| url.trim_start_matches("https://") == address);
    found.map_or(address, |(name, _)| *name)
}

fn row(view: &PathView, servers: &[(&str, &str)], detail: Detail) -> [String; 6] {
    let from = if detail == Detail::Summary && view.from.len() > NAMES_MAX {
        format!("{} and {} more", view.from[..NAMES_MAX].join(","), view.from.len() - NAMES_MAX)
    } else {
        view.from.join(",")
    };
    let path = match (view.path, &view.server) {
        (PathKind::None, _) => "none".to_owned(),
        (PathKind::Relayed, Some(server)) => format!("relayed by {}", server_name(server, servers)),
        (PathKind::Relayed, None) => "relayed".to_owned(),
        (PathKind::Direct, _) => "direct".to_owned(),
        (PathKind::Unknown, _) => "unknown".to_owned(),
    };
    let encryption = match view.encryption {
        Some(Encryption::None) => "none",
        Some(Encryption::Tls) => "TLS",
        Some(Encryption::Wireguard) => "WireGuard",
        None => "unknown",
    };
    let tenths = view.round_trip_microseconds.map(|microseconds| microseconds.div_ceil(100));
    let round_trip = tenths.map_or_else(|| "-".to_owned(), |tenths| format!("{}.{} ms", tenths / 10, tenths % 10));
    [view.node.clone(), from, path, encryption.to_owned(), round_trip, view.reason.as_deref().unwrap_or("-").to_owned()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_names_the_server_and_shortens_its_list_of_nodes() {
        let view = PathView {
            node: "home".to_owned(),
            from: ["a", "b", "c", "d", "e"].map(str::to_owned).into(),
            path: PathKind::Relayed,
            encryption: Some(Encryption::Tls),
            server: Some("192.0.2.1:6443".to_owned()),
            round_trip_microseconds: Some(23_410),
            reason: Some("why".to_owned()),
        };
        assert_eq!(
            row(&view, &[], Detail::Summary),
            ["home", "a,b,c and 2 more", "relayed by 192.0.2.1:6443", "TLS", "23.5 ms", "why"]
        );
        assert_eq!(row(&view, &[], Detail::Verbose)[1], "a,b,c,d,e");
        let servers = [("s2", "https://192.0.2.2:6443"), ("s1", "https://192.0.2.1:6443")];
        assert_eq!(row(&view, &servers, Detail::Summary)[2], "relayed by s1");
    }
}
