//! The one binary.
#![deny(unsafe_code)]

use std::process::ExitCode;

use tikv_jemallocator::Jemalloc;

/// glibc's allocator takes a quarter of the processor time of a write, and keeps what was freed between blocks in use.
#[global_allocator]
static ALLOCATOR: Jemalloc = Jemalloc;

/// Few arenas, whose free pages go back to the kernel after a second. Each thread keeps only a few of the larger blocks,
/// up to the size of a TLS record. A free run of pages is split for an allocation of any size: otherwise small allocations
/// take new pages while a large run is still resident, and the peak grows with the request rate.
const ALLOCATOR_OPTIONS: &[u8] = b"narenas:2,dirty_decay_ms:1000,muzzy_decay_ms:0,lg_extent_max_active_fit:32,\
    tcache_max:20480,tcache_ncached_max:1-1024:100|1025-4096:16|4097-20480:6\0";

/// Replaces jemalloc's weak `const char *malloc_conf`. A build setting would be lost with `cargo install --git`, which does
/// not read `.cargo/config.toml`.
#[allow(unsafe_code, reason = "the symbol has jemalloc's type: a pointer to a terminated string")]
#[unsafe(export_name = "_rjem_malloc_conf")]
#[used]
static MALLOC_CONF: Option<&[u8; ALLOCATOR_OPTIONS.len()]> = ALLOCATOR_OPTIONS.first_chunk();

fn main() -> ExitCode {
    coracle::cli::main()
}
