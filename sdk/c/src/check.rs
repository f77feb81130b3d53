//! `lh_check` of `include/leasehold.h`: the result of the start check, as a C struct that owns its
//! texts.

use std::ffi::{CString, c_char};

use leasehold_embedded::ClusterCheck;

/// Begins with the fields of `lh_check`, which point into the last two fields.
#[repr(C)]
pub(crate) struct CCheck {
    address: *const c_char,
    cluster_id: *const c_char,
    site: *const c_char,
    features: *const *const c_char,
    feature_count: usize,
    is_vendor_verified: bool,
    is_provisional: bool,
    texts: Vec<CString>,
    feature_pointers: Vec<*const c_char>,
}

#[unsafe(no_mangle)]
extern "C" fn lh_check_free(check: Option<Box<CCheck>>) {
    drop(check);
}

impl From<ClusterCheck> for CCheck {
    fn from(check: ClusterCheck) -> Self {
        // Only a broken node sends a zero byte. Such a text becomes empty.
        let texts: Vec<CString> = [check.address, check.cluster_id, check.site]
            .into_iter()
            .chain(check.features.into_iter().map(|feature| feature.name))
            .map(|text| CString::new(text).unwrap_or_default())
            .collect();
        let features = &texts[3..];
        // With NULL at its end, even an empty array has a real address, which Go's runtime needs.
        let feature_pointers: Vec<_> =
            features.iter().map(|text| text.as_ptr()).chain([std::ptr::null()]).collect();
        Self {
            address: texts[0].as_ptr(),
            cluster_id: texts[1].as_ptr(),
            site: texts[2].as_ptr(),
            features: feature_pointers.as_ptr(),
            feature_count: features.len(),
            is_vendor_verified: check.is_vendor_verified,
            is_provisional: check.is_provisional,
            texts,
            feature_pointers,
        }
    }
}
