//! `leasehold policy` and `leasehold evict` at a development node.

use std::time::{Duration, Instant};

use serde_json::json;

use crate::development::{DevelopmentNode, json_of};
use crate::{assert_refused, run};

const CARELESS_POLICY: &str = "
[tenants.acme]
clients = ['*']
cap = { cpa = 1, cpb = 1 }
[tenants.idle]
reserve = { cpa = 99 }
reserve_site = 'dew'
[tenants.named]
default_for = ['ivr']
[tenants.default]
";

#[test]
fn an_operator_tries_applies_and_removes_a_policy_and_evicts_a_call() {
    let temp_dir = tempfile::tempdir().unwrap();
    let node = DevelopmentNode::start(temp_dir.path(), &["--features", "cpa=9"]);
    let [engines, admin] = ["engines", "admin"].map(|listener| node.address(listener));
    let path = temp_dir.path().join("policy.toml");
    let write = |text: &str| std::fs::write(&path, text).unwrap();
    let apply = ["policy", "apply", path.to_str().unwrap(), "--admin", admin];
    let operate = |arguments: &[&str]| json_of(&[arguments, &["--admin", admin]].concat());
    let checkout =
        || json_of(&["checkout", "cpa=2", "--tenant=acme", "--wait-ms=5000", "--engines", engines]);

    let early_call = checkout();
    write("[tenants.acme]\nclients = ['*']\ncap = { cpa = 1 }");
    assert_refused(&apply, 1, &["needs [tenants.default]"]);
    write("[tenants.acme]\nclients = ['*']\ncap = { cpa = 1 }\n[tenants.default]");
    let warnings = json_of(&[&apply[..], &["--dry-run"]].concat())["warnings"].to_string();
    assert!(warnings.contains("acme (2 units of cpa, cap 1)"), "{warnings}");
    let receipt = early_call["answer"]["granted"]["receipt"].as_str().unwrap();
    json_of(&["checkin", receipt, "--engines", engines]);

    write("[tenants.acme]\nclients = ['*']\n[tenants.default]");
    assert_eq!(json_of(&apply)["unconfirmed_nodes"], json!([]));
    let shown = operate(&["policy", "show"]);
    assert_eq!(shown["tenants"], json!({ "acme": { "clients": ["*"] }, "default": {} }));
    write(shown["toml"].as_str().unwrap());
    assert_eq!(json_of(&apply)["changed"], false);
    write("");
    assert_refused(&apply, 1, &["policy.toml declares no tenant"]);

    let old_call = checkout();
    write(CARELESS_POLICY);
    let tried = json_of(&[&apply[..], &["--dry-run"]].concat());
    assert_eq!(tried["effects"]["exceeded_caps"][0]["in_use"], 2, "{tried}");
    for text in ["mean `cpa`", "mean `dev`", "of 99 units", "no client", "escape", "without TLS"] {
        assert!(tried["warnings"].to_string().contains(text), "{text}: {tried}");
    }
    assert_eq!(operate(&["policy", "show"]), shown);

    assert_refused(&["evict", "--reason=x", "--admin", admin], 2, &["--client"]);
    assert_refused(&["evict", "--reason=x", "--tenant=acne", "--admin", admin], 1, &["acne"]);
    assert_eq!(operate(&["evict", "--older-than=1h", "--dry-run"])["calls"], 0);
    assert_eq!(operate(&["evict", "--feature=cpa", "--dry-run"])["calls"], 1);
    assert_eq!(operate(&["evict", "--client=127.0.0.2", "--dry-run"])["calls"], 0);
    let order = ["evict", "--client=127.0.0.1", "--tenant=acme", "--reason=leak"];
    assert_eq!(operate(&order)["calls"], 1);
    let new_call = checkout();
    let [renew_old, renew_new] = [&old_call, &new_call]
        .map(|call| call["answer"]["granted"]["receipt"].as_str().unwrap())
        .map(|receipt| ["renew", receipt, "--engines", engines]);
    let deadline = Instant::now() + Duration::from_secs(20);
    while run(&renew_old).status.success() {
        assert!(Instant::now() < deadline, "the evicted call is still renewed");
    }
    assert_refused(&renew_old, 1, &["evicted"]);
    json_of(&renew_new);

    assert_eq!(operate(&["policy", "remove", "--wait=0s"])["revision"], 2);
    write(shown["toml"].as_str().unwrap());
    assert_refused(&apply, 1, &["for revision 1, but revision 2 is in force"]);
    let events = String::from_utf8(run(&["events", "--admin", admin]).stdout).unwrap();
    assert_eq!(events.matches("policy.set").count(), 2, "{events}");
    assert_eq!(events.matches("eviction.ordered").count(), 1, "{events}");
}
