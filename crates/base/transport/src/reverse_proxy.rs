//! What a server believes of the reverse proxies in front of it: the browser's address, and the
//! person whom an identity proxy has signed in.
//!
//! Any client can send these headers, so they count only on connections from configured addresses.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use hyper::HeaderMap;
use hyper::header::HeaderName;
use leasehold_types::names::ShortText;
use serde::{Deserialize, Deserializer};

use crate::Identity;
use crate::Role;

/// The addresses of proxies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(transparent)]
pub struct TrustedProxies(pub Vec<AddressRange>);

/// An IP address, or a network such as `10.0.8.0/24`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct AddressRange {
    address: IpAddr,
    /// The number of trailing bits that may differ. It is below the address's length.
    host_bits: u32,
}

/// A proxy that signs people in and names them in headers, and the roles of these people. An entry
/// of a role's list is a name, `group:NAME`, or `*` for all. Names ignore ASCII case.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IdentityProxy {
    pub proxies: TrustedProxies,
    /// The name in the proxy's certificate. A client with any other certificate is not the proxy.
    #[serde(default)]
    pub certificate_name: Option<String>,
    #[serde(deserialize_with = "parse_header_name")]
    pub header: HeaderName,
    /// Has the person's groups, separated by commas without a space.
    #[serde(default, deserialize_with = "parse_header_name")]
    pub groups_header: Option<HeaderName>,
    #[serde(default)]
    pub admins: Vec<String>,
    #[serde(default)]
    pub operators: Vec<String>,
    #[serde(default)]
    pub viewers: Vec<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProxyHeaderError {
    #[error("the request has two headers {0}. The proxy must replace the browser's")]
    Repeated(HeaderName),
    #[error("the header {0} is not one line of at most 200 bytes in UTF-8")]
    InvalidName(HeaderName),
    #[error("{0} has no role here")]
    NoRole(String),
}

impl TrustedProxies {
    #[must_use]
    pub fn from_addresses(addresses: &[IpAddr]) -> Self {
        let addresses = addresses.iter().map(IpAddr::to_canonical);
        Self(addresses.map(|address| AddressRange { address, host_bits: 0 }).collect())
    }

    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|range| range.contains(address))
    }

    /// Returns the client's address from `X-Forwarded-For`, if `peer` is one of the proxies.
    ///
    /// Each proxy appends the address from which it got the request. So the client is the last
    /// address that is not a trusted proxy. The entries before it may be forged.
    #[must_use]
    pub fn forwarded_address(&self, peer: IpAddr, headers: &HeaderMap) -> Option<IpAddr> {
        if !self.contains(peer) {
            return None;
        }
        // As bytes, because a client could otherwise hide the proxy's entry behind invalid text.
        let lines = headers.get_all("x-forwarded-for").iter();
        let entries = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
        // An entry that is not an address ends the search, because those before it are untrusted.
        entries.rev().map_while(parse_address).find(|address| !self.contains(*address))
    }

    /// Returns a header's value, if `peer` is one of the proxies. `peer` must be the connection's
    /// own address, never one from `X-Forwarded-For`.
    ///
    /// # Errors
    /// The header has two values, of which one may be the browser's.
    pub fn header(
        &self,
        peer: IpAddr,
        headers: &HeaderMap,
        name: &HeaderName,
    ) -> Result<Option<String>, ProxyHeaderError> {
        if !self.contains(peer) {
            return Ok(None);
        }
        if headers.get_all(name).iter().count() > 1 {
            return Err(ProxyHeaderError::Repeated(name.clone()));
        }
        Ok(headers.get(name).map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned()))
    }
}

impl IdentityProxy {
    /// Why the headers of a client don't count. `None` if it is the proxy.
    #[must_use]
    pub fn distrust(&self, peer: IpAddr, certificate: Option<&Identity>) -> Option<String> {
        if !self.proxies.contains(peer) {
            return Some(format!("{peer} is not in `dashboard.identity.proxies`"));
        }
        let is_proxy = match &self.certificate_name {
            Some(name) => certificate.is_some_and(|holder| holder.name.as_ref() == Some(name)),
            None => certificate.is_none(),
        };
        (!is_proxy).then(|| {
            "`dashboard.identity.certificate_name` does not name the client's certificate"
                .to_owned()
        })
    }

    /// The entries of all roles.
    pub fn entries(&self) -> impl Iterator<Item = &String> + Clone {
        self.admins.iter().chain(&self.operators).chain(&self.viewers)
    }

    /// The entries for groups that the header can't tell from several groups, such as LDAP names.
    pub fn ambiguous_entries(&self) -> impl Iterator<Item = &String> {
        self.entries().filter(|entry| {
            entry.strip_prefix("group:").is_some_and(|group| split_groups(group).len() > 1)
        })
    }

    /// Returns the name and the highest role of the person, or `None` if the proxy has named none.
    ///
    /// # Errors
    /// The headers are malformed, or the person has no role.
    pub fn identify(
        &self,
        peer: IpAddr,
        certificate: Option<&Identity>,
        headers: &HeaderMap,
    ) -> Result<Option<(String, Role)>, ProxyHeaderError> {
        if self.distrust(peer, certificate).is_some() {
            return Ok(None);
        }
        let name = self.proxies.header(peer, headers, &self.header)?;
        let Some(name) = name.filter(|name| !name.trim().is_empty()) else { return Ok(None) };
        let audited_name: String = ShortText::from_text_lossy(&name).into();
        if audited_name != name || name.contains(char::REPLACEMENT_CHARACTER) {
            return Err(ProxyHeaderError::InvalidName(self.header.clone()));
        }
        let groups = match &self.groups_header {
            Some(header) => self.proxies.header(peer, headers, header)?.unwrap_or_default(),
            None => String::new(),
        };
        let is_match = |entry: &String| match entry.strip_prefix("group:") {
            Some(group) => !group.is_empty() && split_groups(&groups).contains(&group),
            None => entry == "*" || entry.eq_ignore_ascii_case(&name),
        };
        let lists = [
            (Role::Admin, &self.admins),
            (Role::Operator, &self.operators),
            (Role::Viewer, &self.viewers),
        ];
        match lists.into_iter().find(|(_, entries)| entries.iter().any(is_match)) {
            Some((role, _)) => Ok(Some((name, role))),
            None => Err(ProxyHeaderError::NoRole(name)),
        }
    }
}

impl AddressRange {
    fn contains(self, address: IpAddr) -> bool {
        let (own, own_length) = bits_and_length(self.address);
        let (other, other_length) = bits_and_length(address.to_canonical());
        own_length == other_length && (own ^ other) >> self.host_bits == 0
    }

    /// Rejects the prefix length 0, which would trust every client.
    fn parse(text: &str) -> Option<Self> {
        let (address, prefix) = text.split_once('/').unzip();
        let address = address.unwrap_or(text).parse::<IpAddr>().ok()?.to_canonical();
        let (_, length) = bits_and_length(address);
        let prefix: u32 = prefix.map_or(Ok(length), str::parse).ok()?;
        (1..=length).contains(&prefix).then(|| Self { address, host_bits: length - prefix })
    }
}

impl TryFrom<String> for AddressRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Self::parse(&text).ok_or_else(|| {
            format!(
                "`{text}` is not the address of a proxy: expected an IP address or a network other \
                 than /0, such as 10.0.8.5 or 10.0.8.0/24"
            )
        })
    }
}

impl fmt::Display for AddressRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.host_bits == 0 {
            return write!(f, "{}", self.address);
        }
        let (_, length) = bits_and_length(self.address);
        write!(f, "{}/{}", self.address, length - self.host_bits)
    }
}

/// Proxies join groups with a bare comma, and quote nothing. So a comma beside a space, as in
/// `Lunch, noc`, or after a backslash belongs to a group's name.
fn split_groups(header: &str) -> Vec<&str> {
    let mut groups = Vec::new();
    let mut start = 0;
    for (comma, _) in header.match_indices(',') {
        if !header[..comma].ends_with([' ', '\\']) && !header[comma + 1..].starts_with(' ') {
            groups.push(&header[start..comma]);
            start = comma + 1;
        }
    }
    groups.push(&header[start..]);
    groups
}

fn bits_and_length(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(address) => (address.to_bits().into(), u32::BITS),
        IpAddr::V6(address) => (address.to_bits(), u128::BITS),
    }
}

/// Parses an IP address, with or without the port that some proxies append.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?.trim();
    let with_port = || text.parse::<SocketAddr>().ok().map(|address| address.ip());
    text.parse().ok().or_else(with_port)
}

fn parse_header_name<'de, D: Deserializer<'de>, T: From<HeaderName>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let text = String::deserialize(deserializer)?;
    text.parse::<HeaderName>().map(T::from).map_err(|_| {
        serde::de::Error::custom(format!(
            "`{text}` is not the name of a header: expected one such as X-Forwarded-Email"
        ))
    })
}
