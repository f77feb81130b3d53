//! The lease timing rules that every client SDK follows, in any language and with any cluster. An
//! *engine* (a license client) gets license units in a *checkout*, which expires after its TTL
//! unless the engine renews it. Nodes rely on exactly these rules. SDK authors find the same rules
//! in the API's documentation.

/// What an engine subtracts from a granted duration because its clock may be slow, in parts per
/// million. It is 1 %, whatever clock drift the cluster was bootstrapped with.
pub const ENGINE_DRIFT_PPM: u64 = 10_000;
/// An engine renews a checkout after a third of its TTL. If its node is gone, it has time for two
/// more attempts.
pub const RENEWALS_PER_TTL: u64 = 3;

/// How long an engine may use units that were granted for `valid_for_ms`: 29,700 ms of 30,000, for
/// example. The time starts when the engine sent the request. After retries, that is the attempt
/// that was answered.
#[must_use]
pub fn usable_ms(valid_for_ms: u64) -> u64 {
    let usable = u128::from(valid_for_ms) * u128::from(1_000_000 - ENGINE_DRIFT_PPM) / 1_000_000;
    u64::try_from(usable).unwrap_or(u64::MAX)
}
