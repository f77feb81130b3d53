//! Tests the License Node's HTTP API against its OpenAPI file. The tests themselves are in
//! `tests/system/office-api`.

use crate::scripts::assert_succeeds;

#[test]
fn the_api_of_the_license_node_works_on_both_databases() {
    assert_succeeds("tests/system/office-api/run", &[]);
}
