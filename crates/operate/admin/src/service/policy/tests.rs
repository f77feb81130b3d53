//! Tables for the policy's file, and the timing of evictions. `crates/programs/leasehold/tests/program` has
//! the commands at a real node.

use std::assert_matches;
use std::collections::BTreeSet;

use leasehold_display::policy_force_reason;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::ClientId;
use leasehold_ledger::policy::{CallTag, Policy};
use leasehold_ledger::testing::fixture::{apply_ok, two_node_ledger};
use leasehold_ledger::{Ledger, TenantCommand};
use leasehold_node::fanout::running_calls::{CallGroup, ClusterCalls};
use leasehold_types::limits::POLICY_BYTES_MAX;
use leasehold_wire::v1;

use super::clients::{uncapped_clients, unknown_clients_warning};
use super::evict::cutoff_and_wait_ms;
use super::parse::parse_policy_file;
use super::render::{differences, render_tenants};

const EXAMPLE: &str = include_str!("../../../../../../deploy/policy.example.toml");

#[test]
fn a_mistake_is_refused_with_its_line_and_cause() {
    for (rules, line, cause) in [
        ("caps = { cpa = 1 }", 2, "unknown key `caps` (did you mean `cap`?)"),
        ("Max-Duration = '1h'", 2, "did you mean `max_duration`?"),
        ("[tenant.b]", 2, "did you mean `tenants`?"),
        ("[tenants.b.example]\nclients = []", 2, "dots needs quotes"),
        ("[tenants.Acme]", 2, "lower-case"),
        ("[[tenants.b]]", 2, "a table for each tenant"),
        ("\n[tenants.a]", 3, "only once"),
        ("replaces_revision = 1", 2, "above the first tenant"),
        ("soft_caps = true", 2, "above the first tenant"),
        ("clients = 'ivr'", 2, "a list in brackets"),
        ("clients = [\u{201C}ivr\u{201D}]", 2, "a plain quote"),
        ("clients = ['ivr ']", 2, "a space"),
        ("clients = ['ivr-*']", 2, "is a pattern"),
        ("clients = ['leasehold://role/engine/ivr']", 2, "is a URI"),
        ("default_for = ['10.0.0.0/8']", 2, "an address or a network"),
        ("clients = ['::1']", 2, "an address or a network"),
        ("features = [\n'cpa',\n'tts*']", 4, "a prefix such as tts.*"),
        ("```", 2, "Markdown"),
        ("cap = 5", 2, "units by feature"),
        ("cap = { tts.* = 5 }", 2, "a pattern in quotes"),
        ("cap = { 'cpa': 5 }", 2, "write it as in cap"),
        ("cap = { cpa = '5' }", 2, "without quotes"),
        ("cap = { cpa = -1 }", 2, "negative"),
        ("cap = { cpa = {} }", 2, "a whole number"),
        ("cap = { cpa = 1,000 }", 2, "write 1000"),
        ("cap = { cpa = 1.000 }", 2, "write 1000"),
        ("cap = { asr.x = 1, 'asr.x' = 2 }", 2, "listed twice"),
        ("[tenants.a.cap]\n'*' = 1\nasr.x = 2", 4, "overlap"),
        ("[tenants.a.cap]\ncpa = 2\nreserve = { cpa = 1 }", 4, "move it up"),
        ("reserve = { 'tts.*' = 1 }", 2, "not a pattern"),
        ("cap.cpa = 1\nreserve.cpa = 2", 3, "raise the cap"),
        ("features = []\nreserve.cpa = 2", 3, "does not allow it"),
        ("default_for = ['x']\n[tenants.b]\ndefault_for = [\n'x']", 5, "default tenant a"),
        ("default_for = ['*']", 2, "[tenants.default]"),
        ("[tenants.default]\nclients = ['x']", 3, "remove `clients`"),
        ("max_duration = 4h", 2, "max_duration = \"4h\""),
        ("max_duration = 3600", 2, "with its unit"),
        ("max_duration = '500ms'", 2, "whole seconds"),
        ("max_duration = '6M'", 2, "minutes or months"),
        ("max_duration = '0s'", 2, "is 0"),
    ] {
        let text = format!("[tenants.a]\n{rules}\n");
        for text in [text.replace('\n', "\r\n"), text] {
            let error = parse(&text).unwrap_err();
            let has_line = error.starts_with(&format!("p.toml, line {line}: "));
            assert!(has_line && error.contains(cause), "{rules}: {error}");
        }
    }
}

#[test]
fn a_file_without_tenants_does_not_remove_the_policy() {
    for text in ["", "\u{FEFF}\n", "# [tenants.a]", "[tenants]", "replaces_revision = 3"] {
        assert!(parse(text).unwrap_err().contains("leasehold policy remove"), "{text}");
    }
}

#[test]
fn other_spellings_and_encodings_give_the_same_policy() {
    let expected = parse(EXAMPLE).unwrap();
    for (usual, other) in [
        ("\n", "\r\n"),
        ("\"asr.tier1\" =", "asr.tier1 ="),
        ("4h", "4 Hours"),
        ("4h", "240min"),
        ("4h", "3h 60m"),
        ("4h", "04:00:00"),
    ] {
        assert!(EXAMPLE.contains(usual));
        let text = format!("\u{FEFF}{}", EXAMPLE.replace(usual, other));
        let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert_eq!(parse(text).unwrap(), expected, "{other}");
        assert_eq!(parse(utf16).unwrap(), expected, "{other}");
    }
}

#[test]
fn a_printed_policy_is_read_back_unchanged() {
    let odd = "[tenants.'a.b']\nclients = ['\"\\ü', \"'\"]\ncap.'*' = 0\nmax_duration = '3d 1s'";
    let policy = parse(format!("{EXAMPLE}{odd}")).unwrap();
    assert_eq!(parse(render_tenants(&policy)).unwrap(), policy);
}

fn ledger_with(policy: Policy) -> Ledger {
    let mut ledger = two_node_ledger();
    apply_ok(&mut ledger, &Command::Tenants(TenantCommand::SetPolicy { after: 0, policy }));
    ledger
}

#[test]
fn a_listed_client_stays_within_its_tenants() {
    const TENANTS: &str = "tenants.a.clients = ['one', 'two']\ntenants.b.clients = ['two']\n";
    for (more, client, expected) in [
        ("", "one", Some("a")),
        ("", "two", None),
        ("", "stranger", Some("default")),
        ("tenants.b.default_for = ['two']", "two", Some("b")),
        ("tenants.default = {}", "one", Some("a")),
        ("tenants.default = {}", "two", Some("default")),
        ("tenants.default.cap.cpa = 1", "two", Some("default")),
    ] {
        let ledger = ledger_with(parse(format!("{TENANTS}{more}")).unwrap());
        let policy = ledger.policy();
        let id = ClientId::from_name(client);
        for name in [None, "misspelled".parse().ok(), "default".parse().ok()] {
            let tenant = Some(policy.resolve(id, name.as_ref()));
            let tenant = tenant.filter(|tenant| policy.may_act_for(id, *tenant));
            let tenant = tenant.map(|tenant| ledger.tenant_name(tenant).unwrap().as_str());
            assert_eq!(tenant, expected, "{client} with {more}");
        }
        assert!(policy.unconfined_clients().is_empty(), "{more}");
        let shown = parse(render_tenants(&policy.to_policy())).unwrap();
        assert_eq!(ledger_with(shown).policy(), policy, "{more}");
    }
}

#[test]
fn a_file_with_any_client_needs_the_default_tenant_which_is_printed_again() {
    let lacks_default = |text: &str| parse_policy_file("p", text.as_bytes()).unwrap().lacks_default;
    assert!(lacks_default("tenants.a.clients = ['*']"));
    assert!(!lacks_default("tenants.a.clients = ['ivr']"));
    let ledger = ledger_with(parse("tenants.a.clients = ['*']\ntenants.default = {}").unwrap());
    assert!(!lacks_default(&render_tenants(&ledger.policy().to_policy())));
}

#[test]
fn an_unknown_client_gets_a_warning_with_the_near_name() {
    let certificates = BTreeSet::from(["engine".to_owned()]);
    let warning = |client: &str| {
        let ledger = ledger_with(parse(format!("tenants.a.clients = ['{client}']")).unwrap());
        unknown_clients_warning(&ledger, &certificates, &ClusterCalls::default())
    };
    assert_eq!([warning("engine"), warning("*")], [None, None]);
    assert!(warning("Engine").unwrap().contains("`Engine` (did you mean `engine`?)"));
    assert!(warning("engine;dialer").unwrap().contains("`engine;dialer`. "));
}

#[test]
fn taking_an_active_client_out_of_its_cap_needs_force() {
    const CAPPED: &str = "tenants.a = { default_for = ['ivr'], cap.cpa = 2 }\n";
    let typo = CAPPED.replace("ivr", "Ivr");
    for (text, needs_force) in [
        (typo.clone(), true),
        (format!("{typo}tenants.default.cap.cpa = 3"), true),
        (format!("{typo}tenants.default.cap.cpa = 2"), false),
        (CAPPED.replace("tenants.a", "tenants.b"), false),
        (CAPPED.replace('2', "9"), false),
    ] {
        let mut ledger = ledger_with(parse(CAPPED).unwrap());
        let before = ledger.policy().clone();
        let policy = parse(&text).unwrap();
        apply_ok(&mut ledger, &Command::Tenants(TenantCommand::SetPolicy { after: 1, policy }));
        let group = CallGroup {
            client_name: "ivr".to_owned(),
            calls_by_features: [(["cpa".parse().unwrap()].into(), 1)].into(),
            ..CallGroup::default()
        };
        let key = (before.tenant_id("a").unwrap(), Some(ClientId::from_name("ivr")));
        let calls = ClusterCalls { groups: [(key, group)].into(), ..ClusterCalls::default() };
        let uncapped = uncapped_clients(&before, ledger.policy(), &calls);
        let reason = policy_force_reason(&v1::PolicyEffects { uncapped, ..Default::default() });
        let expected = "this policy would take the calls of ivr out of their cap";
        assert_eq!(reason.as_deref(), needs_force.then_some(expected), "{text}");
    }
}

#[test]
fn a_stored_policy_keeps_its_hole_until_it_is_applied_again() {
    let stored =
        serde_json::json!({"tenants": {"a": {"clients": ["ivr"]}, "b": {"clients": ["ivr"]}}});
    let ledger = ledger_with(serde_json::from_value(stored).unwrap());
    assert_eq!(ledger.policy().unconfined_clients().len(), 1);
    let again = ledger_with(parse(render_tenants(&ledger.policy().to_policy())).unwrap());
    assert!(again.policy().unconfined_clients().is_empty());
    assert!(!differences(&ledger.policy().to_policy(), &again.policy().to_policy()).is_empty());
}

#[test]
fn the_size_limit_applies_to_the_printed_policy() {
    let names: String = (0..2_570).map(|number| format!("'{number:0200}',")).skip(1).collect();
    let padded = |bytes| parse(format!("tenants.a.default_for=[{names}'{}']", "x".repeat(bytes)));
    let room = POLICY_BYTES_MAX - render_tenants(&padded(1).unwrap()).len();
    let printed = render_tenants(&padded(1 + room).unwrap());
    assert_eq!(render_tenants(&parse(format!("# A comment\n{printed}")).unwrap()), printed);
    assert!(padded(2 + room).unwrap_err().contains("too large"));
}

#[test]
fn the_difference_names_each_changed_value() {
    let before = parse("[tenants.a]\ncap = { x = 1, y = 1 }\n[tenants.b]").unwrap();
    let after = parse("[tenants.a]\ncap = { y = 1, x = 2 }\nfeatures = []").unwrap();
    let changes = differences(&before, &after);
    let rows = changes.iter().map(|change| [&*change.key, &*change.before, &*change.after]);
    let expected = [["cap.\"x\"", "1", "2"], ["features", "", "[]"], ["", "[tenants.b]", ""]];
    assert_eq!(Vec::from_iter(rows), expected);
}

#[test]
fn one_key_makes_all_caps_soft_and_is_one_difference() {
    let with = |line: &str| parse(format!("{line}\n[tenants.a]\ncap.x = 1\n[tenants.b]"));
    let strict = with("").unwrap();
    let soft = with("soft_caps = true").unwrap();
    assert_eq!(
        Vec::from_iter(soft.tenants.values().map(|rules| rules.has_soft_caps)),
        [true, false]
    );
    assert_eq!(with("soft_caps = false").unwrap(), strict);
    assert!(with("soft_caps = 'yes'").unwrap_err().contains("line 1: expected true or false"));
    let changes = differences(&strict, &soft);
    assert_matches!(&changes[..], [change] if change.key == "soft_caps" && change.after == "true");
}

#[test]
fn an_order_evicts_all_calls_that_are_old_enough_and_no_younger_one() {
    for older_than_ms in [0, 1_500, 60_000] {
        for clock_ms in 100_000..101_000 {
            let (started_by_s, wait_ms) = cutoff_and_wait_ms(clock_ms, older_than_ms);
            let is_evicted = |began_ms| CallTag::second_after(began_ms) <= started_by_s;
            assert!(is_evicted(clock_ms - older_than_ms + 1_000));
            assert!(!is_evicted(clock_ms + wait_ms - older_than_ms - 250));
        }
    }
    assert_eq!(cutoff_and_wait_ms(100_000, 200_000), (0, 0));
}

fn parse(file: impl AsRef<[u8]>) -> Result<Policy, String> {
    parse_policy_file("p.toml", file.as_ref()).map(|file| file.policy)
}
