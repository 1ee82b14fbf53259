//! The one binary.
#![deny(unsafe_code)]

mod allocator;

use std::ffi::{c_char, c_int, c_void};
use std::process::ExitCode;
use std::ptr::null_mut;

/// glibc's allocator takes a quarter of the processor time of a write, and keeps what was freed between blocks in use.
#[global_allocator]
static ALLOCATOR: allocator::Metered = allocator::Metered;

/// Few arenas, whose free pages go back to the kernel after a second. Each thread keeps only a few of the larger blocks,
/// up to the size of a TLS record, and the two arrays of 32 KB in which hyper parses each response of an ingress backend.
/// A free run of pages is split for an allocation of any size: otherwise small allocations take new pages while a large run
/// is still resident, and the peak grows with the request rate.
const ALLOCATOR_OPTIONS: &[u8] = b"narenas:2,dirty_decay_ms:1000,muzzy_decay_ms:0,lg_extent_max_active_fit:32,\
    tcache_max:32768,tcache_ncached_max:1-1024:100|1025-4096:16|4097-20480:6|20481-28672:0|28673-32768:2\0";

/// Replaces jemalloc's weak `const char *malloc_conf`. A build setting would be lost with `cargo install --git`, which does
/// not read `.cargo/config.toml`.
#[allow(unsafe_code, reason = "the symbol has jemalloc's type: a pointer to a terminated string")]
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static MALLOC_CONF: Option<&[u8; ALLOCATOR_OPTIONS.len()]> = ALLOCATOR_OPTIONS.first_chunk();

/// Returns the free pages of all arenas to the kernel. jemalloc does that by itself only while the process allocates.
#[allow(unsafe_code, reason = "jemalloc's control interface is a C function")]
fn release_memory() {
    unsafe extern "C" {
        fn _rjem_mallctl(
            name: *const c_char,
            old: *mut c_void,
            old_length: *mut usize,
            new: *mut c_void,
            length: usize,
        ) -> c_int;
    }
    // 4096 is `MALLCTL_ARENAS_ALL`.
    for command in [c"thread.tcache.flush", c"arena.4096.purge"] {
        // SAFETY: these commands neither read nor write a value.
        unsafe { _rjem_mallctl(command.as_ptr(), null_mut(), null_mut(), null_mut(), 0) };
    }
    coracle_agent::malloc::trim();
}

fn main() -> ExitCode {
    coracle_replicas::main_if_requested();
    coracle_ingress::process::main_if_requested(release_memory);
    coracle_tasks::memory::set_release(release_memory);
    coracle::cli::main()
}
