//! The hosts on the command line of `leasehold setup`, and the `node.toml` of a new one.

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::time::Duration;

use leasehold_host::Resolver;
use leasehold_types::names::SiteName;

use super::folder::VENDOR_KEY_FILE;
use crate::cli::certs::issue::parse_host;
use crate::cli::print::{Code, print_notice};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Host {
    /// As it stands before a port.
    pub(super) name: String,
    pub(super) site: SiteName,
    pub(super) is_witness: bool,
}

pub(super) const MAX_HOSTS: usize = 100;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);

impl FromStr for Host {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (host, rest) =
            text.split_once('=').ok_or("expected HOST=SITE, such as a.example=east")?;
        let site = rest.strip_suffix(",witness");
        if site.unwrap_or(rest).contains(',') {
            return Err("expected a space between two hosts".to_owned());
        }
        Ok(Self {
            name: parse_host(host)?,
            site: site.unwrap_or(rest).parse().map_err(|error| format!("{error}"))?,
            is_witness: site.is_some(),
        })
    }
}

impl Host {
    fn address(&self) -> Option<IpAddr> {
        self.name.trim_matches(['[', ']']).parse().ok()
    }

    /// Several nodes on one machine differ in their loopback addresses.
    pub(super) fn is_loopback(&self) -> bool {
        self.address().is_some_and(|address| address.is_loopback())
    }

    /// What is probably meant, if this is valid but hardly what was meant.
    pub(super) fn misunderstanding(&self) -> Option<String> {
        let Self { name, site, is_witness } = self;
        if site.as_str().contains('.') && !name.contains(['.', ':']) {
            return Some(format!("{name}={site} names the site first: write {site}={name}"));
        }
        (site.as_str() == "witness" && !is_witness).then(|| {
            format!(
                "{name}=witness is a full node in the site `witness`: write {name}=SITE,witness"
            )
        })
    }

    /// Whether the node must listen on IPv6. Warns of a name that has no address.
    pub(super) async fn has_only_ipv6(&self) -> bool {
        let (name, resolver) = (&self.name, Resolver::default());
        match tokio::time::timeout(LOOKUP_TIMEOUT, resolver.look_up(&format!("{name}:7402"))).await
        {
            Ok(Ok(addresses)) => addresses.iter().all(SocketAddr::is_ipv6),
            Ok(Err(_)) | Err(_) => {
                let message = format!(
                    "{name} was not checked, because this machine finds no address for it. Is it spelled right?"
                );
                print_notice(Code::Incomplete, &message);
                false
            }
        }
    }

    /// The first part of the host name, or else such as `east-1`.
    pub(super) fn node_name(&self, taken: &[String]) -> String {
        let label =
            self.name.split('.').next().filter(|_| self.address().is_none()).map(str::to_owned);
        let numbered = (1..=taken.len() + 1).map(|number| format!("{}-{number}", self.site));
        label.into_iter().chain(numbered).find(|name| !taken.contains(name)).unwrap_or_default()
    }

    pub(super) fn config_text(
        &self,
        name: &str,
        members: &[String],
        has_only_ipv6: bool,
    ) -> String {
        let Self { name: host, site, is_witness } = self;
        let is_loopback = self.is_loopback();
        let listen = match has_only_ipv6 {
            _ if is_loopback => host,
            true => "[::]",
            false => "0.0.0.0",
        };
        let mut text = format!(
            "# `leasehold setup` adds hosts to `members` and removes them, and leaves the rest to you.\n\
             [node]\nname = \"{name}\"\nsite = \"{site}\"\npeer_address = \"{host}:7402\"\n{}{}\n\
             [cluster]\nmembers = {}\nsecret_file = \"cluster.secret\"\ntrust = [\"{VENDOR_KEY_FILE}\"]\n",
            if *is_witness { "witness = true\n" } else { "" },
            if is_loopback { "data_dir = \"data\"\n" } else { "" },
            toml::Value::from(members.to_vec()),
        );
        let closed = "tls = { require_client_certificate = true }\n";
        let listeners = [
            ("engines", 7400, closed),
            ("admin", 7401, ""),
            ("peers", 7402, ""),
            ("http", 7403, closed),
            ("dashboard", 7404, "tls = {}\n"),
        ];
        let is_needed = |tls: &str| is_loopback || has_only_ipv6 || !tls.is_empty();
        for (section, port, tls) in listeners.into_iter().filter(|(.., tls)| is_needed(tls)) {
            let _ = write!(text, "\n[{section}]\nlisten = \"{listen}:{port}\"\n{tls}");
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use leasehold_server::config::NodeConfig;

    use super::*;

    #[test]
    fn a_name_is_normalized_and_listens_on_ipv6_if_it_has_no_other_address() {
        let host: Host = "Six.Example.=east".parse().unwrap();
        let text = host.config_text(&host.node_name(&[]), &["six.example".to_owned()], true);
        let config = NodeConfig::parse(&text, "".as_ref()).unwrap();
        assert_eq!(config.node.name().as_str(), "six");
        let listeners =
            [&config.engines, &config.admin, config.peers.as_ref().unwrap(), &config.http];
        assert!(listeners.iter().all(|listener| listener.listen.is_ipv6()), "{text}");
    }
}
