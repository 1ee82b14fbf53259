//! What a call takes: bytes of the heap at once, and processor time of its thread.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::Duration;

/// The system's allocator, which counts what each thread holds.
pub struct Counting;

/// Nobody gets more than this at once: an input that asks for it ends the process, and not the machine.
const MOST: usize = 2 << 30;

thread_local! {
    /// Bytes held now (fewer than none, when another thread allocated what this one freed) and at most.
    static HELD: Cell<(isize, isize)> = const { Cell::new((0, 0)) };
    static TOTAL: Cell<Allocated> = const { Cell::new(Allocated { bytes: 0, count: 0 }) };
}

/// Allocations, whether they were freed or not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Allocated {
    pub bytes: usize,
    pub count: usize,
}

impl Allocated {
    /// What was added since `before`.
    pub fn since(self, before: Allocated) -> Allocated {
        Allocated { bytes: self.bytes - before.bytes, count: self.count - before.count }
    }
}

/// All allocations of this thread so far.
pub fn allocated() -> Allocated {
    TOTAL.get()
}

/// The bytes that this thread holds now.
pub fn held() -> isize {
    HELD.get().0
}

fn count(change: isize) {
    if change > 0 {
        let Allocated { bytes, count } = TOTAL.get();
        TOTAL.set(Allocated { bytes: bytes + change as usize, count: count + 1 });
    }
    HELD.with(|held| {
        let (now, most) = held.get();
        let now = now.saturating_add(change);
        held.set((now, most.max(now)));
    });
}

// SAFETY: every call goes to the system's allocator as it came; counting allocates nothing.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > MOST {
            return std::ptr::null_mut();
        }
        count(layout.size() as isize);
        // SAFETY: the caller's promise.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: the caller's promise.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if layout.size() > MOST {
            return std::ptr::null_mut();
        }
        count(layout.size() as isize);
        // SAFETY: the caller's promise.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if size > MOST {
            return std::ptr::null_mut();
        }
        count(size as isize - layout.size() as isize);
        // SAFETY: the caller's promise.
        unsafe { System.realloc(block, layout, size) }
    }
}

/// What a call took.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// Bytes of the heap at once.
    pub heap: usize,
    /// Processor time of the thread.
    pub time: Duration,
}

impl Cost {
    /// The smaller of both.
    pub fn min(self, other: Cost) -> Cost {
        Cost { heap: self.heap.min(other.heap), time: self.time.min(other.time) }
    }
}

/// What an input may take, by its length.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// Bytes of the heap at once, whatever the input, and for each of its bytes.
    pub heap: (usize, usize),
    /// Processor time in microseconds, whatever the input, and for each of its bytes. Generous, for builds without optimisation
    /// on busy machines: it finds what grows faster than its input.
    pub time: (u64, u64),
}

impl Budget {
    /// What an input of `length` bytes may take.
    pub fn of(self, length: usize) -> Cost {
        Cost {
            heap: self.heap.0 + self.heap.1 * length,
            time: Duration::from_micros(self.time.0 + self.time.1 * length as u64),
        }
    }
}

fn processor_time() -> Duration {
    let time = nix::time::clock_gettime(nix::time::ClockId::CLOCK_THREAD_CPUTIME_ID).unwrap();
    Duration::new(time.tv_sec() as u64, time.tv_nsec() as u32)
}

/// Calls `work` and says what it took.
pub fn measure(work: impl FnOnce()) -> Cost {
    let begin = HELD.with(|held| {
        let (now, _) = held.get();
        held.set((now, now));
        now
    });
    let since = processor_time();
    work();
    let time = processor_time() - since;
    Cost { heap: HELD.with(|held| held.get().1 - begin) as usize, time }
}
