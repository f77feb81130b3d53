//! Tests of the revoked client certificates.

use leasehold_types::client_certificate::CertificateId;

use crate::command::CommandRefusal;
use crate::id::ShortText;
use crate::record::revocations::REVOCATIONS_MAX;
use crate::testing::fixture::*;

#[test]
fn neither_a_full_table_nor_a_backup_forgets_a_revocation() {
    let mut ledger = bootstrapped_ledger(&[(1, "east")], vec![]);
    let mut revoke = |id| ledger.revoke_certificate(CertificateId(id), &ShortText::default());
    (0..REVOCATIONS_MAX as u64).try_for_each(&mut revoke).unwrap();
    assert_eq!(revoke(u64::MAX), Err(CommandRefusal::TooManyRevocations));
    assert_eq!(revoke(0), Ok(()), "a retry");
    assert_eq!(ledger.without_allocations().revoked_certificates().len(), REVOCATIONS_MAX);
}
