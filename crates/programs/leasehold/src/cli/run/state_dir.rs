//! Where `leasehold run` saves unconfirmed work by default.

use std::path::PathBuf;

use leasehold_client::Security;
use leasehold_transport::{Identity, parse_certificates};

use crate::cli::profile::base_directory;

/// One folder for each certificate name, because work counts for the tenants of the client that sends it.
pub(super) fn default_for(security: &Security) -> Option<PathBuf> {
    let name = certificate_name(security).unwrap_or_default();
    let name =
        name.replace(|letter: char| !letter.is_alphanumeric() && !".-@".contains(letter), "_");
    Some(
        base_directory("XDG_STATE_HOME", ".local/state")?
            .join(format!("work-{name}").trim_end_matches('-')),
    )
}

fn certificate_name(security: &Security) -> Option<String> {
    let Security::Tls(files) = security else { return None };
    let (file, _) = files.identity.as_ref()?;
    let chain = parse_certificates(file, &std::fs::read(file).ok()?).ok()?;
    Identity::from_certificate(chain.first()?).ok()?.name
}
