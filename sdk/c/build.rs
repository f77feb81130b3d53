//! Gives the library the name under which programs look for it.

#![allow(clippy::print_stdout)] // Cargo reads this.

fn main() {
    println!("cargo::rustc-cdylib-link-arg=-Wl,-soname,libleasehold.so.0");
    // A program may unload a plugin that uses the library while a thread of the library still runs.
    println!("cargo::rustc-cdylib-link-arg=-Wl,-z,nodelete");
}
