//! The memory allocator of the program `leasehold`, and of the benchmark of its dashboard.
//!
//! Pages and statuses of a large cluster make many small allocations, for which mimalloc is faster
//! than glibc. Only Rust code uses it, so RocksDB and AWS-LC keep the allocator of glibc.
//!
//! Linking this crate replaces the allocator of the whole program, so no library may depend on it.

use std::ffi::c_long;

use mimalloc::MiMalloc;
use mimalloc::sys::mi_option_arena_purge_immediate_size;

#[global_allocator]
static GLOBAL: MiMalloc = MiMalloc;

/// A freed block of this size returns to the kernel at once, and smaller ones after a delay. With
/// mimalloc's default of 32 MiB, a node with a million checkouts takes a tenth more memory.
const IMMEDIATE_PURGE_KIB: c_long = 4_096;

/// Applies the settings. Call this first in `main`.
pub fn configure() {
    mimalloc::option_set(mi_option_arena_purge_immediate_size, IMMEDIATE_PURGE_KIB);
}
