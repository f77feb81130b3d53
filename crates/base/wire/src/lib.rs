//! The generated gRPC code of `proto/`.
//!
//! [`v1`] has the APIs for engines and operators, and [`internal::v1`] the APIs between nodes.
//! These types accept any value. So each server and each client checks the messages that it gets,
//! and converts them to types of its own.
//!
//! Each version may add fields, enum values and methods here.

pub mod cause;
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

/// In a request, the id of the only cluster that may answer it. In the rejection, the node's own.
pub const CLUSTER_HEADER: &str = "leasehold-cluster";

/// Describes every message and service, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/leasehold.binpb"));

/// Parses the text of a field. The error names the field.
pub fn parse_field<T: std::str::FromStr<Err: std::fmt::Display>>(
    field: &str,
    text: &str,
) -> Result<T, tonic::Status> {
    text.parse().map_err(|error| tonic::Status::invalid_argument(format!("{field}: {error}")))
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::v1::{CheckoutItem, CheckoutLine, CheckoutRequest, Reason};

    #[test]
    fn a_checkout_request_has_the_bytes_that_existing_engines_send() {
        let request = CheckoutRequest {
            items: vec![CheckoutItem {
                request_id: vec![7; 16].into(),
                lines: vec![CheckoutLine { feature: "asr.tier1".to_owned(), units: 300 }],
                wait_ms: 1_000,
                engine_build_date: "2026-11-25".to_owned(),
                ..CheckoutItem::default()
            }],
            engine_instance: vec![9; 16].into(),
            sdk_version: "1".to_owned(),
            ..CheckoutRequest::default()
        };
        let golden = [
            &b"\x0a\x31\x0a\x10"[..],
            &[7; 16],
            b"\x12\x0e\x0a\x09asr.tier1\x10\xac\x02",
            b"\x18\xe8\x07",
            b"\x22\x0a2026-11-25",
            b"\x12\x10",
            &[9; 16],
            b"\x1a\x011",
        ]
        .concat();
        assert_eq!(request.encode_to_vec(), golden);
        assert_eq!(CheckoutRequest::decode(&golden[..]).unwrap(), request);
    }

    #[test]
    fn reasons_keep_their_numbers() {
        let numbers = [
            (Reason::Unspecified, 0),
            (Reason::Exhausted, 1),
            (Reason::NoEntitlement, 2),
            (Reason::NotEntitled, 3),
            (Reason::Quota, 4),
            (Reason::ContractEnded, 5),
            (Reason::MaintenanceEnded, 6),
            (Reason::ContactLapsed, 7),
            (Reason::CutOff, 8),
            (Reason::Draining, 9),
            (Reason::Quarantined, 10),
            (Reason::NotReady, 11),
            (Reason::ReceiptInvalid, 12),
            (Reason::ReceiptExpired, 13),
            (Reason::RequestReused, 14),
            (Reason::BadRequest, 15),
        ];
        for (reason, number) in numbers {
            assert_eq!(i32::from(reason), number, "{reason:?}");
        }
    }
}
