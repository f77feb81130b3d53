//! Errors as C sees them.

use std::ffi::{CStr, c_char};
use std::mem::MaybeUninit;
use std::panic::{AssertUnwindSafe, catch_unwind};

use leasehold_embedded::SdkError;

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
    reserved: [u64; 4],
    feature: [u8; 72],
    text: [u8; 512],
}

/// Where a function puts a result. The memory need not be initialized.
pub(crate) type Out<'a, T> = Option<&'a mut MaybeUninit<T>>;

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

#[unsafe(no_mangle)]
extern "C" fn lh_status_name(status: u32) -> *const c_char {
    STATUS_NAMES.get(status as usize).unwrap_or(&c"UNKNOWN").as_ptr()
}

#[unsafe(no_mangle)]
extern "C" fn lh_reason_name(reason: u32) -> *const c_char {
    REASON_NAMES.get(reason as usize).unwrap_or(&REASON_NAMES[0]).as_ptr()
}

/// Does the work of a function, and returns its status.
pub(crate) fn reported(out: Out<'_, Error>, work: impl FnOnce() -> Result<(), SdkError>) -> Status {
    let bug = |_| Err(SdkError::Internal("the library has a bug: see standard error".to_owned()));
    let Err(error) = catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(bug) else {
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
            reason: denial.map_or(0, |it| it.reason.into()),
            retry_after_ms: denial.map_or(0, |it| it.retry_after_ms),
            units_in_use: denial.map_or(0, |it| it.units_in_use),
            units_frozen: denial.map_or(0, |it| it.units_frozen),
            units_entitled: denial.map_or(0, |it| it.units_entitled),
            reserved: [0; 4],
            feature: fitted(denial.and_then(|it| it.feature.as_deref()).unwrap_or_default()),
            text: fitted(&error.to_string()),
        }
    }
}

/// As many whole characters as fit before a zero byte.
fn fitted<const N: usize>(text: &str) -> [u8; N] {
    let (mut bytes, length) = ([0; N], text.floor_char_boundary(N - 1));
    bytes[..length].copy_from_slice(&text.as_bytes()[..length]);
    bytes
}
