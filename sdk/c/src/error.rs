//! Error handling at the FFI boundary: converts an [`SdkError`] or a panic into the `lh_status`
//! code and the `lh_error` struct of `include/leasehold.h`. The types here must have the same
//! layout as those in the header.

use std::ffi::{CStr, c_char};
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};

use leasehold_embedded::{Denial, SdkError};

/// `lh_status`.
#[derive(Clone, Copy, Debug)]
#[repr(C)]
pub(crate) enum Status {
    Ok,
    Denied,
    Unavailable,
    Overloaded,
    Invalid,
    Closed,
    Canceled,
    Forked,
    Internal,
}

/// `lh_error`.
#[repr(C)]
pub(crate) struct Error {
    status: Status,
    reason: i32,
    retry_after_ms: u64,
    units_in_use: u64,
    units_frozen: u64,
    units_entitled: u64,
    rule: i32,
    reserved: [u32; 7],
    feature: [u8; 72],
    text: [u8; 512],
}

/// An out parameter, which may be NULL. The memory need not be initialized.
pub(crate) type Out<'a, T> = Option<&'a mut MaybeUninit<T>>;

/// Indexed by [`Status`].
const STATUS_NAMES: [&CStr; 9] = [
    c"OK",
    c"DENIED",
    c"UNAVAILABLE",
    c"OVERLOADED",
    c"INVALID",
    c"CLOSED",
    c"CANCELED",
    c"FORKED",
    c"INTERNAL",
];

/// Indexed by the number of the denial reason in the gRPC API.
const REASON_NAMES: [&CStr; 16] = [
    c"UNSPECIFIED",
    c"EXHAUSTED",
    c"NO_ENTITLEMENT",
    c"NOT_ENTITLED",
    c"QUOTA",
    c"CONTRACT_ENDED",
    c"MAINTENANCE_ENDED",
    c"CONTACT_LAPSED",
    c"CUT_OFF",
    c"DRAINING",
    c"QUARANTINED",
    c"NOT_READY",
    c"RECEIPT_INVALID",
    c"RECEIPT_EXPIRED",
    c"REQUEST_REUSED",
    c"BAD_REQUEST",
];

/// Indexed by the number of the rule in the gRPC API.
const RULE_NAMES: [&CStr; 7] = [
    c"NONE",
    c"CAP_REACHED",
    c"TENANT_NOT_ALLOWED",
    c"FEATURE_NOT_ALLOWED",
    c"RESERVED_FOR_OTHERS",
    c"EVICTED",
    c"TOO_OLD",
];

#[unsafe(no_mangle)]
extern "C" fn lh_status_name(status: u32) -> *const c_char {
    STATUS_NAMES.get(status as usize).unwrap_or(&c"UNKNOWN").as_ptr()
}

#[unsafe(no_mangle)]
extern "C" fn lh_reason_name(reason: u32) -> *const c_char {
    REASON_NAMES.get(reason as usize).unwrap_or(&REASON_NAMES[0]).as_ptr()
}

#[unsafe(no_mangle)]
extern "C" fn lh_rule_name(rule: u32) -> *const c_char {
    RULE_NAMES.get(rule as usize).unwrap_or(&RULE_NAMES[0]).as_ptr()
}

/// Runs the body of a C function, and returns its status. On an error, also fills `out`, unless it
/// is NULL. A panic is caught and becomes `Status::Internal`, because it must not unwind into C.
pub(crate) fn ffi_call(out: Out<'_, Error>, body: impl FnOnce() -> Result<(), SdkError>) -> Status {
    let on_panic =
        |_| Err(SdkError::Internal("the library has a bug: see standard error".to_owned()));
    let Err(error) = catch_unwind(AssertUnwindSafe(body)).unwrap_or_else(on_panic) else {
        return Status::Ok;
    };
    let error = Error::from(&error);
    let status = error.status;
    if let Some(out) = out {
        out.write(error);
    }
    status
}

impl From<&SdkError> for Error {
    fn from(error: &SdkError) -> Self {
        let (status, denial) = match error {
            SdkError::Denied(denial) => (Status::Denied, Some(denial)),
            SdkError::Unavailable(_) => (Status::Unavailable, None),
            SdkError::Overloaded(_) => (Status::Overloaded, None),
            SdkError::Invalid(_) => (Status::Invalid, None),
            SdkError::Closed => (Status::Closed, None),
            SdkError::Canceled => (Status::Canceled, None),
            SdkError::Forked => (Status::Forked, None),
            SdkError::Internal(_) => (Status::Internal, None),
        };
        Self {
            status,
            reason: denial.map_or(0, |denial| denial.reason.into()),
            retry_after_ms: denial.map_or(0, |denial| denial.retry_after_ms),
            units_in_use: denial.map_or(0, |denial| denial.units_in_use),
            units_frozen: denial.map_or(0, |denial| denial.units_frozen),
            units_entitled: denial.map_or(0, |denial| denial.units_entitled),
            rule: denial.and_then(Denial::rule).map_or(0, i32::from),
            reserved: [0; 7],
            feature: to_c_buffer(
                denial.and_then(|denial| denial.feature.as_deref()).unwrap_or_default(),
            ),
            text: to_c_buffer(&error.to_string()),
        }
    }
}

/// Copies `text` into a zero-terminated buffer, truncated at a character boundary if it is too
/// long.
pub(crate) fn to_c_buffer<const N: usize>(text: &str) -> [u8; N] {
    let mut bytes = [0; N];
    let length = text.floor_char_boundary(N - 1);
    bytes[..length].copy_from_slice(&text.as_bytes()[..length]);
    bytes
}
