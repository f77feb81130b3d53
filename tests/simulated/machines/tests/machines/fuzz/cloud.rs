//! Fuzz input for the exchange with the vendor's server ("the cloud"): the cluster sends usage
//! reports, and the vendor replies with entitlements. The ledger records each step as a
//! [`CloudCommand`].
//!
//! [`command`] generates random commands. Reports and replies are signed and encrypted, so random
//! bytes never pass as one. [`steer`] replaces them with valid ones, using a stub vendor.

use leasehold_ledger::Ledger;
use leasehold_ledger::cloud::ReportSeed;
use leasehold_ledger::cloud::command::{CloudCommand, ExchangeStep, FailedAttempt};
use leasehold_ledger::id::{NodeId, Secret, ShortText};
use leasehold_ledger::testing::fixture::{entitlement, production_set};
use leasehold_ledger::testing::vendor::{StubVendor, URL, enroll_command, install_keys};
use leasehold_ledger::usage::Series;
use leasehold_types::exchange::ReportVerdict;
use proptest::prelude::*;

pub(super) fn command() -> impl Strategy<Value = CloudCommand> {
    let body = prop::collection::vec(any::<u8>(), 0..40);
    prop_oneof![
        2 => (1..9_u8).prop_map(enroll_command),
        1 => (0..10_usize)
            .prop_map(|urls| CloudCommand::SetUrls { urls: vec![URL.parse().unwrap(); urls] }),
        1 => any::<[u8; 32]>().prop_map(|key| CloudCommand::Rekey { identity: Secret(key) }),
        1 => Just(CloudCommand::RequestExchange),
        2 => (0..5_u64).prop_map(install_keys),
        4 => (0..5_u64, body.clone(), any::<[u8; 32]>()).prop_map(|(seq, body, seed)| {
            CloudCommand::PrepareReport { seq, body, reply_seed: Secret(seed) }
        }),
        1 => body.clone().prop_map(|certificate| CloudCommand::InstallCertificate { certificate }),
        4 => (body, 0..3_u32, any::<u64>()).prop_map(|(reply, parser, next)| {
            CloudCommand::ApplyReply { reply, parser, next_series: Series(next) }
        }),
        1 => (0..10_usize).prop_map(|count| {
            let url = URL.parse().unwrap();
            let message = ShortText::from_text_lossy("no");
            let failure = FailedAttempt { node: NodeId(1), url, step: ExchangeStep::Tls, message };
            CloudCommand::RecordFailures { failures: vec![failure; count] }
        }),
        1 => (0..100_u16).prop_map(|count| {
            let versions = (0..count).map(|patch| format!("1.{count}.{patch}").into()).collect();
            CloudCommand::RecordEngineVersions { versions }
        }),
    ]
}

/// Changes the command into one that a correct leader would propose. `choice` picks the vendor's
/// reply. Only the commands that carry a report or a reply are changed.
pub(super) fn steer(ledger: &Ledger, command: &mut CloudCommand, choice: usize) {
    let report_seed = |byte| ReportSeed([byte; 32]);
    if matches!(command, CloudCommand::PrepareReport { .. }) {
        *command = ledger.next_report_command(report_seed(1));
    } else if let CloudCommand::ApplyReply { next_series, .. } = command {
        let Ok(sealed) = ledger.sealed_report(report_seed(2)) else { return };
        // A corrupted ledger may hold a corrupted report, to which the vendor sends no reply.
        if StubVendor::try_decrypt_report(&sealed.bytes).is_none() {
            return;
        }
        let verdicts = [
            ReportVerdict::Accepted,
            ReportVerdict::Fork,
            ReportVerdict::Retired,
            ReportVerdict::ActivationRefused,
        ];
        let serial = ledger.entitlement_serial().unwrap_or(0).saturating_add(choice as u64 % 2);
        let sets = vec![production_set("all", &[("cpa", 20), ("asr.tier1", 10)])];
        let vendor = StubVendor {
            knows_sets: true,
            verdict: verdicts[choice % verdicts.len()],
            entitlement: Some(entitlement(serial.max(1), sets)),
            keys: Some(StubVendor::key_set(choice as u64 % 7 + 1)),
            has_forgotten: choice.is_multiple_of(5),
            knows_earlier_days: choice.is_multiple_of(3),
        };
        let reply = vendor.reply_to(&sealed.bytes);
        if let Ok(apply_reply) = ledger.apply_reply_command(&reply, *next_series) {
            *command = apply_reply;
        }
    }
}
