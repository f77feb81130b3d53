//! The client's retry policy: a table from the reason of a denial to the client's next step, for
//! checkouts, renewals and check-ins. The response handlers in `answers.rs` look it up. This file
//! also computes when a granted license expires on the client's clock.

use leasehold_types::sdk_contract::usable_ms;
use leasehold_wire::v1::Reason;

/// Returns when a license expires. `valid_for_ms` is the lifetime that the node granted. The client
/// uses only 99 % of it (`usable_ms`), because the client's clock may be slow. The lifetime is
/// measured from `sent_ms`, when the client sent the attempt that the node answered.
pub(crate) fn valid_until(sent_ms: u64, valid_for_ms: u64) -> u64 {
    sent_ms.saturating_add(usable_ms(valid_for_ms))
}

/// What to do after a denied checkout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CheckoutVerdict {
    /// Other nodes would give the same answer, but see `denials.rs`. A new checkout returns the
    /// denial to its caller. A checkout that replaces an expired license has no caller waiting for
    /// it, and is retried after a pause.
    DeniedEverywhere,
    /// This node can't serve this request now: ask another node.
    TryOtherNode,
    /// This node can't serve any request now: all requests avoid it until it passes a ping.
    AvoidNode,
}

/// What to do after a denied renewal. Only `CheckoutEnded` ends a license before its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewVerdict {
    /// The checkout has ended and can't be renewed: check out again.
    CheckoutEnded,
    /// Send the renewal to another node now, and to this node again later.
    TryOtherNode,
}

/// What a reason means for each kind of request.
struct DenialPolicy {
    checkout: CheckoutVerdict,
    renewal: RenewVerdict,
    /// Whether another node might accept a check-in that was denied for this reason, or the same
    /// node later.
    checkin_may_be_retried: bool,
}

/// The policy table. It has no wildcard arm, so a new reason must be added here to compile.
fn denial_policy(reason: Reason) -> DenialPolicy {
    let (checkout, renewal, checkin_may_be_retried) = match reason {
        // `CutOff` means that the node can't reach the leader. It may still grant other requests,
        // from licenses that its site may use while isolated. It may also be the only node that the
        // client can reach. So only this request avoids the node.
        Reason::CutOff | Reason::NotReady => {
            (CheckoutVerdict::TryOtherNode, RenewVerdict::TryOtherNode, true)
        }
        // `Quarantined` means that an operator has fenced the node.
        Reason::Draining | Reason::Quarantined => {
            (CheckoutVerdict::AvoidNode, RenewVerdict::TryOtherNode, true)
        }
        Reason::Unspecified => {
            (CheckoutVerdict::DeniedEverywhere, RenewVerdict::TryOtherNode, true)
        }
        Reason::ReceiptExpired => {
            (CheckoutVerdict::DeniedEverywhere, RenewVerdict::CheckoutEnded, false)
        }
        // A receipt is the token with which the client renews. If the configuration lists a node of
        // another cluster by mistake, that node answers `ReceiptInvalid`. The right cluster would
        // still renew the license, so this denial must not end it.
        Reason::ReceiptInvalid
        | Reason::Exhausted
        | Reason::NoEntitlement
        | Reason::NotEntitled
        | Reason::Quota
        | Reason::ContractEnded
        | Reason::MaintenanceEnded
        | Reason::ContactLapsed
        | Reason::RequestReused
        | Reason::BadRequest => {
            (CheckoutVerdict::DeniedEverywhere, RenewVerdict::TryOtherNode, false)
        }
    };
    DenialPolicy { checkout, renewal, checkin_may_be_retried }
}

pub(crate) fn for_checkout(reason: Reason) -> CheckoutVerdict {
    denial_policy(reason).checkout
}

pub(crate) fn for_renewal(reason: Reason) -> RenewVerdict {
    denial_policy(reason).renewal
}

pub(crate) fn checkin_may_be_retried(reason: Reason) -> bool {
    denial_policy(reason).checkin_may_be_retried
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_license_is_valid_for_99_percent_of_its_lifetime_after_the_request_was_sent() {
        assert_eq!(valid_until(1_000, 30_000), 1_000 + 29_700);
        assert_eq!(valid_until(1_000, 0), 1_000);
        assert_eq!(valid_until(7, 99), 7 + 98);
        let max_usable_ms = u128::from(u64::MAX) * 99 / 100;
        assert_eq!(u128::from(valid_until(1, u64::MAX)), 1 + max_usable_ms);
    }
}
