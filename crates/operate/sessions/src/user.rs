//! Who a signed-in user is: the holder of a certificate, an invited person, or a user of the
//! company's identity proxy.

use std::sync::Arc;

use leasehold_transport::{CertificateHolder, ClientCertificate, Identity, Role};
use leasehold_types::names::ShortText;

#[derive(Clone, Debug)]
pub struct UserIdentity {
    /// `None` if the admin port is plain text on loopback, where clients have no certificate.
    pub identity: Option<Arc<Identity>>,
    pub certificate: Option<ClientCertificate>,
    pub invitation: Option<InvitationNumber>,
    /// How the audit trail names a person who has no certificate.
    person: Option<CertificateHolder>,
}

/// The invitation by which a user has signed in. If that user invites another, the in-process
/// request has this in its extensions.
#[derive(Clone, Copy, Debug)]
pub struct InvitationNumber(pub u64);

impl UserIdentity {
    #[must_use]
    pub fn of_certificate(
        identity: Option<Arc<Identity>>,
        certificate: Option<ClientCertificate>,
    ) -> Self {
        Self { identity, certificate, invitation: None, person: None }
    }

    /// The inviter chooses the name, so the audit trail always shows both.
    #[must_use]
    pub fn of_invitation(number: u64, name: &str, role: Role, inviter: &str) -> Self {
        let audit_name = format!("{name} (invited by {inviter})");
        let user = Self::of_person(name, role, &audit_name, format!("invitation {number}"));
        Self { invitation: Some(InvitationNumber(number)), ..user }
    }

    /// `origin` tells the audit trail where the name comes from.
    pub fn named(name: &str, role: Role, origin: &str) -> Self {
        Self::of_person(name, role, name, origin.to_owned())
    }

    fn of_person(name: &str, role: Role, audit_name: &str, subject: String) -> Self {
        let identity = Some(Arc::new(Identity::new(role, name)));
        let name = ShortText::from_text_lossy(audit_name).into();
        let person = Some(CertificateHolder { name, subject, fingerprint: String::new() });
        Self { identity, certificate: None, invitation: None, person }
    }

    /// The person's name, or the name in the certificate. Empty if there is neither.
    #[must_use]
    pub fn name(&self) -> String {
        let name = self.identity.as_ref().and_then(|identity| identity.name.clone());
        name.unwrap_or_else(|| self.holder().name)
    }

    #[must_use]
    pub fn role(&self) -> Role {
        Role::highest_operator_role(self.identity.as_deref()).unwrap_or(Role::Viewer)
    }

    /// How the audit trail names the user.
    pub fn holder(&self) -> CertificateHolder {
        let of_certificate = || self.certificate.as_ref().map(ClientCertificate::holder);
        self.person.clone().or_else(of_certificate).unwrap_or_default()
    }

    /// Whether the node would still accept the user's certificate.
    pub(crate) fn is_accepted(&self) -> bool {
        self.certificate.as_ref().is_none_or(ClientCertificate::is_accepted)
    }
}
