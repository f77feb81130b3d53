//! Issues the certificates of a cluster that has no CA of its own.
//!
//! Such a cluster has two authorities. The one for nodes is a secret that all nodes share, so each
//! node signs its own certificate. The one for clients (people and engines) stays with the operator,
//! so a stolen node can't make administrators.
//!
//! ```text
//!                    nodes' authority    clients' authority
//!  cluster.secret    certificate, key    certificate          on each node
//!  authority.secret  certificate         certificate, key     with the operator
//!  ca.pem            certificate         certificate          anywhere
//! ```

mod authority;
pub mod development;
mod node_issuer;
mod secret;

pub use authority::{
    CERTIFICATE_MODE, CertificateAuthority, CertificateSubject, IssueError, IssuedCertificate,
    KEY_MODE, LOOPBACK_HOSTS, ValidityPeriod, tls_files_of, write_new_file,
};
pub use node_issuer::NodeIssuer;
pub use secret::{Authorities, SecretError};
