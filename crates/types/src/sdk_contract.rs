//! What every SDK does, in any language and with any cluster. Nodes rely on exactly this. Authors
//! of SDKs find the same rules in the API's documentation.

/// What an engine takes off a promised time because its clock may be slow, in parts per million. It
/// is 1 %, whatever clock error the cluster was founded with.
pub const ENGINE_DRIFT_PPM: u64 = 10_000;
/// A checkout's life is divided into this many parts. An engine renews a checkout when one part has
/// passed. If its node is gone, it has time for two more attempts.
pub const RENEWALS_PER_TTL: u64 = 3;

/// How long an engine may use units that were granted for `valid_for_ms`. The time counts from when
/// the engine sent the attempt that was answered.
#[must_use]
pub fn usable_ms(valid_for_ms: u64) -> u64 {
    let usable = u128::from(valid_for_ms) * u128::from(1_000_000 - ENGINE_DRIFT_PPM) / 1_000_000;
    u64::try_from(usable).unwrap_or(u64::MAX)
}
