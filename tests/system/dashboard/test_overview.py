"""The overview's picture during a failover, and all pages while a node is frozen."""

import re
import signal
import time

import pytest
from demo import running_demo
from playwright.sync_api import expect
from test_pages import is_too_wide, violations

pytestmark = pytest.mark.full

# Without the early end, a request to a frozen node takes at least its timeout of 2 or 4 s.
MAX_PAGE_S = 2


def test_the_calls_of_a_dead_site_move_in_the_picture(browser):
    with (
        running_demo("--manual", "--engines", "60") as demo,
        browser.new_context(viewport={"width": 1440, "height": 900}) as context,
    ):
        page = context.new_page()
        demo.wait_for_console()
        demo.sign_in(page)
        expect(page.locator(".map .local")).to_have_count(3)
        demo.command("kill east")
        expect(page.locator(".site.bad")).to_contain_text(re.compile(r"\d+ moved to"))
        card = page.locator(".incident", has_text="Site east")
        expect(card).to_contain_text(re.compile("Last sign of life.*activated.*served by"))
        expect(card).to_be_in_viewport(ratio=1)
        calls = page.locator(".flow .calls").first
        expect(calls).to_have_css("animation-name", "calls-move")
        page.emulate_media(reduced_motion="reduce")
        expect(calls).to_have_css("animation-name", "none")
        assert not violations(page)
        page.set_viewport_size({"width": 360, "height": 740})
        assert not is_too_wide(page)


@pytest.mark.parametrize("route", ["direct"])
@pytest.mark.parametrize("role", ["follower", "leader"])
def test_no_page_waits_long_for_a_frozen_node(three_sites, sign_in, role):
    leader, (watched, follower) = three_sites.leader(), three_sites.followers()
    frozen = leader if role == "leader" else follower
    person = sign_in(watched)
    menu = person.page.locator("nav a").evaluate_all("links => links.map(link => link.href)")
    others = ["/feature?name=asr.tier1", "/denials?feature=asr.tier1", "/sets?site=east"]
    frozen.process.send_signal(signal.SIGSTOP)
    for url in menu + [person.origin + path for path in others]:
        began = time.monotonic()
        assert person.context.request.get(url).ok, url
        assert time.monotonic() - began < MAX_PAGE_S, url
    person.go_to("Engines")
    person.sees(f"their part is missing: {frozen.name}.")
    frozen.process.send_signal(signal.SIGCONT)
    person.sees_no("their part is missing")
