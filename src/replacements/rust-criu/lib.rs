//! The part of `rust-criu` that libcontainer names, which has no feature to leave it out.
//!
//! Coracle's runtime takes no checkpoints of containers. The original compiles protobuf twice and its code generator once.
//! Here, [`Criu::new`] fails and the type has no values, so the compiler proves that no other method can run.
#![forbid(unsafe_code)]

use std::convert::Infallible;
use std::io::{Error, ErrorKind, Result};
use std::os::fd::RawFd;

/// How a checkpoint would treat cgroups.
#[derive(Clone)]
pub enum CgMode {}

/// A connection to CRIU, which cannot exist.
pub struct Criu(Infallible);

macro_rules! unreachable_methods {
    ($($name:ident($($argument:ty),*) $(-> $result:ty)?;)*) => {
        $(pub fn $name(&mut self, $(_: $argument),*) $(-> $result)? {
            match self.0 {}
        })*
    };
}

impl Criu {
    /// Refuses the connection.
    pub fn new() -> Result<Self> {
        Err(Error::new(ErrorKind::Unsupported, "Coracle is built without CRIU"))
    }

    unreachable_methods! {
        add_external(String);
        cgroups_mode(CgMode);
        dump() -> Result<()>;
        get_criu_version() -> Result<u32>;
        set_empty_net_ns(bool);
        set_ext_unix_sk(bool);
        set_external_mount(String, String);
        set_file_locks(bool);
        set_images_dir_fd(RawFd);
        set_leave_running(bool);
        set_link_remap(bool);
        set_log_file(String);
        set_log_level(i32);
        set_manage_cgroups(bool);
        set_orphan_pts_master(bool);
        set_page_server(String, i32);
        set_pid(i32);
        set_root(String);
        set_shell_job(bool);
        set_tcp_established(bool);
        set_tcp_skip_in_flight(bool);
        set_work_dir_fd(RawFd);
    }
}

/// Names a namespace for [`Criu::add_external`], the only consumer of the result.
pub fn criu_ns_to_key(name: &str) -> String {
    name.to_owned()
}
