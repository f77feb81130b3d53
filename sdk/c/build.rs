//! Sets the linker flags of the shared library: its soname, and that it is never unloaded.

#![allow(clippy::print_stdout)] // Cargo reads this.

fn main() {
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libleasehold.so.0");
    // A program may unload a plugin that uses the library while a thread of the library still runs.
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,nodelete");
}
