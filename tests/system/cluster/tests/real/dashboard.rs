//! Runs the browser tests of the web dashboard, which use Chromium and real nodes. The tests
//! themselves are in `tests/system/dashboard`.

use crate::scripts::assert_succeeds;

#[test]
fn the_dashboard_works_in_a_browser() {
    assert_succeeds("tests/system/dashboard/run", &[]);
}
