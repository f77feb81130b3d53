//! Writes a throwaway certificate authority (CA), and certificates of nodes, administrators and
//! engines, for tests, demos and `leasehold certs dev`. A *holder* is the owner of one certificate
//! and its key.
//!
//! Not for production: the CA's key is stored unencrypted beside the certificates.

use std::collections::BTreeSet;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use crate::{CERTIFICATE_MODE, IssueError, KEY_MODE, LOOPBACK_HOSTS, write_new_file};
use crate::{CertificateAuthority, CertificateSubject, ValidityPeriod};
use leasehold_transport::{Identity, Role};
use leasehold_types::names::NodeId;

/// The certificates that [`write_development_certificates`] makes.
#[derive(Clone, Debug)]
pub struct DevelopmentCertificates {
    /// The id and the name of each node. A node's certificate names the id. It is valid for the
    /// node's own listeners, and for its connections to other nodes.
    pub nodes: Vec<(NodeId, String)>,
    /// The role and the name of each further client, besides the built-in `admin` and `engine`.
    pub clients: Vec<(Role, String)>,
    /// Hosts in addition to those of the loopback interface.
    pub hosts: Vec<String>,
    pub validity: ValidityPeriod,
}

#[derive(Debug, thiserror::Error)]
pub enum CertificatesError {
    #[error(transparent)]
    Issue(#[from] IssueError),
    #[error("{} can't be read: it must come from `leasehold certs dev`", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("two certificates have the name `{name}`: give each its own")]
    DuplicateName { name: String },
    #[error("`{name}` can't be the name of a node or client, because another file has it")]
    ReservedName { name: String },
}

/// Writes a CA and certificates for nodes, an admin and an engine into `directory`. Creates
/// the directory if it is missing. Only their owner can read the keys.
///
/// Each holder `x` gets `x.pem` and `x-key.pem`. The CA's files are `ca.pem`, `ca-key.pem`.
///
/// # Errors
/// If a file already exists, or if anything can't be made or written.
pub fn write_development_certificates(
    directory: &Path,
    plan: &DevelopmentCertificates,
) -> Result<(), CertificatesError> {
    write_ca_and_certificates(plan, &CertificateFolders { directory, are_separate: false })
}

/// Like [`write_development_certificates`], with a folder in `directory` for each holder, named
/// like the holder. So each machine can get its own files and no others. `ca.pem` is in all
/// folders, and its key is in the folder `ca`.
///
/// # Errors
/// Like [`write_development_certificates`].
pub fn write_separate_certificates(
    directory: &Path,
    plan: &DevelopmentCertificates,
) -> Result<(), CertificatesError> {
    write_ca_and_certificates(plan, &CertificateFolders { directory, are_separate: true })
}

/// Writes certificates for more nodes. They come from the CA that one of the functions above
/// has written into `directory`.
///
/// # Errors
/// If there is no such CA, if a file already exists, or if anything can't be made or written.
pub fn add_development_certificates(
    directory: &Path,
    plan: &DevelopmentCertificates,
) -> Result<(), CertificatesError> {
    // With a folder for each holder, there is no `ca.pem` at the top level.
    let folders =
        CertificateFolders { directory, are_separate: !directory.join("ca.pem").exists() };
    let holders: Vec<&str> = plan.names().collect();
    plan.check_conflicts(&holders, &folders)?;
    let ca = open_development_ca(&folders.folder_of("ca"))?;
    for (name, subject) in plan.subjects() {
        let issued = ca.issue(&subject)?;
        if folders.are_separate {
            folders.create_folder(&ca, name)?;
        }
        issued.write(&folders.folder_of(name), name)?;
    }
    Ok(())
}

/// Reads a CA that [`write_development_certificates`] has written into `directory`.
///
/// # Errors
/// If a file can't be read.
pub fn open_development_ca(directory: &Path) -> Result<CertificateAuthority, CertificatesError> {
    let read = |name: &str| {
        let path = directory.join(name);
        fs::read_to_string(&path).map_err(|source| CertificatesError::Read { path, source })
    };
    Ok(CertificateAuthority::from_pem(read("ca.pem")?, &read("ca-key.pem")?)?)
}

/// Where the files of each holder are.
struct CertificateFolders<'a> {
    directory: &'a Path,
    are_separate: bool,
}

impl CertificateFolders<'_> {
    fn folder_of(&self, holder: &str) -> PathBuf {
        if self.are_separate { self.directory.join(holder) } else { self.directory.to_owned() }
    }

    /// Creates a holder's folder, with the CA's certificate.
    fn create_folder(&self, ca: &CertificateAuthority, holder: &str) -> Result<(), IssueError> {
        let path = self.folder_of(holder);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
        created.map_err(|source| IssueError::Write { path: path.clone(), source })?;
        write_new_file(&path.join("ca.pem"), &ca.pem(), CERTIFICATE_MODE)
    }
}

fn write_ca_and_certificates(
    plan: &DevelopmentCertificates,
    folders: &CertificateFolders<'_>,
) -> Result<(), CertificatesError> {
    let holders: Vec<&str> = BUILT_IN_HOLDERS.into_iter().chain(plan.names()).collect();
    plan.check_conflicts(&holders, folders)?;
    let ca = CertificateAuthority::create("Leasehold development authority", plan.validity)?;
    let built_in_clients = [("admin", Role::Admin), ("engine", Role::Engine)];
    let built_in_clients =
        built_in_clients.map(|(name, role)| (name, plan.client_subject(role, name)));
    // Issue everything before the first write, so that an invalid name leaves no files behind.
    let mut issued = Vec::new();
    for (name, subject) in plan.subjects().chain(built_in_clients) {
        issued.push((name, ca.issue(&subject)?));
    }
    // Without separate folders, all holders share one, so it is created only once.
    let folder_owners = if folders.are_separate { &holders[..] } else { &holders[..1] };
    folder_owners.iter().try_for_each(|holder| folders.create_folder(&ca, holder))?;
    write_new_file(&folders.folder_of("ca").join("ca-key.pem"), &ca.key_pem(), KEY_MODE)?;
    for (name, issued) in issued {
        issued.write(&folders.folder_of(name), name)?;
    }
    Ok(())
}

impl DevelopmentCertificates {
    /// Checks names and that no file would be overwritten, before anything is written. So an error
    /// leaves no files behind.
    fn check_conflicts(
        &self,
        holders: &[&str],
        folders: &CertificateFolders<'_>,
    ) -> Result<(), CertificatesError> {
        let mut names = BTreeSet::new();
        for name in self.names() {
            if BUILT_IN_HOLDERS.contains(&name) {
                return Err(CertificatesError::ReservedName { name: name.to_owned() });
            }
            if !names.insert(name) {
                return Err(CertificatesError::DuplicateName { name: name.to_owned() });
            }
        }
        let files = holders.iter().flat_map(|holder| {
            let own = [format!("{holder}.pem"), format!("{holder}-key.pem")];
            let shared = folders.are_separate.then(|| "ca.pem".to_owned());
            own.into_iter().chain(shared).map(|file| folders.folder_of(holder).join(file))
        });
        match files.into_iter().find(|path| path.exists()) {
            Some(path) => Err(IssueError::Exists { path }.into()),
            None => Ok(()),
        }
    }

    /// The names of the nodes and the further clients.
    fn names(&self) -> impl Iterator<Item = &str> {
        let clients = self.clients.iter().map(|(_, name)| name.as_str());
        self.nodes.iter().map(|(_, name)| name.as_str()).chain(clients)
    }

    /// Returns the name and the certificate contents of each node and further client.
    fn subjects(&self) -> impl Iterator<Item = (&str, CertificateSubject)> {
        let nodes =
            self.nodes.iter().map(|(node, name)| (name.as_str(), self.node_subject(*node, name)));
        let clients = self.clients.iter();
        nodes.chain(clients.map(|(role, name)| (name.as_str(), self.client_subject(*role, name))))
    }

    fn client_subject(&self, role: Role, name: &str) -> CertificateSubject {
        CertificateSubject {
            identity: Identity::new(role, name),
            hosts: Vec::new(),
            validity: self.validity,
        }
    }

    fn node_subject(&self, node: NodeId, name: &str) -> CertificateSubject {
        let loopback = LOOPBACK_HOSTS.map(str::to_owned);
        let hosts = loopback.into_iter().chain(self.hosts.iter().cloned()).collect();
        CertificateSubject {
            identity: Identity::for_node(node, name),
            hosts,
            validity: self.validity,
        }
    }
}

/// The holders that every new CA directory has. Nodes and further clients can't use these names.
const BUILT_IN_HOLDERS: [&str; 3] = ["ca", "admin", "engine"];

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn sample_certificates() -> DevelopmentCertificates {
        DevelopmentCertificates {
            nodes: vec![(NodeId(1), "east-1".to_owned())],
            clients: Vec::new(),
            hosts: vec!["license.example.com".to_owned()],
            validity: ValidityPeriod::days(7),
        }
    }

    #[test]
    fn keys_are_for_their_owner_only_and_nothing_is_overwritten() {
        let directory = tempfile::tempdir().unwrap();
        write_development_certificates(directory.path(), &sample_certificates()).unwrap();
        for name in ["ca-key.pem", "east-1-key.pem", "admin-key.pem", "engine-key.pem"] {
            let mode = directory.path().join(name).metadata().unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
        let again = write_development_certificates(directory.path(), &sample_certificates());
        assert!(
            matches!(again, Err(CertificatesError::Issue(IssueError::Exists { .. }))),
            "{again:?}"
        );

        let other = tempfile::tempdir().unwrap();
        fs::write(other.path().join("engine.pem"), "mine").unwrap();
        let result = write_development_certificates(other.path(), &sample_certificates());
        assert!(
            matches!(result, Err(CertificatesError::Issue(IssueError::Exists { .. }))),
            "{result:?}"
        );
        let result = write_separate_certificates(other.path(), &sample_certificates());
        assert!(result.is_ok(), "each holder has a folder: {result:?}");

        let other = tempfile::tempdir().unwrap();
        fs::create_dir(other.path().join("engine")).unwrap();
        fs::write(other.path().join("engine/ca.pem"), "mine").unwrap();
        let result = write_separate_certificates(other.path(), &sample_certificates());
        assert!(
            matches!(result, Err(CertificatesError::Issue(IssueError::Exists { .. }))),
            "{result:?}"
        );
        assert_eq!(other.path().read_dir().unwrap().count(), 1, "the failure left no files");
    }

    /// During a CA rotation, clients trust both CAs. Regression: OpenSSL took the wrong one of the
    /// two, because both have the same name.
    #[test]
    #[ignore = "needs openssl: make system-test"]
    fn openssl_finds_the_ca_of_a_certificate_among_two_with_the_same_name() {
        let directory = tempfile::tempdir().unwrap();
        let folders = ["old", "new"].map(|name| directory.path().join(name));
        for folder in &folders {
            write_development_certificates(folder, &sample_certificates()).unwrap();
        }
        let ca_certificates =
            folders.each_ref().map(|folder| fs::read(folder.join("ca.pem")).unwrap());
        let both = directory.path().join("both.pem");
        fs::write(&both, ca_certificates.concat()).unwrap();
        for folder in &folders {
            let mut openssl = std::process::Command::new("openssl");
            openssl.args(["verify", "-purpose", "sslserver", "-CAfile"]).arg(&both);
            let output = openssl.arg(folder.join("east-1.pem")).output().unwrap();
            assert!(output.status.success(), "{output:?}");
        }
    }

    #[test]
    #[ignore = "needs openssl: make system-test"]
    fn a_new_node_gets_a_certificate_from_the_same_ca() {
        for write in [write_development_certificates, write_separate_certificates] {
            let directory = tempfile::tempdir().unwrap();
            write(directory.path(), &sample_certificates()).unwrap();
            let nodes = vec![(NodeId(4), "west-1".to_owned())];
            let more = DevelopmentCertificates { nodes, ..sample_certificates() };
            add_development_certificates(directory.path(), &more).unwrap();
            let folder = |name| directory.path().join(name);
            let folder = if folder("west-1").exists() { folder("west-1") } else { folder("") };
            let mut openssl = std::process::Command::new("openssl");
            openssl.arg("verify").arg("-CAfile").arg(folder.join("ca.pem"));
            let output = openssl.arg(folder.join("west-1.pem")).output().unwrap();
            assert!(output.status.success(), "{output:?}");
            let again = add_development_certificates(directory.path(), &more);
            assert!(
                matches!(again, Err(CertificatesError::Issue(IssueError::Exists { .. }))),
                "{again:?}"
            );
        }
    }

    #[test]
    fn two_nodes_need_different_names() {
        let directory = tempfile::tempdir().unwrap();
        for nodes in [[(1, "a"), (2, "a")], [(1, "a"), (2, "admin")]] {
            let nodes = nodes.map(|(id, name)| (NodeId(id), name.to_owned())).to_vec();
            let plan = DevelopmentCertificates { nodes, ..sample_certificates() };
            assert!(write_development_certificates(directory.path(), &plan).is_err());
        }
        assert_eq!(directory.path().read_dir().unwrap().count(), 0, "the failures left no files");
    }

    #[test]
    fn each_holder_gets_a_folder_with_only_its_own_files() {
        let directory = tempfile::tempdir().unwrap();
        write_separate_certificates(directory.path(), &sample_certificates()).unwrap();
        let files = |holder| {
            let files = directory.path().join(holder).read_dir().unwrap();
            let names = files.map(|file| file.unwrap().file_name().into_string().unwrap());
            names.collect::<BTreeSet<_>>()
        };
        assert!(files("east-1").iter().eq(["ca.pem", "east-1-key.pem", "east-1.pem"]));
        assert!(files("admin").iter().eq(["admin-key.pem", "admin.pem", "ca.pem"]));
        assert!(files("ca").iter().eq(["ca-key.pem", "ca.pem"]));
    }

    #[test]
    fn names_that_are_not_valid_in_a_certificate_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["", "a/b", "a b", "ä"] {
            let nodes = vec![(NodeId(1), name.to_owned())];
            let plan = DevelopmentCertificates { nodes, ..sample_certificates() };
            let result = write_development_certificates(directory.path(), &plan);
            assert!(
                matches!(result, Err(CertificatesError::Issue(IssueError::InvalidName { .. }))),
                "{name}"
            );
        }
        let plan =
            DevelopmentCertificates { hosts: vec!["a host".to_owned()], ..sample_certificates() };
        let result = write_development_certificates(directory.path(), &plan);
        assert!(
            matches!(result, Err(CertificatesError::Issue(IssueError::InvalidHost { .. }))),
            "{result:?}"
        );
        assert_eq!(directory.path().read_dir().unwrap().count(), 0, "the failures left no files");
    }
}
