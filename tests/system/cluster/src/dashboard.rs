//! The nodes' dashboards, as curl reads them.

use std::io::Write;
use std::process::Command;

use leasehold_local_cluster::ports::free_address;

use crate::{Cluster, run_admin};

/// The dashboard of one node.
#[derive(Clone, Copy, Debug)]
pub struct Dashboard {
    node: u64,
    address: std::net::SocketAddr,
}

impl Dashboard {
    /// Adds a dashboard to the configuration of a node that has not started yet.
    ///
    /// # Panics
    /// If there is no free port, or the file can't be written.
    pub fn configure(cluster: &mut Cluster, node: u64) -> Self {
        let address = free_address().expect("a free port");
        let config = std::fs::File::options().append(true).open(cluster.layout(node).config_path());
        let section =
            format!("\n[dashboard]\nlisten = '{address}'\nplain_text = 'on loopback only'\n");
        config
            .and_then(|mut file| file.write_all(section.as_bytes()))
            .expect("a file in a temporary directory");
        Self { node, address }
    }

    /// # Panics
    /// If the node makes no link.
    pub async fn sign_in(self, cluster: &mut Cluster) {
        let link = run_admin(cluster, self.node, &["dashboard"]).await;
        let token = format!("token={}", link.trim().split_once("link=").expect("a link").1);
        let origin = format!("Origin: http://{}", self.address);
        self.curl(cluster, "/sign-in", &["-c", "jar", "-H", &origin, "-d", &token]);
    }

    /// The page's HTML.
    #[must_use]
    pub fn open(self, cluster: &Cluster, path: &str) -> String {
        self.curl(cluster, path, &["-b", "jar"])
    }

    /// Sends a form, and returns the HTML of the answer.
    pub fn post(self, cluster: &Cluster, path: &str, fields: &str) -> String {
        let origin = format!("Origin: http://{}", self.address);
        self.curl(cluster, path, &["-b", "jar", "-H", &origin, "-d", fields])
    }

    fn curl(self, cluster: &Cluster, path: &str, options: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-m", "30", "--noproxy", "*"])
            .args(options)
            .arg(format!("http://{}{path}", self.address));
        let output = curl.current_dir(cluster.path("")).output().expect("curl is installed");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}
