"""Who gets in, what they may do, and what the audit trail says about it."""

import pytest
from cluster import run, until
from playwright.sync_api import expect


def trail(node):
    entries = node.ask("audit")["entries"]
    return [(it["who"], it["action"], it["result"]) for it in entries]


def test_a_link_works_once_and_a_form_only_with_its_session_and_role(one_node, sign_in, browser):
    node = one_node.nodes[0]
    viewer, operator = sign_in(node, "viewer"), sign_in(node, "operator")
    stranger = browser.new_page()
    for path in ["/", "/live?page=/", "/settings"]:
        answer = stranger.goto(viewer.origin + path)
        assert answer.status == 401
        assert "east" not in answer.text()
    stranger.goto(viewer.link)
    stranger.get_by_role("button", name="Sign in").click()
    expect(stranger.locator("#live")).to_contain_text("The link was used already")
    stranger.close()

    def post(person, origin=None, **changed):
        token = person.page.locator("[name=token]").first.input_value()
        form = {"token": token, "what": "fence", "of": "1", "reason": "a test"} | changed
        headers = {"Origin": origin or person.origin}
        return person.context.request.post(person.origin + "/change", form=form, headers=headers)

    viewer.sees("Drain east… (needs the role operator)")
    assert "needs a certificate with the role operator" in post(viewer).text()
    assert post(operator, origin="http://other.invalid").status == 403
    assert post(operator, token="guessed").status == 403
    assert "Give a reason" in post(operator, reason=" ").text()
    assert "type the name east-1" in post(operator, what="fence-off", confirm="yes").text()
    assert node.ask("status")["nodes"][0]["lease"] == "live"
    operator.press("Sign out")
    assert operator.open("/").status == 401
    expected = [
        ("viewer", "SignIn", "done"),
        ("operator", "SignIn", "done"),
        (None, "SignIn", "refused"),
        ("viewer", "FenceNode", "refused"),
        ("operator", "PostForm", "refused"),
        ("operator", "SignOut", "done"),
    ]
    assert trail(node)[-6:] == expected


def test_a_session_ends_when_its_certificate_is_revoked(one_node, sign_in):
    person = sign_in(one_node.nodes[0], "viewer")
    certificate = one_node.certificates / "viewer.pem"
    asked = run(
        "/usr/bin/env", "openssl", "x509", "-in", certificate, "-noout", "-fingerprint", "-sha256"
    )
    (one_node.certificates / "revoked").write_text(asked.stdout)
    person.sees("Your session has ended", within="#stale")
    assert person.open("/").status == 401


@pytest.mark.full
def test_an_administrator_ends_the_session_of_another_person(one_node, sign_in):
    viewer, admin = sign_in(one_node.nodes[0], "viewer"), sign_in(one_node.nodes[0])
    admin.go_to("Settings")
    admin.follow("End session")
    admin.confirm("End session", "a lost laptop")
    viewer.sees("Your session has ended", within="#stale")


@pytest.mark.full
@pytest.mark.parametrize("route", ["direct"])
def test_a_node_serves_https_or_says_that_it_has_no_dashboard(one_node, sign_in):
    node = one_node.nodes[0]
    node.configure(dashboard=None)
    node.restart()
    assert "add a section [dashboard]" in node.command("dashboard", check=False).stderr
    node.configure(dashboard="tls")
    node.restart()
    person = sign_in(node, "viewer", ignore_https_errors=True)
    [cookie] = person.context.cookies()
    assert person.origin == f"https://{node.address('dashboard')}"
    assert cookie["name"].startswith("__Host-")
    assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Strict")


@pytest.mark.full
def test_a_page_outlives_the_leader_and_says_when_its_own_node_is_gone(three_sites, sign_in):
    leader, node = three_sites.leader(), three_sites.followers()[0]
    person = sign_in(node, "viewer")
    leader.kill()
    until(
        "another leader", lambda: (node.ask("status") or {}).get("leader") not in (None, leader.id)
    )
    person.sees("Calls get licenses at 2 of 3 sites.")
    person.sees_no(f"Leader: {leader.name}")
    expect(person.page.locator("#stale")).to_be_empty()
    node.kill()
    person.sees("This node does not answer", within="#stale")
    person.screenshot("stale")
