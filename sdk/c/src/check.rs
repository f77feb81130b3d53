//! `lh_check`, `lh_sites` and `lh_state` of `include/leasehold.h`, as C structs that own their texts.

use std::ffi::{CString, c_char};

use leasehold_embedded::{ClientState, ClusterCheck, SiteCheck};

use crate::error::to_c_buffer;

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

/// Begins with the fields of `lh_sites`, which point into the last two fields.
#[repr(C)]
pub(crate) struct CSites {
    sites: *const [*const c_char; 3],
    count: usize,
    /// Each is an `lh_site`.
    pointers: Vec<[*const c_char; 3]>,
    texts: Vec<[CString; 3]>,
}

#[unsafe(no_mangle)]
extern "C" fn lh_sites_free(sites: Option<Box<CSites>>) {
    drop(sites);
}

impl From<Vec<SiteCheck>> for CSites {
    fn from(checks: Vec<SiteCheck>) -> Self {
        let texts = Vec::from_iter(checks.iter().map(|check| {
            [&check.site, check.reach.name(), &check.detail]
                .map(|text| CString::new(text).unwrap_or_default())
        }));
        let pointers =
            Vec::from_iter(texts.iter().map(|site| site.each_ref().map(|it| it.as_ptr())));
        Self { sites: pointers.as_ptr(), count: pointers.len(), pointers, texts }
    }
}

/// `lh_state`.
#[repr(C)]
pub(crate) struct CState {
    grants: u64,
    denials: u64,
    lapses: u64,
    reserved: [u64; 5],
    node: [u8; 264],
    site: [u8; 72],
}

impl From<ClientState> for CState {
    fn from(ClientState { node, site, grants, denials, lapses, .. }: ClientState) -> Self {
        Self {
            grants,
            denials,
            lapses,
            reserved: [0; 5],
            node: to_c_buffer(&node),
            site: to_c_buffer(&site),
        }
    }
}
