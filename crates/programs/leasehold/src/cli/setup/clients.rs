//! Keeps the certificates of clients current: those in a cluster's folder, and that in this user's profile.

use std::path::Path;

use anyhow::Context;
use leasehold_authority::{Authorities, tls_files_of};
use leasehold_transport::{Identity, Role, TlsFiles};

use super::folder::Folder;
use super::plan::Plan;
use crate::cli::certs::issue::{
    copy_of_earlier, default_days, is_current, is_of_cluster, issue_to, read_chain,
    require_same_cluster,
};
use crate::cli::certs::read_id;
use crate::cli::certs::secret::user_name;
use crate::cli::profile::{
    PROFILES_FILE, Profile, text_with_addresses, text_with_profile, user_folder,
};

/// Issues the certificate again if it is missing, revoked or expired, or if another authority signs by now.
pub(super) fn renew_certificate(
    plan: &mut Plan,
    Folder { authorities, revoked, .. }: &Folder,
    files: TlsFiles,
    role: Role,
    name: &str,
) -> anyhow::Result<()> {
    plan.put(files.ca.clone(), authorities.public_pem());
    let is_revoked = read_id(&files.certificate).is_ok_and(|id| revoked.ids.contains(&id));
    if is_revoked || !is_current(&files, authorities) {
        let issued = issue_to(authorities, role, name, default_days(role, name, authorities))?;
        if let Some((copy, earlier, _)) = copy_of_earlier(&files.certificate) {
            plan.put(copy, earlier);
        }
        plan.put_secret(files.key, issued.key);
        plan.put(files.certificate, issued.certificate);
    }
    Ok(())
}

/// The first of this user's profiles for operators that trusts one of these authorities.
pub(in crate::cli) fn find_profile(authorities: &Authorities) -> Option<(String, Profile)> {
    Profile::find(|_, profile| profile.ca.as_ref().is_some_and(|ca| is_of_cluster(ca, authorities)))
}

/// Only files that `leasehold` has written are replaced. Call this only for a folder that is no older copy.
pub(in crate::cli) fn renew_profile(
    plan: &mut Plan,
    folder: &Folder,
    profile: &Profile,
) -> anyhow::Result<()> {
    let Profile { ca: Some(ca), cert: Some(certificate), key: Some(key), .. } = profile.clone()
    else {
        return Ok(());
    };
    let is_own = |file: &Path| user_folder().is_some_and(|folder| file.starts_with(folder));
    let identity =
        read_chain(&certificate).first().and_then(|der| Identity::from_certificate(der).ok());
    if !read_chain(&ca).iter().all(|der| Authorities::is_authority_of_a_cluster(der)) {
        return Ok(());
    }
    match identity.filter(|_| is_own(&certificate) && is_own(&key)) {
        // A revoked person gets no new certificate without asking for it.
        _ if read_id(&certificate).is_ok_and(|id| folder.revoked.ids.contains(&id)) => {}
        Some(Identity { ref roles, name: Some(ref name), .. })
            if let Some(&role) = roles.first() =>
        {
            renew_certificate(
                plan,
                folder,
                TlsFiles { ca, certificate, key, revoked: None },
                role,
                name,
            )?;
        }
        Some(_) | None => plan.put(ca, folder.authorities.public_pem()),
    }
    Ok(())
}

/// Makes this user an administrator, or brings the profile up to date. `former` are the addresses before this run, and
/// `is_confirmed` says whether the nodes there have accepted the folder.
pub(super) fn plan_profile(
    plan: &mut Plan,
    folder: &Folder,
    former: &[String],
    is_confirmed: bool,
) -> anyhow::Result<()> {
    let home = user_folder().context("HOME is not set, so you can't get a profile")?;
    let (file, name) = (home.join(PROFILES_FILE), folder.profile_name());
    let (admin, engines) = (folder.admin_addresses(), folder.engine_addresses());
    let has_missed_a_rotation = |other: &str, profile: &Profile| {
        is_confirmed
            && other == name
            && profile.admin.iter().any(|address| former.contains(address))
    };
    let Some((name, profile)) =
        find_profile(&folder.authorities).or_else(|| Profile::find(has_missed_a_rotation))
    else {
        let user = user_name();
        let files = tls_files_of(&home.join(name), &user);
        require_same_cluster(&files.ca, &folder.authorities)?;
        let profile =
            Profile::for_client(Role::Admin, tls_files_of(Path::new(name), &user), admin, engines);
        let text = text_with_profile(&file, name, &profile)?;
        renew_certificate(plan, folder, files, Role::Admin, &user)?;
        text.into_iter().for_each(|text| plan.put(file.clone(), text));
        return Ok(());
    };
    if is_confirmed {
        renew_profile(plan, folder, &profile)?;
    }
    // Other addresses are the user's own choice.
    if admin != former
        && profile.admin.iter().all(|address| former.contains(address))
        && let Some(text) = text_with_addresses(&file, &name, admin, engines)
    {
        plan.put(file, text);
    }
    Ok(())
}
