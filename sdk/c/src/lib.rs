//! The C API of the SDK: FFI bindings for `include/leasehold.h`, which documents each function.
//! They only convert arguments and errors. `leasehold-embedded` does the work.
//!
//! A pointer that may be NULL is an `Option` of a reference. A function is `unsafe` if it reads a
//! string or an array, which must be valid as the header specifies. No panic unwinds into C.

mod callbacks;
mod check;
mod client;
mod config;
mod error;
mod license;

use std::ffi::{CStr, c_char};

use leasehold_embedded::SdkError;

// Rust registers the destructors of thread-local values with this function of glibc, which takes the
// dynamic loader's lock. `dlopen` and `dlclose` hold that lock while they run a plug-in's
// constructors and destructors, so the client's threads would stand still while these wait for them.
// A hidden weak symbol is never bound to another library. So Rust finds it missing, and uses
// `pthread_key_create` instead. That is safe because this library is never unloaded (`build.rs`).
std::arch::global_asm!(".weak __cxa_thread_atexit_impl", ".hidden __cxa_thread_atexit_impl");

#[unsafe(no_mangle)]
extern "C" fn lh_version() -> *const c_char {
    concat!(env!("CARGO_PKG_VERSION"), "\0").as_ptr().cast()
}

#[unsafe(no_mangle)]
extern "C" fn lh_abi_version() -> u32 {
    1
}

/// Returns the argument, or an error that names it if it is NULL.
fn non_null<T>(name: &str, argument: Option<T>) -> Result<T, SdkError> {
    argument.ok_or_else(|| SdkError::Invalid(format!("`{name}` is NULL")))
}

/// Borrows a C string. Returns `None` for NULL.
///
/// # Safety
/// `text` is NULL, or has a zero byte at its end and lives as long as the result.
unsafe fn c_str<'a>(text: *const c_char) -> Option<&'a CStr> {
    // SAFETY: the pointer is not NULL, and the caller guarantees the rest.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) })
}

/// Returns the string argument, or an error that names it if it is NULL or not UTF-8.
fn require_utf8<'a>(name: &str, text: Option<&'a CStr>) -> Result<&'a str, SdkError> {
    non_null(name, text)?.to_str().map_err(|_| SdkError::Invalid(format!("`{name}` is not UTF-8")))
}
