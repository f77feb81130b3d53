//! The memory allocator of the program `leasehold`, and of the benchmark of its dashboard.
//!
//! Pages and statuses of a large cluster make many small allocations, for which mimalloc is faster
//! than glibc. Large blocks stay with glibc: in mimalloc, a million checkouts take a tenth more
//! memory. See ADR 27.

#![expect(unsafe_code, reason = "`GlobalAlloc` is an unsafe trait")]

use std::alloc::{GlobalAlloc, Layout, System};

use mimalloc::MiMalloc;

/// The largest block that mimalloc serves on its fast path.
const MAX_SMALL_BYTES: usize = 1_024;

/// Takes small blocks from mimalloc, and all others from the system's allocator.
#[derive(Debug)]
pub struct SegregatedHeap;

fn is_small(size: usize) -> bool {
    size <= MAX_SMALL_BYTES
}

// SAFETY: The size of a block decides which allocator owns it, and callers must pass a block's
// current layout. So each block returns to its owner, with the arguments that the caller vouches for.
unsafe impl GlobalAlloc for SegregatedHeap {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: Both allocators have the contract of this function.
        unsafe {
            if is_small(layout.size()) { MiMalloc.alloc(layout) } else { System.alloc(layout) }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: Both allocators have the contract of this function.
        unsafe {
            if is_small(layout.size()) {
                MiMalloc.alloc_zeroed(layout)
            } else {
                System.alloc_zeroed(layout)
            }
        }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: The size selects the allocator that has made the block.
        unsafe {
            if is_small(layout.size()) {
                MiMalloc.dealloc(block, layout);
            } else {
                System.dealloc(block, layout);
            }
        }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: An allocator resizes only its own blocks. The caller vouches that `new_size` is
        // valid for this alignment. Both blocks have at least the copied length, and don't overlap.
        unsafe {
            match (is_small(layout.size()), is_small(new_size)) {
                (true, true) => MiMalloc.realloc(block, layout, new_size),
                (false, false) => System.realloc(block, layout, new_size),
                (true, false) | (false, true) => {
                    let moved =
                        self.alloc(Layout::from_size_align_unchecked(new_size, layout.align()));
                    if !moved.is_null() {
                        moved.copy_from_nonoverlapping(block, layout.size().min(new_size));
                        self.dealloc(block, layout);
                    }
                    moved
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static HEAP: SegregatedHeap = SegregatedHeap;

    fn is_in_mimalloc<T>(block: &[T]) -> bool {
        // SAFETY: The function only looks the address up in mimalloc's map of pages.
        unsafe { mimalloc::sys::mi_any_heap_contains(block.as_ptr().cast()) }
    }

    #[test]
    fn a_resized_block_keeps_its_content_and_belongs_to_the_allocator_for_its_size() {
        let sizes = [1, 100, MAX_SMALL_BYTES, MAX_SMALL_BYTES + 1, 1 << 20];
        for (from, to) in sizes.into_iter().flat_map(|from| sizes.map(|to| (from, to))) {
            let mut block = vec![0_u8; from];
            assert!(block.iter().all(|byte| *byte == 0));
            assert_eq!(is_in_mimalloc(&block), from <= MAX_SMALL_BYTES);
            block.iter_mut().zip((1..=251).cycle()).for_each(|(byte, value)| *byte = value);
            let kept = block[..from.min(to)].to_vec();
            block.truncate(to);
            block.reserve_exact(to - block.len());
            block.shrink_to(to);
            assert_eq!((block.capacity(), &block), (to, &kept), "from {from}");
            assert_eq!(is_in_mimalloc(&block), to <= MAX_SMALL_BYTES, "from {from} to {to}");
        }
    }

    #[test]
    fn a_block_keeps_a_large_alignment_in_both_allocators() {
        #[repr(align(256))]
        struct OveralignedByte(u8);

        let mut block = Vec::new();
        for value in 0..32 {
            block.reserve_exact(1);
            block.push(OveralignedByte(value));
            assert!(block.as_ptr().addr().is_multiple_of(256));
        }
        assert!(block.iter().map(|aligned| aligned.0).eq(0..32));
    }
}
