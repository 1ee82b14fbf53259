//! Which volumes are attached to a node, stay, and go. Maps are by the name of the VolumeAttachment.

use std::collections::{BTreeMap, BTreeSet};

/// How far a VolumeAttachment is.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum State {
    Attaching,
    Attached,
    Detaching,
}

/// Whether a node's report of the volumes in use is to be waited for.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Health {
    #[default]
    Ready,
    NotReady,
    /// There is no Node. The machine may still run, with any of its volumes mounted.
    Missing,
    /// An administrator's taint says that the machine is off.
    OutOfService,
}

/// One node.
#[derive(Default)]
pub struct Observed {
    pub health: Health,
    /// The unique names of the volumes that its pods need.
    pub wanted: BTreeMap<String, String>,
    /// `status.volumesInUse`
    pub in_use: BTreeMap<String, String>,
    pub attachments: BTreeMap<String, State>,
}

/// What is to be done, in this order.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Plan<'a> {
    /// `status.volumesAttached`, as unique names.
    pub attached: BTreeSet<&'a str>,
    pub detach: Vec<&'a str>,
    pub attach: Vec<&'a str>,
    /// Unwanted and possibly mounted on a node that does not report.
    pub stuck: Vec<&'a str>,
}

/// `overdue`: whether an attachment has been stuck for so long that it is detached by force.
pub fn plan(node: &Observed, overdue: impl Fn(&str) -> bool) -> Plan<'_> {
    let mut plan = Plan::default();
    for (name, state) in node.attachments.iter().filter(|(_, state)| **state != State::Detaching) {
        let (wanted, in_use) = (node.wanted.get(name), node.in_use.get(name));
        let keep = wanted.is_some()
            || match (node.health, in_use) {
                (Health::Ready, Some(_)) => true,
                (Health::NotReady, Some(_)) | (Health::Missing, _) => {
                    plan.stuck.push(name);
                    !overdue(name)
                }
                _ => false,
            };
        if !keep {
            plan.detach.push(name);
        } else if *state == State::Attached {
            plan.attached.extend(wanted.or(in_use).map(String::as_str));
        }
    }
    if node.health != Health::Missing {
        plan.attach =
            node.wanted.keys().filter(|name| !node.attachments.contains_key(*name)).map(String::as_str).collect();
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(health: Health, wanted: bool, in_use: bool, state: Option<State>) -> Observed {
        let volume = |present: bool| present.then(|| ("a".to_owned(), "v".to_owned())).into_iter().collect();
        let attachments = state.map(|state| ("a".to_owned(), state)).into_iter().collect();
        Observed { health, wanted: volume(wanted), in_use: volume(in_use), attachments }
    }

    #[test]
    fn a_volume_is_reported_only_while_it_is_attached() {
        let wanted = |state| node(Health::Ready, true, true, state);
        assert_eq!(plan(&wanted(None), |_| false).attach, ["a"]);
        assert_eq!(plan(&wanted(Some(State::Attaching)), |_| false), Plan::default());
        assert_eq!(plan(&wanted(Some(State::Attached)), |_| false).attached, ["v"].into());
        assert_eq!(plan(&wanted(Some(State::Detaching)), |_| false), Plan::default());
    }

    #[test]
    fn a_mounted_volume_is_detached_only_from_a_dead_node() {
        for (health, in_use, at_once, when_overdue) in [
            (Health::Ready, false, true, true),
            (Health::Ready, true, false, false),
            (Health::NotReady, true, false, true),
            (Health::Missing, false, false, true),
            (Health::OutOfService, true, true, true),
        ] {
            let node = node(health, false, in_use, Some(State::Attached));
            assert_eq!([false, true].map(|overdue| plan(&node, |_| overdue).detach == ["a"]), [at_once, when_overdue]);
        }
    }
}
