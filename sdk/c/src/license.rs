//! `lh_license`.

use std::ffi::c_char;
use std::sync::Arc;
use std::time::Duration;

use leasehold_embedded::{License, ProcessLocal, SdkError, Usage};

use crate::callbacks::{Callback, Callbacks, OnChange, User};
use crate::error::{Error, Out, Status, reported};
use crate::{c_text, given, utf8};

pub(crate) struct CLicense {
    license: License,
    callbacks: ProcessLocal<Arc<Callbacks>>,
}

impl CLicense {
    pub(crate) fn new(license: License, callbacks: &Arc<Callbacks>) -> Box<Self> {
        Box::new(Self { license, callbacks: ProcessLocal::new(Arc::clone(callbacks)) })
    }

    fn set_watcher(&self, watcher: Option<Callback<OnChange>>) -> Result<&License, SdkError> {
        self.callbacks.get()?.set_watcher(self.license.number(), watcher);
        Ok(&self.license)
    }
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_is_valid(license: Option<&CLicense>) -> bool {
    license.is_some_and(|it| it.license.is_valid())
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_left_ms(license: Option<&CLicense>) -> u64 {
    license.map_or(0, |it| it.license.left_ms())
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_watch(
    license: Option<&CLicense>,
    on_change: Option<OnChange>,
    user: User,
    error: Out<'_, Error>,
) -> Status {
    reported(error, || {
        let watcher = on_change.map(|function| Callback { function, user });
        let license = given("license", license)?.set_watcher(watcher)?;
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
    reported(error, || {
        // SAFETY: the header says what texts are.
        let feature = utf8("feature", unsafe { c_text(feature) })?;
        given("license", license)?
            .license
            .report(feature, Usage { recognitions, syntheses, cpa_results })
    })
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_checkin(license: Option<&CLicense>) {
    reported(None, || given("license", license)?.set_watcher(None).map(License::checkin));
}

#[unsafe(no_mangle)]
extern "C" fn lh_license_checkin_wait(
    license: Option<&CLicense>,
    timeout_ms: u32,
    error: Out<'_, Error>,
) -> Status {
    reported(error, || {
        let license = given("license", license)?.set_watcher(None)?;
        license.confirmed_checkin(Duration::from_millis(timeout_ms.into()))?.wait()
    })
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_license_free(license: *mut CLicense) {
    // SAFETY: the license is NULL or from a checkout. It is freed after its last callback, which may
    // still use it.
    unsafe {
        lh_license_checkin(license.as_ref());
        drop((!license.is_null()).then(|| Box::from_raw(license)));
    }
}
