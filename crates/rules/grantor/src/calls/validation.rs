//! The limits of a checkout request.

use leasehold_ledger::id::RequestId;
use leasehold_messages::{Denial, InvalidRequestField};
use leasehold_types::limits::{FEATURES_PER_CHECKOUT_MAX, UNITS_PER_LINE_MAX, WAIT_MS_MAX};

use crate::message::CheckoutItem;

/// Checks the limits of all fields. The denial names the first field that is outside its limits.
pub(super) fn validate_item(item: &CheckoutItem) -> Result<(), Denial> {
    if item.request == RequestId::default() {
        return Err(InvalidRequestField::new("request_id", "16 random bytes").into());
    }
    if !(1..=FEATURES_PER_CHECKOUT_MAX).contains(&item.lines.len()) {
        return Err(InvalidRequestField::new("lines", "1 to 6 features").into());
    }
    if item.wait_ms > WAIT_MS_MAX {
        return Err(InvalidRequestField::new("wait_ms", "0 to 60000").into());
    }
    for (index, line) in item.lines.iter().enumerate() {
        let deny_line = |invalid_field: InvalidRequestField| {
            let feature = Some(line.feature.clone());
            Denial { feature, ..invalid_field.in_line(index).into() }
        };
        if !(1..=UNITS_PER_LINE_MAX).contains(&line.units) {
            return Err(deny_line(InvalidRequestField::new("units", "1 to 1000000")));
        }
        if item.lines[..index].iter().any(|earlier| earlier.feature == line.feature) {
            return Err(deny_line(InvalidRequestField::new("feature", "another one in each line")));
        }
    }
    Ok(())
}
