//! What others change: a thread of its own listens to the kernel's notifications and reports that something happened.
//!
//! Nothing is concluded from a notification: whoever is notified reads the kernel again. So a lost one (the socket's
//! buffer overflows when much happens at once) is no harm as long as the loss itself is reported.

use std::io;

use coracle_tasks::{Task, failures};

use super::{Header, Socket};
use crate::mailbox::Informer;

/// `RTNLGRP_LINK`, `_NEIGH`, `_IPV4_IFADDR`, `_IPV4_ROUTE`, `_IPV6_IFADDR`, `_IPV6_ROUTE`.
pub const ROUTE_GROUPS: [i32; 6] = [1, 3, 5, 7, 9, 11];
/// `RTNLGRP_IPV4_IFADDR`, `_IPV6_IFADDR`.
pub const ADDRESS_GROUPS: [i32; 2] = [5, 9];
/// `RTNLGRP_LINK` and [`ADDRESS_GROUPS`].
pub const LINK_GROUPS: [i32; 3] = [1, 5, 9];
/// [`ROUTE_GROUPS`], `RTNLGRP_IPV4_NETCONF`, `_IPV6_NETCONF`, `_IPV4_RULE`, `_IPV6_RULE`.
pub const HOST_GROUPS: [i32; 10] = [1, 3, 5, 7, 9, 11, 24, 25, 8, 19];
/// [`LINK_GROUPS`], `RTNLGRP_IPV4_ROUTE`, `_IPV6_ROUTE`, `_IPV4_RULE`, `_IPV6_RULE`.
pub const ROUTING_GROUPS: [i32; 7] = [1, 5, 9, 7, 11, 8, 19];
/// `NFNLGRP_NFTABLES`.
pub const NFTABLES_GROUPS: [i32; 1] = [7];

/// Starts a thread that sends `news` whenever a notification is `relevant`, and after every loss. The thread ends some
/// seconds after nobody listens to the informer any more.
///
/// # Errors
/// The groups could not be joined or the thread not be started.
pub fn listen<T: Clone + Send + 'static>(
    name: &str,
    socket: Socket,
    groups: &[i32],
    relevant: impl Fn(&Header, &[u8]) -> bool + Send + 'static,
    informer: Informer<T>,
    news: T,
) -> io::Result<()> {
    watch(
        name,
        socket,
        groups,
        relevant,
        move |seen| {
            if seen { informer.send(news.clone()) } else { informer.has_receiver() }
        },
    )
}

/// Starts a thread that calls `notify` after every notification, and every few seconds without any: with whether it was relevant.
/// The thread ends when the answer is false.
///
/// # Errors
/// As [`listen`].
pub fn watch(
    name: &str,
    mut socket: Socket,
    groups: &[i32],
    relevant: impl Fn(&Header, &[u8]) -> bool + Send + 'static,
    mut notify: impl FnMut(bool) -> bool + Send + 'static,
) -> io::Result<()> {
    for group in groups {
        socket.subscribe(*group)?;
    }
    let name = name.to_owned();
    std::thread::Builder::new().name(name.clone()).spawn(move || {
        Task::KernelNotifications.run_blocking(&name, &mut |is_restart| {
            // The notification that was being handled is lost.
            if !is_restart || notify(true) {
                run(&name, &mut socket, &relevant, &mut notify);
            }
        });
    })?;
    Ok(())
}

fn run(
    name: &str,
    socket: &mut Socket,
    relevant: &dyn Fn(&Header, &[u8]) -> bool,
    notify: &mut dyn FnMut(bool) -> bool,
) {
    const RETRY_DELAY: std::time::Duration = std::time::Duration::from_secs(5);
    loop {
        let mut seen = false;
        match socket.receive(|header, payload| seen |= relevant(header, payload)) {
            Ok(()) => {}
            Err(error) => match error.raw_os_error() {
                Some(libc::ENOBUFS) => {
                    tracing::debug!("kernel notifications were lost; resynchronizing");
                    seen = true;
                }
                // Nothing for a while: check whether anybody still listens.
                Some(libc::EAGAIN | libc::EINTR) => {}
                _ => {
                    failures::record(Task::KernelNotifications, name, &error.to_string(), RETRY_DELAY);
                    std::thread::sleep(RETRY_DELAY);
                    seen = true;
                }
            },
        }
        if !notify(seen) {
            return;
        }
    }
}
