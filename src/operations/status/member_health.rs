//! The part of `coracle status` about the servers: their health, and whether they are a majority.

use coracle_common::findings::{Code, Finding, Reference, Severity};
use coracle_common::status::members::{Health, MemberHealth};
use http::header;

/// Clocks that are further apart are worth a warning, in seconds.
const SKEW: i64 = 5;
/// A member that lacks more entries is worth a warning.
const FAR_BEHIND: u64 = 10_000;
const START_OTHERS: &str = "start the other servers, or check that they can reach each other on port 6443";
const LOCATE: &str = "if they have new addresses, run `coracle member locate ADDRESS...`";

/// The role of this server in its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Learner,
    NotAdmitted,
    Removed,
    Superseded,
}

impl Role {
    /// The value of `role` in the status, which scripts may compare.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Learner => "learner",
            Self::NotAdmitted => "waiting to be let in",
            Self::Removed => "removed from the cluster",
            Self::Superseded => "left behind by a restored cluster",
        }
    }
}

/// The certificate of another server is by a CA that this server does not know.
#[derive(Debug, thiserror::Error)]
#[error(
    "its certificate is signed by a CA that this server does not know. Unless that server is still joining, another \
     cluster responds at its address, as after a reinstallation without --server"
)]
pub struct OtherCa;

/// The response was dated at some time between `sent` and `received`, so only a date outside them shows an offset.
pub fn clock_offset(date: i64, sent: i64, received: i64) -> i64 {
    date - date.max(sent).min(received)
}

/// The `Date` of a response, in seconds since 1970.
pub fn date_of(headers: &http::HeaderMap) -> Option<i64> {
    seconds_of(headers.get(header::DATE)?.to_str().ok()?)
}

/// Seconds since 1970 of an HTTP date (RFC 9110, 5.6.7).
fn seconds_of(date: &str) -> Option<i64> {
    let parsed = jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(date.replace("GMT", "+0000")).ok()?;
    Some(parsed.as_second())
}

/// The finding of a server that is no longer a member.
pub fn removed() -> Finding {
    Finding::coded(
        Code::ServerRemoved,
        "this server was removed from the cluster",
        "run `coracle uninstall`; to join again afterwards, start the server with --server and --token",
    )
    .with_severity(Severity::Critical)
}

fn not_joined() -> Finding {
    Finding::coded(
        Code::ServerNotJoined,
        "this server has not joined a cluster yet",
        format!("{START_OTHERS}; {LOCATE}"),
    )
    .with_severity(Severity::Critical)
}

/// A reset is advised only where no majority is left: otherwise it would make two clusters.
pub fn no_leader(reached: usize, voters: usize) -> Finding {
    // A server that is rejoining knows no members.
    if voters == 0 {
        return not_joined();
    }
    let needed = voters / 2 + 1;
    if reached >= needed {
        return Finding::coded(
            Code::NoLeader,
            format!("no leader is confirmed by a majority, although {reached} of {voters} servers are reachable"),
            "check that the servers can reach each other in both directions and that their disks respond; their logs show the cause",
        )
        .with_severity(Severity::Critical);
    }
    Finding::coded(
        Code::NoMajority,
        format!(
            "there is no majority, so the API is down: {reached} of {voters} servers are reachable, {needed} are needed"
        ),
        format!(
            "{START_OTHERS}; {LOCATE}; only if they are permanently lost, stop this server and run `coracle server --cluster-reset` here"
        ),
    )
    .with_severity(Severity::Critical)
}

/// `own`: the id of this server.
pub fn problems(members: &[MemberHealth], own: &str, role: Role) -> Vec<Finding> {
    let mut problems = Vec::new();
    let voters = members.iter().filter(|m| !m.member.learner).count();
    let reached = |m: &&MemberHealth| m.member.id == own || !m.health.is_unreachable();
    let alive = members.iter().filter(|m| !m.member.learner).filter(reached).count();
    let has_leader = members.iter().any(|m| m.member.leader);
    match role {
        // What it knows of the others is of the past.
        Role::Removed => return vec![removed()],
        Role::NotAdmitted => problems.push(not_joined()),
        _ if !has_leader => problems.push(no_leader(alive, voters)),
        _ => {}
    }
    for m in members {
        problems.extend(of_health(m, own, has_leader));
        let name = &m.member.name;
        if let Some(ahead) = m.clock_ahead.filter(|ahead| ahead.abs() > SKEW) {
            let what = format!("the clock of server {name} differs from this machine's by {ahead} s");
            problems.push(
                Finding::coded(Code::ClockSkew, what, "synchronize both clocks with NTP").about(Reference::node(name)),
            );
        }
        if let Some(lag) = m.member.lag.filter(|lag| *lag > FAR_BEHIND) {
            problems.push(
                Finding::coded(
                    Code::ServerBehind,
                    format!("server {name} is {lag} log entries behind"),
                    "wait, or check its disk",
                )
                .about(Reference::node(name)),
            );
        }
    }
    problems.extend(of_pairs(members));
    problems.extend(of_versions(members));
    if voters == 2 && has_leader {
        let what = "the cluster has two servers: it stops when either of them is lost";
        problems.push(Finding::coded(Code::TwoServers, what, "add a third server, which may be a --witness"));
    }
    problems
}

/// The other servers that this one cannot reach.
pub fn unreachable(members: &[MemberHealth], own: &str) -> Vec<Finding> {
    let others = members.iter().filter(|m| m.member.id != own && m.health.is_unreachable());
    others.filter_map(|m| of_health(m, own, false)).collect()
}

/// A member can be removed only while there is a leader.
fn of_health(m: &MemberHealth, own: &str, has_leader: bool) -> Option<Finding> {
    let name = &m.member.name;
    let remove = format!("coracle member remove {name}");
    let finding = match &m.health {
        Health::Unreachable(_) if m.member.id == own => Finding::coded(
            Code::ServerAddress,
            format!("this server cannot reach itself at its advertised address {}", m.member.address),
            "check that --advertise-address and --node-ip are routed to this machine, and that --bind-address includes them",
        ),
        Health::Unreachable(why) if *why == OtherCa.to_string() => {
            let rejoin = format!(
                "if it was reinstalled, run `{remove}` and `coracle kubectl delete node {name}` here; on that \
                 machine, run `coracle uninstall`, which deletes its data, and join it again with --server and --token"
            );
            let rotated = "if the CAs were rotated while this server was offline, wait until it has the new keys";
            let remedy = if has_leader { rejoin } else { format!("{rotated}; otherwise recover the majority first") };
            Finding::coded(Code::ServerOtherCa, format!("server {name} is unreachable: {why}"), remedy)
                .with_severity(Severity::Critical)
        }
        Health::Unreachable(why) if has_leader => Finding::coded(
            Code::ServerUnreachable,
            format!("server {name} is unreachable: {why}"),
            "start it, or remove it if it is permanently gone",
        )
        .with_severity(Severity::Critical)
        .with_command(remove),
        Health::Unreachable(why) => Finding::coded(
            Code::ServerUnreachable,
            format!("server {name} is unreachable: {why}"),
            "start it, or repair the network",
        )
        .with_severity(Severity::Critical),
        // The missing leader is the cause, and is reported already.
        Health::NotReady(_) if m.member.id == own && !has_leader => return None,
        _ if m.member.learner && has_leader => Finding::coded(
            Code::ServerCatchingUp,
            format!("server {name} has no vote until it has caught up ({})", m.health),
            "wait; if it makes no progress, check its disk and that the leader reaches it, or run",
        )
        .with_command(remove),
        Health::NotReady(why) => {
            Finding::coded(Code::ServerNotReady, format!("server {name} is not ready: {why}"), "check its log")
        }
        Health::Ready | Health::Other(_) => return None,
    };
    Some(finding.about(Reference::node(name)))
}

/// Both servers must report it, since one alone may not have noticed that the other is back.
fn of_pairs(members: &[MemberHealth]) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (index, one) in members.iter().enumerate() {
        for other in &members[index + 1..] {
            if one.cannot_reach.contains(&other.member.id) && other.cannot_reach.contains(&one.member.id) {
                let what = format!(
                    "servers {} and {} cannot reach each other, so the loss of another server can stop the cluster",
                    one.member.name, other.member.name
                );
                let remedy = "open or forward the API port of one of them; behind NAT, also set its --node-external-ip";
                findings.push(
                    Finding::coded(Code::ServersDisconnected, what, remedy).about(Reference::node(&other.member.name)),
                );
            }
        }
    }
    findings
}

fn of_versions(members: &[MemberHealth]) -> Option<Finding> {
    let known: Vec<_> = members.iter().filter_map(|m| Some((&m.member.name, m.version.as_ref()?))).collect();
    let differ = known.windows(2).any(|pair| pair[0].1 != pair[1].1);
    let list: Vec<_> = known.iter().map(|(name, version)| format!("{name} {version}")).collect();
    let what = format!("the servers run different versions: {}", list.join(", "));
    differ.then(|| Finding::coded(Code::VersionSkew, what, "finish the upgrade, one server at a time"))
}

#[cfg(test)]
mod tests {
    use coracle_common::status::members::MemberView;

    use super::*;

    fn member(name: &str, leader: bool, health: &str) -> MemberHealth {
        let member = MemberView {
            name: name.into(),
            id: name.into(),
            address: String::new(),
            leader,
            learner: false,
            lag: None,
            reachable: None,
            witness: false,
        };
        MemberHealth {
            member,
            health: Health::from(health.to_owned()),
            clock_ahead: Some(0),
            version: Some("1".into()),
            cannot_reach: Vec::new(),
        }
    }

    #[test]
    fn two_servers_without_a_path_are_reported_when_both_say_so() {
        let mut members = [member("a", true, "ready"), member("b", false, "ready"), member("c", false, "ready")];
        members[1].cannot_reach.push("c".into());
        assert!(problems(&members, "a", Role::Leader).is_empty());
        members[2].cannot_reach.push("b".into());
        let found = problems(&members, "a", Role::Leader);
        assert_eq!(found.len(), 1);
        assert!(found[0].what.starts_with("servers b and c cannot reach each other"));
    }

    fn healthy() -> [MemberHealth; 3] {
        [member("a", true, "ready"), member("b", false, "ready"), member("c", false, "ready")]
    }

    #[test]
    fn a_healthy_cluster_has_no_problems_and_each_fault_has_a_remedy() {
        assert_eq!(problems(&healthy(), "a", Role::Leader), []);
        let mut ill = healthy();
        ill[2].health = Health::Unreachable("connection refused".into());
        ill[1].clock_ahead = Some(-3600);
        let text = format!("{:?}", problems(&ill, "a", Role::Leader));
        for part in ["server c is unreachable", "member remove c", "differs from this machine's by -3600 s"] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
        let itself = format!("{:?}", problems(&ill, "c", Role::Follower));
        assert!(itself.contains("cannot reach itself") && !itself.contains("member remove"), "{itself}");
    }

    #[test]
    fn a_slow_response_is_no_clock_offset() {
        assert_eq!([100, 108, 110, 130, 70].map(|date| clock_offset(date, 100, 110)), [0, 0, 0, 20, -30]);
    }

    #[test]
    fn a_reset_is_advised_only_without_a_majority_and_a_removal_only_with_one() {
        let mut all = [
            member("a", false, "not ready: store: x"),
            member("b", false, "unreachable: x"),
            member("c", false, "ready"),
        ];
        let text = format!("{:?}", problems(&all, "a", Role::Follower));
        assert!(
            text.contains("no leader") && !text.contains("cluster-reset") && !text.contains("member remove"),
            "{text}"
        );
        all[2].health = Health::Unreachable("x".into());
        let text = format!("{:?}", problems(&all, "a", Role::Follower));
        for part in ["no majority", "1 of 3 servers are reachable, 2 are needed", "--cluster-reset"] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
        assert!(!text.contains("member remove"), "{text}");
    }

    #[test]
    fn mixed_versions_and_learners_are_reported() {
        let mut all = healthy().to_vec();
        all[1].version = Some("2".into());
        all.push(member("d", false, "not ready: member: joining: 40 %"));
        all[3].member.learner = true;
        let text = format!("{:?}", problems(&all, "a", Role::Leader));
        for part in ["different versions: a 1, b 2, c 1", "server d has no vote", "40 %", "member remove d"] {
            assert!(text.contains(part), "{part} is missing in {text}");
        }
    }

    #[test]
    fn dates_are_read() {
        assert_eq!(seconds_of("Sun, 06 Nov 1994 08:49:37 GMT"), Some(784_111_777));
        assert_eq!(seconds_of("yesterday"), None);
    }
}
