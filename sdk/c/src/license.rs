//! The C functions `lh_license_*`, which `include/leasehold.h` documents.
//!
//! An `lh_license` is an opaque pointer to a [`CLicense`]: a checked-out `License` of
//! `leasehold-embedded`, and its client's callback registry. A *watcher* is the callback that runs
//! when the license lapses or becomes valid again. Each check-in removes the watcher first, so that
//! it does not run afterwards.

use std::ffi::c_char;
use std::sync::Arc;
use std::time::Duration;

use leasehold_embedded::{License, ProcessLocal, SdkError, Usage};

use crate::callbacks::{Callback, Callbacks, OnChange, UserData};
use crate::error::{Error, Out, Status, ffi_call};
use crate::{c_str, non_null, require_utf8};

pub(crate) struct CLicense {
    license: License,
    callbacks: ProcessLocal<Arc<Callbacks>>,
}

impl CLicense {
    pub(crate) fn new(license: License, callbacks: &Arc<Callbacks>) -> Box<Self> {
        Box::new(Self { license, callbacks: ProcessLocal::new(Arc::clone(callbacks)) })
    }

    /// Replaces or removes the watcher, and returns the license for the caller's next step.
    fn set_watcher(&self, watcher: Option<Callback<OnChange>>) -> Result<&License, SdkError> {
        self.callbacks.get()?.set_watcher(self.license.number(), watcher);
        Ok(&self.license)
    }
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_is_valid(license: Option<&CLicense>) -> bool {
    license.is_some_and(|handle| handle.license.is_valid())
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_left_ms(license: Option<&CLicense>) -> u64 {
    license.map_or(0, |handle| handle.license.left_ms())
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_eviction(license: Option<&CLicense>) -> i32 {
    license.and_then(|handle| handle.license.eviction()).map_or(0, i32::from)
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_watch(
    license: Option<&CLicense>,
    on_change: Option<OnChange>,
    user: UserData,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        let watcher = on_change.map(|function| Callback { function, user });
        let license = non_null("license", license)?.set_watcher(watcher)?;
        if watcher.is_some() { license.watch() } else { Ok(()) }
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_license_report(
    license: Option<&CLicense>,
    feature: *const c_char,
    recognitions: u64,
    syntheses: u64,
    cpa_results: u64,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        // SAFETY: the header requires NULL or a zero-terminated string.
        let feature = require_utf8("feature", unsafe { c_str(feature) })?;
        let usage = Usage { recognitions, syntheses, cpa_results };
        non_null("license", license)?.license.report(feature, usage)
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_checkin(license: Option<&CLicense>) {
    ffi_call(None, || non_null("license", license)?.set_watcher(None).map(License::checkin));
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_checkin_wait(
    license: Option<&CLicense>,
    timeout_ms: u32,
    error: Out<'_, Error>,
) -> Status {
    ffi_call(error, || {
        let license = non_null("license", license)?.set_watcher(None)?;
        license.confirmed_checkin(Duration::from_millis(timeout_ms.into()))?.wait()
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_license_free(license: *mut CLicense) {
    // SAFETY: the license is NULL or from a checkout. It is freed after its last callback, which
    // may still use it.
    unsafe {
        lh_license_checkin(license.as_ref());
        if !license.is_null() {
            drop(Box::from_raw(license));
        }
    }
}
