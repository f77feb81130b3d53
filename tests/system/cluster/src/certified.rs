//! Gives a test [`Cluster`] the vendor's certificate, with the commands of operator and vendor.
//! Engines that verify their vendor use only such a cluster. An enrolled cluster needs none of this.

use leasehold_client::VendorKeys;
use leasehold_local_cluster::license_node::LicenseNode;
use serde_json::Value;

use crate::cli::run_admin;
use crate::cluster::Cluster;
use crate::operator::vendor_key;
use crate::process::leasehold_program;

impl Cluster {
    /// Installs a certificate that is signed with [`vendor_key`].
    ///
    /// # Panics
    /// If a command fails.
    pub async fn certify(&mut self) {
        let directory = self.path("certifier");
        let key_file = directory.join("root.pem").display().to_string();
        let vendor = LicenseNode::prepare(&leasehold_program(), directory, Some(&vendor_key()));
        let vendor = vendor.expect("a License Node");
        let file = self.request_certificate(&vendor, &["--key", &key_file]).await;
        run_admin(self, 1, &["cluster", "certificate", "--install", &file]).await;
    }

    /// Makes `signer` run `license-node certify` with these options. Returns the path of the file.
    ///
    /// # Panics
    /// If a command fails.
    pub async fn request_certificate(&mut self, signer: &LicenseNode, options: &[&str]) -> String {
        let request = run_admin(self, 1, &["cluster", "certificate", "--output", "json"]).await;
        let request: Value = serde_json::from_str(&request).expect("JSON");
        let [id, key] = ["cluster_id", "proof_key"].map(|name| request[name].as_str().expect(name));
        let file = signer.directory().join(format!("{id}.certificate")).display().to_string();
        let command = ["certify", "--cluster", id, "--proof-key", key, "--out", &file];
        signer.run(&[&command, options].concat()).expect("a certificate");
        file
    }
}

/// What the vendor builds into its engines: the public half of [`vendor_key`].
///
/// # Panics
/// Never: the key is valid.
#[must_use]
pub fn vendor_keys() -> VendorKeys {
    VendorKeys::parse(&[vendor_key().verifying_key().to_bytes()]).expect("a valid key")
}
