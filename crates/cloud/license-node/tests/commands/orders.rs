//! Renewals of all sets, and the words in which orders and their errors are shown.

use crate::fixture::TestLicenseNode;

/// Orders a set with 200 units of `asr.tier1` for whole years. `terms` are further lines of TOML.
fn order_set(node: &TestLicenseNode, reference: &str, name: &str, years: [u32; 2], terms: &str) {
    let [first, last] = years;
    let set = format!(
        "[[sets]]\nname = \"{name}\"\nstarts = \"{first}-01-01\"\ncontract_end = \"{last}-12-31\"\n\
         maintenance_until = \"{last}-12-31\"\n{terms}\n\
         features = [{{ feature = \"asr.tier1\", units = 200 }}]\n"
    );
    node.write("set.toml", set);
    node.type_in(&format!("order place 1 --reference {reference} --sets set.toml"));
}

#[test]
fn all_sets_are_renewed_in_one_order_that_can_be_repeated_and_undone() {
    let node = TestLicenseNode::open();
    order_set(&node, "spare", "spare", [2026, 2030], "kind = \"backup\"\ncovers = [\"any\"]");
    let sets = || node.json("installation show 1")["sets"].to_string();
    let renewal = "order place 1 --reference renewal --contract-end 2031-12-31";
    let preview = node.type_in(&format!("{renewal} --renew production --dry-run"));
    assert!(preview.contains("set spare stays behind: it ends on 2030-12-31"), "{preview}");
    assert!(preview.contains("maintenance of production stays behind"), "{preview}");

    let renewal = format!("{renewal} --renew-all --maintenance-until 2031-12-31");
    assert!(!node.type_in(&renewal).contains("stays behind"));
    assert_eq!(sets().matches("2031-12-31").count(), 4);
    assert!(node.type_in(&renewal).contains("unchanged"));
    node.type_in("order place 1 --reference back --undo renewal --accept-losses");
    assert_eq!(sets().matches("2030-12-31").count(), 4);
}

#[test]
fn each_order_is_described_even_if_it_changes_only_terms() {
    let node = TestLicenseNode::open();
    order_set(&node, "home", "production", [2026, 2030], "kind = \"production\"\nhome = \"east\"");
    order_set(&node, "spare", "spare", [2026, 2030], "kind = \"backup\"\ncovers = [\"east\"]");
    node.type_in("order place 1 --reference days --contact-days 90");
    node.type_in("order place 1 --reference all --renew-all --maintenance-until 2031-12-31");
    let (orders, table) = (node.json("order list 1"), node.type_in("order list 1"));
    let expected = [
        "production: 200 asr.tier1, 2026-01-01 to 2030-12-31",
        "production: at home in east (was: no home)",
        "spare: 200 asr.tier1, 2026-01-01 to 2030-12-31, backup set, covers east",
        "90 days without contact",
        "all sets: maintenance until 2031-12-31",
    ];
    for (index, description) in expected.into_iter().enumerate() {
        assert_eq!(orders[index]["description"], description);
        assert!(table.contains(description), "{table}");
    }
    assert_eq!(orders[0]["changes"], "set production as given");
}

#[test]
fn an_error_names_the_term_that_is_in_the_way() {
    let node = TestLicenseNode::open();
    order_set(&node, "next", "production", [2031, 2031], "kind = \"production\"");
    node.type_in("order place 1 --reference less --units production-2031-01-01:asr.tier1=-190 --accept-losses");
    let term = "in the term of production from 2031-01-01 to 2031-12-31, asr.tier1";
    for (options, expected) in [
        ("--units production:asr.tier1=-20", term),
        ("--units production:asr.tier1=-10", term),
        ("--renew production --contract-end 2030-06-30", "term of production starts on 2031-01-01"),
    ] {
        node.assert_refuses(&format!("order place 1 --reference wrong {options}"), expected);
    }
}
