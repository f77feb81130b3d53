//! The program `leasehold`.

use std::process::ExitCode;

fn main() -> ExitCode {
    leasehold_heap::configure();
    leasehold::cli::main()
}
