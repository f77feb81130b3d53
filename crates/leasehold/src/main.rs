//! The program `leasehold`.

use std::process::ExitCode;

use leasehold_heap::SegregatedHeap;

#[global_allocator]
static HEAP: SegregatedHeap = SegregatedHeap;

fn main() -> ExitCode {
    leasehold::cli::main()
}
