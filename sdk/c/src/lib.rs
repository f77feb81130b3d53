//! The functions of `include/leasehold.h`, which documents them. They only translate: the work is done
//! by `leasehold-embedded`.
//!
//! A pointer that may be NULL is an `Option` of a reference. A function is `unsafe` if it reads a text or
//! an array, which must be as the header says. No panic leaves a function.

mod callbacks;
mod client;
mod config;
mod error;
mod license;

use std::ffi::{CStr, c_char};

use leasehold_embedded::SdkError;

#[unsafe(no_mangle)]
extern "C" fn lh_version() -> *const c_char {
    concat!(env!("CARGO_PKG_VERSION"), "\0").as_ptr().cast()
}

#[unsafe(no_mangle)]
extern "C" fn lh_abi_version() -> u32 {
    1
}

/// The argument `name`, unless it is NULL.
fn given<T>(name: &str, argument: Option<T>) -> Result<T, SdkError> {
    argument.ok_or_else(|| SdkError::Invalid(format!("`{name}` is NULL")))
}

/// # Safety
/// `text` is NULL, or has a zero byte at its end and lives as long as the result.
unsafe fn c_text<'a>(text: *const c_char) -> Option<&'a CStr> {
    // SAFETY: see above.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) })
}

fn utf8<'a>(name: &str, text: Option<&'a CStr>) -> Result<&'a str, SdkError> {
    given(name, text)?.to_str().map_err(|_| SdkError::Invalid(format!("`{name}` is not UTF-8")))
}
