//! The way through the host's firewall for a network namespace behind one link, such as a throw-away cluster.

use std::path::Path;

use ipnet::IpNet;

use super::firewalld::Bindings;
use super::rules::Rules;
use crate::NetworkError;

/// Lets the host forward what `source` sends through `link`, and the replies. It can be repeated, and changes only a firewall that
/// could drop those packets. `id` marks the rules, and `folder` keeps the record for [`withdraw`].
///
/// # Errors
/// The kernel or `firewall-cmd` has refused a change.
pub fn admit(id: &str, link: &str, source: IpNet, folder: &Path) -> Result<(), NetworkError> {
    super::apply(&Rules::of_guest(id, source), true).and(Bindings::of_link(link, folder).apply())
}

/// Removes what [`admit`] has added.
///
/// # Errors
/// The kernel or `firewall-cmd` has refused a change.
pub fn withdraw(id: &str, link: &str, folder: &Path) -> Result<(), NetworkError> {
    Bindings::of_link(link, folder).forget_if_lost()?;
    super::remove(id, folder)
}
