//! glibc's allocator, which serves only C code here, above all zstd.

/// Makes all threads share one arena. Otherwise each thread that ever compressed keeps about a MiB of freed buffers.
/// Call it before threads start.
pub fn use_one_arena() {
    #[cfg(target_env = "gnu")]
    // SAFETY: takes no pointers, and glibc locks its state.
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
    }
}

/// Returns free pages to the kernel. By itself glibc returns only those at the end of its heap.
pub fn trim() {
    #[cfg(target_env = "gnu")]
    // SAFETY: takes no pointers, and glibc locks its state.
    unsafe {
        libc::malloc_trim(0);
    }
}
