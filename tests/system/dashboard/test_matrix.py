"""The page Diagnostics, while a node is dead."""

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect


@pytest.mark.full
def test_a_dead_node_is_one_column_and_one_cause(three_sites, sign_in):
    leader, dead = three_sites.leader(), three_sites.followers()[0]
    person = sign_in(leader, "operator")
    page = person.page
    dead.kill()
    person.go_to("Diagnostics")
    person.press("Run the checks")
    person.sees("did not answer", within="#matrix")
    expect(page.locator("#matrix a.bad")).to_have_text(["connection"] * 2)
    expect(page.locator("#causes li")).to_have_count(1)
    person.sees(f"to {dead.name} at {dead.address('peers')}, step connection", within="#causes")
    person.sees(f"node {dead.name} ", within="#causes")
    person.screenshot("matrix")

    page.locator("#matrix").get_by_role("link", name=" ms").last.click()
    person.sees("the clocks agree", within="#steps")
    person.follow("List all 2 paths")
    expect(page.locator("#affected-paths tbody tr")).to_have_count(2)
    person.follow("Steps and repair")
    person.sees("packets are dropped" if dead.filter else "the port is closed", within="#steps")
    for scheme in ["light", "dark"]:
        page.emulate_media(color_scheme=scheme)
        assert Axe().run(page).response["violations"] == []
