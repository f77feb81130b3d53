//! Anonymized machine telemetry: what a cluster's usage report tells the vendor about each node's
//! machine and software. It must never contain a customer's name.
//!
//! `/etc/os-release` and kernel versions are free text, and some companies write their own names
//! there. So each part is reduced to a number, or to a value from an allowlist.

use std::fmt;

use serde::{Deserialize, Serialize};

/// What the vendor learns of a machine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReportedHost {
    os: OsName,
    /// Such as `12` or `24.04`. Empty if the system names no version of that form.
    os_version: MajorMinorVersion,
    kernel: MajorMinorVersion,
    arch: Arch,
    cpus: u32,
    memory_gib: u32,
}

/// A version of the form `N.N.N`. Any other version is reported only as `other`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct BuildVersion(Option<[u16; 3]>);

/// Up to two numbers, joined by a dot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
struct MajorMinorVersion([Option<u16>; 2]);

/// Defines an enum for an allowlist of texts. Every other text becomes the variant after `else`.
macro_rules! allowlist_enum {
    ($(#[$doc:meta])* $name:ident { $($variant:ident = $text:literal),* $(,)? } else $other:ident = $else:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
        #[serde(from = "String", into = "String")]
        enum $name { $($variant,)* $other }

        impl From<String> for $name {
            fn from(text: String) -> Self {
                match text.as_str() { $($text => Self::$variant,)* _ => Self::$other }
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                match name { $($name::$variant => $text,)* $name::$other => $else }.to_owned()
            }
        }
    };
}

allowlist_enum! {
    /// The `ID` of `/etc/os-release`, if it is one of these.
    OsName {
        Debian = "debian", Ubuntu = "ubuntu", Rhel = "rhel", CentOs = "centos", Rocky = "rocky",
        Alma = "almalinux", Oracle = "ol", Amazon = "amzn", Suse = "sles", OpenSuse = "opensuse-leap",
        Fedora = "fedora", Alpine = "alpine",
    } else Linux = "linux"
}
allowlist_enum! {
    Arch { X86 = "x86_64", Arm = "aarch64" } else Other = "other"
}

impl ReportedHost {
    /// Takes from the texts only what can't name a customer.
    #[must_use]
    pub fn new(
        os: &str,
        os_version: &str,
        kernel: &str,
        arch: &str,
        cpus: u32,
        memory_bytes: u64,
    ) -> Self {
        // Half a GiB is added, so that the shift rounds to the nearest GiB.
        let memory_gib = (memory_bytes + (1 << 29)) >> 30;
        Self {
            os: os.to_owned().into(),
            os_version: os_version.to_owned().into(),
            kernel: kernel.to_owned().into(),
            arch: arch.to_owned().into(),
            cpus,
            memory_gib: u32::try_from(memory_gib).unwrap_or(u32::MAX),
        }
    }
}

impl From<String> for MajorMinorVersion {
    /// The first two numbers at the beginning of a text, such as `6.1` of `6.1.0-31-acme`.
    fn from(text: String) -> Self {
        let leading_number = |part: &str| -> Option<u16> {
            let digit_count = part.bytes().take_while(u8::is_ascii_digit).count();
            part.get(..digit_count)?.parse().ok()
        };
        let mut parts = text.split('.');
        let major_part = parts.next().unwrap_or_default();
        let Some(major) = leading_number(major_part) else { return Self([None; 2]) };
        // In a text such as `12-acme.5`, the `5` is not a minor version.
        let is_only_digits = major_part.bytes().all(|byte| byte.is_ascii_digit());
        let minor = if is_only_digits { parts.next().and_then(leading_number) } else { None };
        Self([Some(major), minor])
    }
}

impl From<MajorMinorVersion> for String {
    fn from(MajorMinorVersion(numbers): MajorMinorVersion) -> String {
        let numbers = numbers.iter().flatten().map(ToString::to_string);
        numbers.collect::<Vec<_>>().join(".")
    }
}

impl BuildVersion {
    /// Reads a version as vendors write it, such as `6.1`, `v7.0.0-rc1` or `19.2.100.4512`. Only the
    /// first three numbers are kept.
    #[must_use]
    pub fn of_engine(text: &str) -> Self {
        let text = text.trim().trim_start_matches(['v', 'V']);
        let mut parts = text.split(['-', '+', ' ']).next().unwrap_or_default().split('.');
        let mut next = || parts.next().map_or(Some(0), |part| part.parse().ok());
        match [next(), next(), next()] {
            [Some(major), Some(minor), Some(patch)] => Self(Some([major, minor, patch])),
            _ => Self(None),
        }
    }

    /// `None` for `other`.
    #[must_use]
    pub fn numbers(self) -> Option<[u16; 3]> {
        self.0
    }
}

impl From<String> for BuildVersion {
    fn from(text: String) -> Self {
        let numbers: Option<Vec<u16>> = text.split('.').map(|part| part.parse().ok()).collect();
        Self(numbers.and_then(|numbers| numbers.try_into().ok()))
    }
}

impl From<BuildVersion> for String {
    fn from(version: BuildVersion) -> String {
        version.to_string()
    }
}

impl fmt::Display for BuildVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            Some([major, minor, patch]) => write!(f, "{major}.{minor}.{patch}"),
            None => f.write_str("other"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_that_could_name_a_customer_is_left_out() {
        let host = |os, version, kernel, arch| {
            serde_json::to_string(&ReportedHost::new(os, version, kernel, arch, 16, 67_300_000_000))
                .unwrap()
        };
        assert_eq!(
            host("debian", "12", "6.1.0-31-amd64", "x86_64"),
            r#"{"os":"debian","os_version":"12","kernel":"6.1","arch":"x86_64","cpus":16,"memory_gib":63}"#
        );
        assert_eq!(
            host("acme-linux", "12-acme.5", "6acme.1", "acme"),
            r#"{"os":"linux","os_version":"12","kernel":"6","arch":"other","cpus":16,"memory_gib":63}"#
        );
        // `os_version` and `kernel` are empty, because the texts don't begin with a number.
        assert_eq!(host("", "acme 24.04", "", "").matches(r#":"""#).count(), 2);
    }

    /// A hostile node may announce any text, so names are left out when it is read, too.
    #[test]
    fn text_that_could_name_a_customer_is_not_read_either() {
        let text = r#"{"os":"acme","os_version":"acme","kernel":"1.acme","arch":"acme","cpus":1,"memory_gib":1}"#;
        let host: ReportedHost = serde_json::from_str(text).unwrap();
        assert!(!serde_json::to_string(&host).unwrap().contains("acme"));
    }

    #[test]
    fn a_version_without_three_numbers_is_reported_as_other() {
        for (text, version) in [("0.4.0", "0.4.0"), ("1.2", "other"), ("1.2.3-acme", "other")] {
            assert_eq!(BuildVersion::from(text.to_owned()).to_string(), version);
        }
    }
}
