//! The C functions `lh_config_*`, which `include/leasehold.h` documents: a builder for the client's
//! settings.
//!
//! The setters return no status. The builder stores the first error, and `lh_client_open` reports
//! it. A setter ignores a NULL config.

use std::ffi::{CStr, OsStr, c_char};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use leasehold_embedded::{ClientSettings, Endpoint, SdkError};

use crate::callbacks::{Callback, OnLog, UserData};
use crate::{c_str, non_null, require_utf8};

#[derive(Default)]
pub(crate) struct Config {
    pub(crate) settings: ClientSettings,
    pub(crate) log: Option<Callback<OnLog>>,
    pub(crate) uses_event_loop: bool,
    /// `lh_client_open` reports this error, so that the caller need not check each setter.
    pub(crate) first_error: Option<SdkError>,
}

#[unsafe(no_mangle)]
extern "C" fn lh_config_new() -> Box<Config> {
    Box::default()
}

#[unsafe(no_mangle)]
extern "C" fn lh_config_free(config: Option<Box<Config>>) {
    drop(config);
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_set_folder(
    config: Option<&mut Config>,
    folder: *const c_char,
    site: *const c_char,
) {
    // SAFETY: the header requires NULL or a zero-terminated string.
    let [folder, site] = unsafe { [c_str(folder), c_str(site)] };
    apply_setter(config, |Config { settings, .. }| {
        settings.folder = Some(path(non_null("folder", folder)?));
        settings.site = optional_string("site", site)?.unwrap_or_default();
        Ok(())
    });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_set_state_dir(config: Option<&mut Config>, folder: *const c_char) {
    if let Some(config) = config {
        // SAFETY: the header requires NULL or a zero-terminated string.
        config.settings.state_dir = unsafe { c_str(folder) }.map(path);
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_add_node(
    config: Option<&mut Config>,
    address: *const c_char,
    site: *const c_char,
) {
    // SAFETY: the header requires NULL or a zero-terminated string.
    let [address, site] = unsafe { [c_str(address), c_str(site)] };
    apply_setter(config, |config| {
        let address = require_utf8("address", address)?.to_owned();
        let site = optional_string("site", site)?.unwrap_or_default();
        config.settings.nodes.push(Endpoint { address, site });
        Ok(())
    });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_set_site(config: Option<&mut Config>, site: *const c_char) {
    // SAFETY: the header requires NULL or a zero-terminated string.
    let site = unsafe { c_str(site) };
    apply_setter(config, |config| {
        config.settings.site = optional_string("site", site)?.unwrap_or_default();
        Ok(())
    });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_set_tls(
    config: Option<&mut Config>,
    ca: *const c_char,
    certificate: *const c_char,
    key: *const c_char,
    server_name: *const c_char,
) {
    // SAFETY: the header requires NULL or a zero-terminated string.
    let [ca, certificate, key, name] =
        [ca, certificate, key, server_name].map(|pointer| unsafe { c_str(pointer) });
    apply_setter(config, |Config { settings, .. }| {
        settings.ca = Some(path(non_null("ca", ca)?));
        settings.certificate = certificate.map(path);
        settings.key = key.map(path);
        [settings.ca_pem, settings.certificate_pem, settings.key_pem] = [None, None, None];
        settings.server_name = optional_string("server_name", name)?;
        Ok(())
    });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_set_tls_pem(
    config: Option<&mut Config>,
    ca: *const u8,
    ca_size: usize,
    certificate: *const u8,
    certificate_size: usize,
    key: *const u8,
    key_size: usize,
    server_name: *const c_char,
) {
    apply_setter(config, |Config { settings, .. }| {
        // SAFETY: the header requires NULL or so many bytes, and NULL or a zero-terminated string.
        unsafe {
            settings.ca_pem = Some(non_null("ca", optional_bytes("ca", ca, ca_size)?)?);
            settings.certificate_pem =
                optional_bytes("certificate", certificate, certificate_size)?;
            settings.key_pem = optional_bytes("key", key, key_size)?;
            settings.server_name = optional_string("server_name", c_str(server_name))?;
        }
        [settings.ca, settings.certificate, settings.key] = [None, None, None];
        Ok(())
    });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_add_vendor_key(
    config: Option<&mut Config>,
    key: *const u8,
    key_size: usize,
) {
    apply_setter(config, |Config { settings, .. }| {
        // SAFETY: the header requires so many bytes.
        let key = unsafe { optional_bytes("key", key, key_size) }?;
        // NULL counts as an empty key, which `lh_client_open` rejects and names by its position.
        settings.vendor_keys.get_or_insert_default().push(key.unwrap_or_default());
        Ok(())
    });
}

#[unsafe(no_mangle)]
extern "C" fn lh_config_set_deadlines(
    config: Option<&mut Config>,
    connect_ms: u32,
    request_ms: u32,
    checkout_ms: u32,
) {
    let Some(deadlines) = config.map(|config| &mut config.settings.deadlines) else { return };
    for (deadline, ms) in [
        (&mut deadlines.connect_ms, connect_ms),
        (&mut deadlines.call_ms, request_ms),
        (&mut deadlines.checkout_ms, checkout_ms),
    ] {
        // 0 leaves a value as it is.
        if ms > 0 {
            *deadline = ms.into();
        }
    }
}

#[unsafe(no_mangle)]
extern "C" fn lh_config_set_learns_nodes(config: Option<&mut Config>, learns_nodes: bool) {
    if let Some(config) = config {
        config.settings.learns_nodes = learns_nodes;
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_set_build_date(config: Option<&mut Config>, date: *const c_char) {
    // SAFETY: the header requires NULL or a zero-terminated string.
    let date = unsafe { c_str(date) };
    apply_setter(config, |config| {
        config.settings.build_date = optional_string("date", date)?;
        Ok(())
    });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_set_engine_version(
    config: Option<&mut Config>,
    version: *const c_char,
) {
    // SAFETY: the header requires NULL or a zero-terminated string.
    let version = unsafe { c_str(version) };
    apply_setter(config, |config| {
        config.settings.engine_version = optional_string("version", version)?;
        Ok(())
    });
}

#[unsafe(no_mangle)]
extern "C" fn lh_config_set_log(
    config: Option<&mut Config>,
    on_log: Option<OnLog>,
    user: UserData,
) {
    if let Some(config) = config {
        config.log = on_log.map(|function| Callback { function, user });
    }
}

#[unsafe(no_mangle)]
extern "C" fn lh_config_use_event_loop(config: Option<&mut Config>) {
    if let Some(config) = config {
        config.uses_event_loop = true;
    }
}

fn path(text: &CStr) -> PathBuf {
    OsStr::from_bytes(text.to_bytes()).into()
}

/// Applies a setter, unless `config` is NULL. Stores its error if that is the first one.
fn apply_setter(
    config: Option<&mut Config>,
    setter: impl FnOnce(&mut Config) -> Result<(), SdkError>,
) {
    if let Some(config) = config
        && let Err(error) = setter(config)
    {
        config.first_error.get_or_insert(error);
    }
}

/// Copies the array argument `name`, which may be NULL.
///
/// # Safety
/// `bytes` is NULL or has `size` bytes.
unsafe fn optional_bytes(
    name: &str,
    bytes: *const u8,
    size: usize,
) -> Result<Option<Vec<u8>>, SdkError> {
    /// A larger size is probably not that of the array. All public CAs together have 0.2 MB.
    const SIZE_MAX: usize = 16 << 20;
    if bytes.is_null() {
        return Ok(None);
    }
    if size > SIZE_MAX {
        let text = format!("`{name}_size` is {size}: expected the number of bytes");
        return Err(SdkError::Invalid(text));
    }
    // SAFETY: the pointer is not NULL, and the caller guarantees the rest.
    Ok(Some(unsafe { std::slice::from_raw_parts(bytes, size) }.to_vec()))
}

/// Copies the string argument `name`, which may be NULL, but must otherwise be UTF-8.
fn optional_string(name: &str, text: Option<&CStr>) -> Result<Option<String>, SdkError> {
    text.map(|text| require_utf8(name, Some(text)).map(str::to_owned)).transpose()
}
