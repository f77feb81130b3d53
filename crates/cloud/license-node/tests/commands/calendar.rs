//! A differential test of `leasehold_types::entitlement::Date`, which uses no date library. Every
//! day from 1970 to 2200 must have the same day number as in `jiff`.

use jiff::civil;
use leasehold_types::entitlement::Date;

#[test]
fn each_day_has_the_same_number_as_in_a_date_library() {
    let first = civil::date(1970, 1, 1);
    let last = civil::date(2200, 12, 31);
    for (day, expected) in first.series(jiff::Span::new().days(1)).zip(0_u64..) {
        if day > last {
            break;
        }
        let date: Date = day.to_string().parse().unwrap();
        assert_eq!(date.days_since_epoch(), expected, "{day}");
    }
}
