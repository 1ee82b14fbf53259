//! jemalloc, with the bytes of each thread counted for [`coracle_tasks::budget`].
#![allow(unsafe_code, reason = "an allocator implements an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout};

use coracle_tasks::budget::count;
use tikv_jemallocator::Jemalloc;

/// The frequent methods are not inlined, or LTO would copy the counter into every constructor and destructor.
pub struct Metered;

fn counted(block: *mut u8, growth: isize) -> *mut u8 {
    if !block.is_null() {
        count(growth);
    }
    block
}

// SAFETY: each method passes its arguments to jemalloc and returns its result. `count` neither allocates nor unwinds.
unsafe impl GlobalAlloc for Metered {
    #[inline(never)]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        counted(unsafe { Jemalloc.alloc(layout) }, layout.size().cast_signed())
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        counted(unsafe { Jemalloc.alloc_zeroed(layout) }, layout.size().cast_signed())
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // SAFETY: the caller's contract is the same.
        counted(unsafe { Jemalloc.realloc(block, layout, size) }, size.cast_signed() - layout.size().cast_signed())
    }

    #[inline(never)]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-layout.size().cast_signed());
        // SAFETY: the caller's contract is the same.
        unsafe { Jemalloc.dealloc(block, layout) }
    }
}
