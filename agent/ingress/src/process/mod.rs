//! The proxy's process.
//!
//! | module | content |
//! | --- | --- |
//! | `confinement` | from a child of the agent to a process that can only use its sockets |
//! | `syscalls` | its seccomp profile |
//! | `serve` | the loop that applies the feed and the agent's messages |
//! | `frontends` | the addresses that lead back to it |
//! | `memory` | how much of its limit it uses |
//! | `access_log` | the two files of the access log |
//! | `log` | its own log, which the agent writes |

pub(crate) mod access_log;
mod confinement;
mod frontends;
mod log;
mod memory;
mod serve;
mod syscalls;

use crate::protocol::{Launch, PROGRAM};

/// Runs the proxy and exits, if an agent started this process as one. Must be called before any thread is started.
///
/// `release_memory` returns the allocator's free pages to the kernel. An idle process would keep those of a compilation.
pub fn main_if_requested(release_memory: fn()) {
    let mut arguments = std::env::args_os();
    if arguments.next().is_none_or(|name| name != PROGRAM) {
        return;
    }
    let run = || -> Result<(), String> {
        let argument = arguments.next().unwrap_or_default();
        let launch: Launch = serde_json::from_slice(argument.as_encoded_bytes())
            .map_err(|_| "this program is started by a Coracle node")?;
        let inherited = confinement::enter(&launch)?;
        coracle_http::tls::provider().install_default().map_err(|_| "a TLS provider is already installed")?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let serve = Box::pin(serve::run(launch, inherited, release_memory));
        runtime.and_then(|runtime| runtime.block_on(serve)).map_err(|error| error.to_string())
    };
    let outcome = { run }().inspect_err(|error| eprintln!("{error}"));
    std::process::exit(i32::from(outcome.is_err()));
}
