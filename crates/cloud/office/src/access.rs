//! Who may do what through the API and the pages. Every role may read everything.

use clap::ValueEnum;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, strum_macros::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum StaffRole {
    /// Only reads.
    Viewer,
    /// Makes activation codes, answers report files, and repairs the records of clusters.
    Support,
    /// Changes customers and installations, places orders, and makes activation codes.
    Sales,
    /// Closes months.
    Billing,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission {
    Read,
    Sell,
    MakeCodes,
    ServeClusters,
    CloseMonths,
}

impl StaffRole {
    /// The name under which the role is stored and shown. [`ValueEnum::from_str`] parses it.
    pub fn as_str(self) -> &'static str {
        self.into()
    }

    pub fn may(self, permission: Permission) -> bool {
        permission.roles().contains(&self)
    }
}

impl Permission {
    pub fn roles(self) -> &'static [StaffRole] {
        match self {
            Self::Read => StaffRole::value_variants(),
            Self::Sell => &[StaffRole::Sales],
            Self::MakeCodes => &[StaffRole::Sales, StaffRole::Support],
            Self::ServeClusters => &[StaffRole::Support],
            Self::CloseMonths => &[StaffRole::Billing],
        }
    }
}
