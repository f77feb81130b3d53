//! The generated gRPC code of release 0.3.0. It works with all later nodes.
//!
//! These types never change, so programs may spell out each field of a struct, match enums without
//! `_`, and implement the servers' traits. `leasehold-wire` has the fields and methods of later
//! versions, and gives no such promise.

#[doc(hidden)]
pub mod codec;

pub use generated::{internal, v1};

#[allow(
    clippy::all,
    clippy::wildcard_enum_match_arm,
    clippy::needless_pass_by_value,
    clippy::large_futures,
    unreachable_pub,
    unused_qualifications,
    rust_2018_idioms
)]
mod generated {
    /// The APIs for engines and for operators.
    pub mod v1 {
        tonic::include_proto!("leasehold.v1");
    }

    /// The APIs between nodes.
    pub mod internal {
        pub mod v1 {
            tonic::include_proto!("leasehold.internal.v1");
        }
    }
}

/// Describes every message and service, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("../api-0.3.0.binpb");
