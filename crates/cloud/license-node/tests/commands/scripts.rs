//! The convention for scripts: each change can be repeated and tried, and errors have codes.

use serde_json::Value;

use crate::fixture::TestLicenseNode;

#[test]
fn each_change_acts_once_and_its_dry_run_never() {
    let node = TestLicenseNode::open();
    for line in [
        "customer keep Shop --contact Bo",
        "customer rename Shop Store",
        "installation add --customer Store",
        "installation change 1 --name live",
        "order place 1 --reference second --contact-days 90",
        "token add crm --role sales",
        "token revoke crm",
        "person add ada --role sales",
        "person remove ada",
        "statement close 2026-01",
    ] {
        let effects = [" --dry-run", "", ""].map(|option| {
            let result = node.json(&format!("{line}{option}"));
            (result["changed"] == true, result["would_change"] == true)
        });
        assert_eq!(effects, [(false, true), (true, false), (false, false)], "{line}");
    }
    assert_eq!(node.json("init")["changed"], false);
    assert_eq!(node.json("code 1 --dry-run")["code"], Value::Null);
    assert!(node.json("code 1")["code"].is_string());
}

#[test]
fn an_error_is_a_line_of_json_with_a_code() {
    let node = TestLicenseNode::open();
    for (line, code) in [("token revoke typo", "not_found"), ("backup copy.db --dry-run", "usage")]
    {
        let output = node.output(&Vec::from_iter(line.split(' ').chain(["--json"])));
        assert_eq!(serde_json::from_slice::<Value>(&output.stderr).unwrap()["code"], code);
    }
}
