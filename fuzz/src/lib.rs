//! Watches allocations: a length that was read from a file must be checked before memory is taken
//! for it.

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The most bytes of one allocation. The default is more than a sound log needs.
pub static ALLOCATION_MAX: AtomicUsize = AtomicUsize::new(8 << 20);

#[global_allocator]
static ALLOCATOR: Watched = Watched;

struct Watched;

// SAFETY: every call goes to the system's allocator unchanged.
unsafe impl GlobalAlloc for Watched {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > ALLOCATION_MAX.load(Relaxed) {
            // A panic would allocate as well.
            std::process::abort();
        }
        // SAFETY: the caller's contract is that of the system's allocator.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: `pointer` came from the system's allocator, by `alloc` above.
        unsafe { System.dealloc(pointer, layout) }
    }
}
