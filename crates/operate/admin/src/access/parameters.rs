//! Decodes any gRPC request by protobuf reflection, and formats its fields for the audit trail.
//!
//! The access layer calls this with the raw request body, so a new method is audited without new
//! code. Secrets are redacted.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use leasehold_ledger::id::ShortText;
use leasehold_wire::FILE_DESCRIPTOR_SET;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, Value};

/// The protobuf descriptors of the API.
pub(super) static DESCRIPTORS: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTOR_SET).unwrap_or_default());

/// Fields that are redacted. A `bytes` field need not be listed, because only its length is shown.
const SECRET_FIELDS: [&str; 1] = ["activation_code"];

/// The size of the gRPC frame header: a compression flag and the length of the message.
const HEADER_BYTES: usize = 5;

/// The fields that are set in a request, by name. Empty if the request can't be decoded.
pub(super) fn request_parameters(path: &str, request: &[u8]) -> BTreeMap<String, String> {
    let message = decode_request(path, request);
    message.map(|message| format_fields(&message).collect()).unwrap_or_default()
}

/// Whether a request sets its field `dry_run`. Its handler then changes nothing.
pub(super) fn is_dry_run(path: &str, request: &[u8]) -> bool {
    let Some(message) = decode_request(path, request) else { return false };
    message.get_field_by_name("dry_run").is_some_and(|value| value.as_bool() == Some(true))
}

/// Decodes exactly the bytes that the handler decodes. Otherwise bytes after the message could make
/// a change look like a dry run, or falsify its audit entry.
fn decode_request(path: &str, request: &[u8]) -> Option<DynamicMessage> {
    let (service_name, method_name) = path.strip_prefix('/')?.split_once('/')?;
    let service = DESCRIPTORS.get_service_by_name(service_name)?;
    let method = service.methods().find(|method| method.name() == method_name)?;
    let (&[compression, length @ ..], rest) = request.split_first_chunk::<HEADER_BYTES>()?;
    let message = rest.get(..usize::try_from(u32::from_be_bytes(length)).ok()?)?;
    DynamicMessage::decode(method.input(), message).ok().filter(|_| compression == 0)
}

/// The name and the text of each field that is set. `ShortText` cuts a text to one line of at most
/// 200 bytes.
fn format_fields(message: &DynamicMessage) -> impl Iterator<Item = (String, String)> {
    message.fields().map(|(field, value)| {
        let is_secret = SECRET_FIELDS.contains(&field.name());
        let text = if is_secret { "(secret)".to_owned() } else { format_value(&field, value) };
        (field.name().to_owned(), ShortText::from_text_lossy(&text).into())
    })
}

fn format_value(field: &FieldDescriptor, value: &Value) -> String {
    match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        Value::F32(value) => value.to_string(),
        Value::F64(value) => value.to_string(),
        Value::String(value) => value.clone(),
        Value::Bytes(value) => format!("({} bytes)", value.len()),
        Value::EnumNumber(number) => {
            let Kind::Enum(enum_type) = field.kind() else { return number.to_string() };
            enum_type
                .get_value(*number)
                .map_or(number.to_string(), |variant| variant.name().to_owned())
        }
        Value::Message(message) => {
            let fields = format_fields(message).map(|(name, text)| format!("{name}={text}"));
            fields.collect::<Vec<_>>().join(" ")
        }
        Value::List(values) => {
            let texts = values.iter().map(|value| format_value(field, value));
            texts.collect::<Vec<_>>().join(", ")
        }
        Value::Map(values) => format!("({} values)", values.len()),
    }
}

#[cfg(test)]
mod tests {
    use leasehold_wire::v1;
    use tonic::codegen::Bytes;

    use super::*;

    fn grpc_frame(message: &impl prost::Message) -> Vec<u8> {
        let length = u32::try_from(message.encoded_len()).unwrap().to_be_bytes();
        [&[0][..], &length, &message.encode_to_vec()].concat()
    }

    #[test]
    fn only_the_message_that_the_handler_reads_makes_a_dry_run() {
        let path = "/leasehold.v1.Failover/DrainSite";
        let request = |dry_run| v1::DrainSiteRequest { dry_run, ..Default::default() };
        let dry_run = grpc_frame(&request(true));
        let change = grpc_frame(&request(false));
        assert!(is_dry_run(path, &dry_run) && !is_dry_run(path, &change));
        assert!(!is_dry_run(path, &[&change, &dry_run[HEADER_BYTES..]].concat()));
        assert!(
            !is_dry_run("/leasehold.v1.Failover/ActivateSet", &dry_run),
            "`drill` has its number"
        );
    }

    /// A new field `dry_run` opens its method to viewers, so its handler must honor it.
    #[test]
    fn these_methods_have_a_dry_run() {
        let services = DESCRIPTORS.services();
        let methods = services.flat_map(|service| service.methods().collect::<Vec<_>>());
        let methods =
            methods.filter(|method| method.input().get_field_by_name("dry_run").is_some());
        let names: Vec<_> = methods.map(|method| method.name().to_owned()).collect();
        assert_eq!(names, ["PlaceSet", "SetTwoSites", "DrainSite", "ApplyPolicy", "Evict"]);
    }

    #[test]
    fn secrets_and_bytes_are_redacted_and_other_fields_are_shown() {
        let enroll = v1::EnrolRequest {
            urls: vec!["https://a.example".to_owned(), "https://b.example".to_owned()],
            activation_code: "canary".to_owned(),
            reason: "new\ncluster".to_owned(),
        };
        let parameters = request_parameters("/leasehold.v1.Cloud/Enrol", &grpc_frame(&enroll));
        assert_eq!(parameters["urls"], "https://a.example, https://b.example");
        assert_eq!(parameters["activation_code"], "(secret)");
        assert_eq!(parameters["reason"], "new cluster");
        let install = v1::InstallEntitlementRequest {
            entitlement: Bytes::from_static(b"canary"),
            force: true,
            ..v1::InstallEntitlementRequest::default()
        };
        let parameters =
            request_parameters("/leasehold.v1.Admin/InstallEntitlement", &grpc_frame(&install));
        assert_eq!((&*parameters["entitlement"], &*parameters["force"]), ("(6 bytes)", "true"));
        let timings = v1::Timings { lease_ms: 9_000, ..v1::Timings::default() };
        let set = v1::SetTimingsRequest { timings: Some(timings), ..Default::default() };
        let parameters = request_parameters("/leasehold.v1.Admin/SetTimings", &grpc_frame(&set));
        assert_eq!(parameters["timings"], "lease_ms=9000");
        assert!(request_parameters("/leasehold.v1.Admin/SetTimings", b"").is_empty());
        assert!(request_parameters("/nobody/Knows", &grpc_frame(&set)).is_empty());
    }
}
