"""The dashboard of `leasehold demo`."""

import pytest
from demo import running_demo
from playwright.sync_api import expect


@pytest.mark.full
@pytest.mark.parametrize("mode", ["--manual", "--keep"])
def test_one_sign_in_outlasts_each_site_while_named_engines_keep_calling(browser, mode):
    with running_demo(mode, "--engines", "60") as demo, browser.new_context() as context:
        page = context.new_page()
        demo.sign_in(page)
        demo.wait_for_console()
        for site in ["east", "west", "central"]:
            assert "is killed" in demo.command(f"kill {site}")
            assert "down already" in demo.command(f"kill {site}")
            expect(page.locator("#live")).to_contain_text("2 of 3 voting nodes up")
            expect(page.locator(".map")).to_contain_text(f"from {site}")
            assert "runs again" in demo.command("start")
            expect(page.locator("#live")).to_contain_text("3 of 3 voting nodes up")
        page.get_by_role("navigation").get_by_role("link", name="Engines").click()
        expect(page.locator("#live")).to_contain_text("ivr-east")
        assert demo.command("status").endswith(" 0 lost\n")
