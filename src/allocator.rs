//! jemalloc, with the bytes of each thread counted for [`coracle_tasks::budget`].
#![allow(unsafe_code, reason = "an allocator implements an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout};

use coracle_tasks::budget::count;
use tikv_jemallocator::Jemalloc;

/// The frequent methods are not inlined, or LTO would copy the counter into every constructor and destructor.
/// Each counts first, even if the allocation then fails, so that it ends in a tail call.
pub struct Metered;

// SAFETY: each method passes its arguments to jemalloc and returns its result. `count` neither allocates nor unwinds.
unsafe impl GlobalAlloc for Metered {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: the caller's contract is the same.
        unsafe { Jemalloc.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        count(layout.size().cast_signed());
        // SAFETY: the caller's contract is the same.
        unsafe { Jemalloc.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        count(size.cast_signed() - layout.size().cast_signed());
        // SAFETY: the caller's contract is the same.
        unsafe { Jemalloc.realloc(block, layout, size) }
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: the caller's contract is the same.
        unsafe { Jemalloc.dealloc(block, layout) }
    }
}
