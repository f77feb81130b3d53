"""The pages of tenants, and what the other pages show once the cluster has a policy."""

import re
from collections.abc import Callable, Iterator

import pytest
from cluster import Cluster, Node, license_sets
from conftest import Person
from playwright.sync_api import Locator, expect
from test_pages import TYPED, is_too_wide, violations

SignIn = Callable[..., Person]
POLICY = """
[tenants.dialer]
clients = ["ivr-1"]
features = ["asr.*"]
cap = { "asr.*" = 20 }
max_duration = "4h"

[tenants.phone-menu]
default_for = ["ivr-2"]
cap = { "asr.tier1" = 30, "tts.*" = 25 }
reserve = { "asr.tier1" = 10, "asr.tier2" = 8 }
"""
SHOPS = "".join(f'[tenants.shop-{it:02}]\ncap = {{ "*" = 5 }}\n' for it in range(60))
PAGES = {
    "tenants": ("/tenants", {}),
    "tenant": ("/tenant", {"name": "phone-menu"}),
    "tenant-at-cap": ("/tenant", {"name": "dialer", "range": "hour"}),
    "tenant-unknown": ("/tenant", {"name": TYPED}),
    "tenants-overview": ("/", {}),
    "tenants-engines": ("/engines", {}),
    "tenants-denials": ("/denials", {"tenant": "dialer", "feature": "asr.tier1"}),
}


def apply_policy(node: Node, text: str, *flags: str) -> None:
    file = node.folder / "policy.toml"
    file.write_text(text)
    node.command("policy", "apply", file, *flags)


def cells(person: Person, tenant: str) -> Locator:
    return person.page.locator("#table-tenants tr", has_text=tenant).locator("td")


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """A node at which one tenant is at its cap, and another has a short reservation."""
    cluster = Cluster(tmp_path_factory.mktemp("tenants"), 1)
    try:
        cluster.form()
        cluster.install()
        node = cluster.nodes[0]
        apply_policy(node, POLICY + SHOPS)
        cluster.engine(node, "asr.tier1=20", "--tenant", "dialer")
        cluster.engine(node, "asr.tier1=3", "tts.emma=12", holder="ivr-2")
        for feature in ["asr.tier1", "asr.tier1", "tts.emma"]:
            node.as_engine("checkout", feature, "--tenant", "dialer", check=False)
        yield node
    finally:
        cluster.end()


def test_a_tenant_shows_its_use_against_its_cap_and_reservation(
    node: Node, sign_in: SignIn
) -> None:
    person = sign_in(node, "viewer")
    person.sees("phone-menu has 6 of 8 asr.tier2", within="#needs-you")
    person.follow("Tenants")
    age = re.compile(r"\d (s|min)$")
    expect(cells(person, "phone-menu")).to_have_text(
        ["phone-menu", "48 % 12 of 25 tts.*", "15", "16 of 18 wanted", "13", "0", "0", age]
    )
    person.sees("phone-menuasr.tier286", within="#short-reservations")
    person.follow("dialer")
    person.sees("asr.*100 %20200", within="#caps")
    person.follow("Who holds its licenses")
    person.sees("dialer", within="#table-holders")
    person.sees_no("phone-menu", within="#table-holders")
    person.go_to("Denials")
    person.sees(re.compile("dialer.*QUOTA: cap"), within="#last-denials")


@pytest.mark.full
def test_a_tenant_has_its_denials_by_rule_and_its_history(node: Node, sign_in: SignIn) -> None:
    person = sign_in(node, "viewer")
    person.go_to("Tenants")
    expect(cells(person, "dialer").nth(6)).to_have_text("3 2 cap reached, 1 other")
    person.follow("dialer")
    person.sees(re.compile("cap reached2.*feature not allowed1"), within="#table-rules")
    person.follow("Last hour")
    chart = person.page.get_by_role("figure", name="asr.tier1 in use")
    expect(chart).to_contain_text(re.compile(r"Busiest minute \d+\. The cap for asr\.\* is 20 now"))
    node.command("evict", "--older-than", "9h", "--reason", "for a mark in the chart")
    expect(person.page.locator(".chart .event").first).to_be_attached()
    person.page.get_by_label("From").fill("2001-01-01T00:00")
    person.page.get_by_label("Until").fill("2001-01-02T00:00")
    person.press("Show")
    person.sees("choose a later time")
    person.follow("Explain and denials")
    person.page.get_by_label("Feature").fill("asr.tier1")
    person.press("Explain")
    person.sees("would exceed the cap of tenant dialer")


@pytest.mark.full
def test_a_year_of_a_tenant_with_many_features_charts_those_in_use_now(
    one_node: Cluster, sign_in: SignIn
) -> None:
    node = one_node.nodes[0]
    voices = "".join(f'{{ feature = "tts.voice-{it}", units = 9 }},' for it in range(10))
    one_node.install(license_sets().replace("features = [", "features = [" + voices, 1))
    apply_policy(node, '[tenants.dialer]\ndefault_for = ["ivr-1"]\n')
    one_node.engine(node, *[f"tts.voice-{it}={it}" for it in range(1, 7)])
    person = sign_in(node, "viewer")
    person.open("/tenant", name="dialer")
    expect(person.page.locator("#table-charts tbody tr")).to_have_count(6)
    person.screenshot("tenant-many-features")
    person.open("/tenant", name="dialer", range="year")
    person.sees(re.compile("too many features.*voice-4.*voice-5.*voice-6", re.DOTALL))
    expect(person.page.locator(".chart")).to_have_count(3)
    person.screenshot("tenant-many-features-year")
    for feature, shown in [("tts.voice-1", "Busiest minute 1"), ("tts.vioce-1", "tts.vioce-1")]:
        person.page.get_by_label("Feature (").fill(feature)
        person.press("Show")
        person.sees(shown)
    expect(person.page.locator(".chart")).to_have_count(0)


@pytest.mark.full
def test_tenants_are_paged_sorted_and_found_without_script(node: Node, sign_in: SignIn) -> None:
    person = sign_in(node, "viewer", java_script_enabled=False)
    names = person.page.locator("#table-tenants td:first-child")
    person.go_to("Tenants")
    person.follow("Next tenants")
    person.sees("Rows 51 to 63 of 63")
    person.page.get_by_label("Name or part").fill(" E")
    person.page.get_by_label("Order").select_option(label="fullest cap first")
    person.press("Show")
    expect(names).to_have_text(["dialer", "phone-menu", "default"])
    person.open("/tenants", **{"tenants.page": 99, "order": "wrong"})
    expect(names).to_have_count(13)
    person.open("/tenants", search=TYPED)
    person.sees("No tenant's name contains this text.")


@pytest.mark.full
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_pages_are_accessible_and_fit_a_phone(node: Node, sign_in: SignIn, scheme: str) -> None:
    person = sign_in(node, "viewer", color_scheme=scheme)
    for name, (path, fields) in PAGES.items():
        person.page.set_viewport_size({"width": 1280, "height": 720})
        assert person.open(path, **fields).status == 200
        person.screenshot(f"{name}-{scheme}")
        assert violations(person.page) == [], name
        assert not re.search(r"`|\b[Nn]odes? \d", person.page.inner_text("#live")), name
        person.page.set_viewport_size({"width": 360, "height": 640})
        person.screenshot(f"{name}-{scheme}-phone")
        assert not is_too_wide(person.page), name
    assert (person.messages, person.foreign) == ([], [])


@pytest.mark.full
def test_the_example_of_the_empty_page_is_a_policy(one_node: Cluster, sign_in: SignIn) -> None:
    node = one_node.nodes[0]
    person = sign_in(node, "viewer")
    for title in ["Engines", "Denials"]:
        person.go_to(title)
        person.sees_no("Tenant")
    person.go_to("Tenants")
    person.screenshot("tenants-empty")
    assert violations(person.page) == []
    apply_policy(node, person.page.inner_text("#live pre"))
    person.sees("0 of 50 asr.tier1", within="#table-tenants")
    node.command("policy", "remove", "--reason", "tried it")
    person.sees("The cluster has no policy")


@pytest.mark.full
def test_a_dead_node_freezes_permits_and_confirms_no_policy(
    three_sites: Cluster, sign_in: SignIn
) -> None:
    failing, follower = three_sites.followers()
    home = f'kind = "production"\nhome = "{failing.site}"\nautonomy_s = 600'
    three_sites.install(license_sets().replace('kind = "production"', home))
    policy = '[tenants.dialer]\ndefault_for = ["ivr-1"]\ncap = { "asr.tier1" = 4 }\n'
    apply_policy(follower, policy)
    engine = three_sites.engine(failing, "asr.tier1=4")
    person = sign_in(follower, "viewer")
    person.go_to("Tenants")
    expect(cells(person, "dialer").nth(2)).to_have_text("4")
    engine.die()
    failing.kill()
    expect(cells(person, "dialer").nth(5)).to_have_text("4")
    expect(cells(person, "dialer").nth(2)).to_have_text("0*")
    apply_policy(follower, policy.replace("4", "6"), "--wait", "1s")
    warning = f"Node {failing.name} has not confirmed revision 2"
    person.sees(warning, within="#policy")
    person.screenshot("tenants-node-down")
    person.go_to("Overview")
    person.sees(warning, within="#needs-you")
    person.screenshot("tenants-node-down-overview")
    follower.command("node", "fence", failing.id, "--powered-off", "--reason", "burned")
    person.sees_no("not confirmed", within="#needs-you")
