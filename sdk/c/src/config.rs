//! `lh_config`.

use std::ffi::{CStr, OsStr, c_char};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use leasehold_embedded::{ClientSettings, Endpoint, SdkError};

use crate::callbacks::{Callback, OnLog, User};
use crate::{c_text, given, utf8};

#[derive(Default)]
pub(crate) struct Config {
    pub(crate) settings: ClientSettings,
    pub(crate) log: Option<Callback<OnLog>>,
    pub(crate) uses_event_loop: bool,
    /// The first mistake. `lh_client_open` reports it, so that the engine need not check each call.
    pub(crate) mistake: Option<SdkError>,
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
unsafe extern "C" fn lh_config_add_node(
    config: Option<&mut Config>,
    address: *const c_char,
    site: *const c_char,
) {
    // SAFETY: the header says what texts are.
    let [address, site] = unsafe { [c_text(address), c_text(site)] };
    change(config, |config| {
        let address = utf8("address", address)?.to_owned();
        let site = optional("site", site)?.unwrap_or_default();
        config.settings.nodes.push(Endpoint { address, site });
        Ok(())
    });
}

#[unsafe(no_mangle)]
unsafe extern "C" fn lh_config_set_site(config: Option<&mut Config>, site: *const c_char) {
    // SAFETY: the header says what texts are.
    let site = unsafe { c_text(site) };
    change(config, |config| {
        config.settings.site = optional("site", site)?.unwrap_or_default();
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
    // SAFETY: the header says what texts are.
    let [ca, certificate, key, name] =
        [ca, certificate, key, server_name].map(|it| unsafe { c_text(it) });
    let path = |text: &CStr| PathBuf::from(OsStr::from_bytes(text.to_bytes()));
    change(config, |Config { settings, .. }| {
        settings.ca = Some(path(given("ca", ca)?));
        (settings.certificate, settings.key) = (certificate.map(path), key.map(path));
        settings.server_name = optional("server_name", name)?;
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
    // SAFETY: the header says what texts are.
    let date = unsafe { c_text(date) };
    change(config, |config| {
        config.settings.build_date = optional("date", date)?;
        Ok(())
    });
}

#[unsafe(no_mangle)]
extern "C" fn lh_config_set_log(config: Option<&mut Config>, on_log: Option<OnLog>, user: User) {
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

fn change(config: Option<&mut Config>, work: impl FnOnce(&mut Config) -> Result<(), SdkError>) {
    if let Some(config) = config
        && let Err(mistake) = work(config)
    {
        config.mistake.get_or_insert(mistake);
    }
}

fn optional(name: &str, text: Option<&CStr>) -> Result<Option<String>, SdkError> {
    text.map(|text| utf8(name, Some(text)).map(str::to_owned)).transpose()
}
