"""Who gets in, what they may do, and what the audit trail says about it."""

import http.client
import re
import shutil
import signal
import time
import urllib.parse
from concurrent.futures import ThreadPoolExecutor

import pytest
from cluster import CLIENTS, PATIENCE_S, run, until
from playwright.sync_api import expect


class Visitor:
    """Uses a link, and sends its cookie to any node, as a browser behind a load balancer does."""

    def __init__(self, node, link, **form):
        self.cookie = ""
        answer, _ = self.send(node, "/sign-in", token=link.split("link=")[1], **form)
        self.is_signed_in = answer.status == 303
        cookies = [it.split(";")[0] for it in answer.headers.get_all("set-cookie", [])]
        self.cookie = "; ".join(cookies)

    def send(self, node, path, **form):
        address = node.address("dashboard")
        headers = {"Cookie": self.cookie, "Origin": f"http://{address}", "Connection": "close"}
        connection = http.client.HTTPConnection(address, timeout=PATIENCE_S)
        connection.request("POST" if form else "GET", path, urllib.parse.urlencode(form), headers)
        answer = connection.getresponse()
        return answer, answer.read().decode()

    def status(self, node):
        return self.send(node, "/live?ping=1")[0].status

    def form_token(self, node):
        return re.search(r'name="token" value="(.*?)"', self.send(node, "/people")[1])[1]


def invite(node, name, *options):
    return node.command("dashboard", "invite", name, *options).stdout.strip()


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

    viewer.go_to("Sites and nodes")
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


def test_sessions_and_invitations_end_when_their_certificate_is_revoked(one_node, sign_in):
    node = one_node.nodes[0]
    person = sign_in(node)
    invited = Visitor(node, invite(node, "Dana"))
    certificate = one_node.certificates / "admin.pem"
    asked = run(
        "/usr/bin/env", "openssl", "x509", "-in", certificate, "-noout", "-fingerprint", "-sha256"
    )
    (one_node.certificates / "revoked").write_text(asked.stdout)
    person.sees("Your session has ended", within="#stale")
    assert person.open("/").status == 401
    assert invited.status(node) == 401


@pytest.mark.full
def test_an_invitation_ends_when_its_ca_is_removed(one_node):
    node = one_node.nodes[0]
    dana = Visitor(node, invite(node, "Dana"))
    assert dana.status(node) == 200
    other = one_node.folder / "other-ca"
    one_node.certify("--node", node.name, "--client", CLIENTS, out=other)
    shutil.copytree(other, one_node.certificates, dirs_exist_ok=True)
    until("the node has reloaded its CA", lambda: dana.status(node) == 401)


@pytest.mark.full
def test_an_administrator_ends_the_session_of_another_person(one_node, sign_in):
    viewer, admin = sign_in(one_node.nodes[0], "viewer"), sign_in(one_node.nodes[0])
    admin.go_to("People")
    admin.follow("Revoke access 1")
    admin.confirm("Revoke access 1", "a lost laptop")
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
    assert (cookie["secure"], cookie["httpOnly"], cookie["sameSite"]) == (True, True, "Lax")


@pytest.mark.full
def test_a_page_outlives_the_leader_and_says_when_its_own_node_is_gone(three_sites, sign_in):
    leader, node = three_sites.leader(), three_sites.followers()[0]
    person = sign_in(node, "viewer")
    leader.kill()
    until(
        "another leader", lambda: (node.ask("status") or {}).get("leader") not in (None, leader.id)
    )
    person.sees(f"Calls get licenses. Site {leader.site} is down.")
    person.sees_no(f"Leader: {leader.name}")
    expect(person.page.locator("#stale")).to_be_empty()
    node.kill()
    person.sees("This node does not answer", within="#stale")
    person.screenshot("stale")


def test_a_reload_makes_no_second_invitation(one_node, sign_in):
    node = one_node.nodes[0]
    admin = sign_in(node, "admin")
    admin.go_to("People")
    admin.page.get_by_label("Name", exact=True).fill("Lobby")
    for count, button in enumerate(["Make link", "Make another link"], start=1):
        admin.press(button)
        admin.sees("Copy this link now")
        admin.page.reload()
        admin.sees("nothing was changed")
        sessions = node.ask("dashboard", "list")["sessions"]
        assert [it["who"] for it in sessions].count("Lobby") == count


def test_an_invited_administrator_invites_a_wall_screen_and_is_revoked(one_node, sign_in):
    node = one_node.nodes[0]
    dana = sign_in(node, link=invite(node, "Dana <b>", "--role", "admin", "--for", "180d"))
    dana.go_to("People")
    dana.page.get_by_label("Name").fill("Lobby")
    dana.page.get_by_label("Lifetime").select_option(label="365 days")
    dana.press("Make link")
    dana.sees("180 days")
    link = dana.page.locator("pre").inner_text()
    lobby = Visitor(node, link)
    [cookie] = dana.context.cookies()
    assert cookie["expires"] > time.time() + 179 * 86400
    dana.follow("Back to People")
    dana.sees("Lobby", within="#sessions-and-links")
    lobby.send(node, "/people", token=lobby.form_token(node), name="me", role="admin", hours=8)
    assert trail(node)[-3:] == [
        ("Dana <b> (invited by admin)", "CreateInvitation", "done"),
        ("Lobby (invited by Dana <b>)", "SignIn", "done"),
        ("Lobby (invited by Dana <b>)", "CreateInvitation", "refused"),
    ]
    node.command("dashboard", "revoke", 1)
    assert lobby.status(node) == 401
    assert node.ask("dashboard", "list")["sessions"] == []


@pytest.mark.full
def test_a_link_works_once_in_the_cluster_and_its_session_at_a_node_that_lagged(three_sites):
    nodes, leader, late = three_sites.nodes, three_sites.leader(), three_sites.followers()[0]
    link = invite(leader, "Dana")
    with ThreadPoolExecutor(6) as pool:
        rivals = list(pool.map(lambda node: Visitor(node, link), nodes * 2))
    [dana] = [it for it in rivals if it.is_signed_in]
    assert len({dana.form_token(node) for node in nodes}) == 1
    late.process.send_signal(signal.SIGSTOP)
    leader.command("dashboard", "revoke", 1)
    fresh = Visitor(leader, invite(leader, "Eli"))
    late.process.send_signal(signal.SIGCONT)
    assert (fresh.status(late), dana.status(late)) == (200, 401)


@pytest.mark.full
def test_without_a_leader_sessions_stay_and_a_node_signs_people_in_and_out(three_sites):
    first, second, last = three_sites.nodes
    staying, leaving = (Visitor(last, first.link("viewer")) for _ in range(2))
    token = leaving.form_token(last)
    first.kill()
    second.kill()
    link = last.ask("dashboard")
    assert not link["shared"]
    assert Visitor(last, link["link"]).status(last) == 200
    assert "Other nodes accept a copy" in leaving.send(last, "/sign-out", token=token)[1]
    assert (staying.status(last), leaving.status(last)) == (200, 401)
    first.start()
    first.wait_until_live()
    until("the sign-out reaches the other node", lambda: leaving.status(first) == 401)
    assert staying.status(first) == 200


@pytest.mark.full
def test_a_browser_retries_a_sign_in_that_was_committed_too_late(three_sites, browser):
    leader, followers = three_sites.leader(), three_sites.followers()
    link = invite(leader, "Dana")
    with browser.new_page() as page:
        page.goto(link)
        retry_key = page.locator("[name=retry]").input_value()
        for node in followers:
            node.process.send_signal(signal.SIGSTOP)
        page.get_by_role("button", name="Sign in").click()
        expect(page.locator("#live")).to_contain_text("Try again on this page")
        for node in followers:
            node.process.send_signal(signal.SIGCONT)
        # An election may have dropped the entry. This commits it, and the browser gets no cookie.
        until("the commit", lambda: Visitor(followers[0], link, retry=retry_key).is_signed_in)
        assert not Visitor(leader, link).is_signed_in
        assert not Visitor(leader, link, retry="of another browser").is_signed_in
        page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("heading", name="Overview")).to_be_visible()
        page.get_by_role("button", name="Sign out").click()
        expect(page.get_by_role("heading", name="You have signed out")).to_be_visible()
    assert not Visitor(leader, link, retry=retry_key).is_signed_in


@pytest.mark.full
def test_links_above_a_persons_rate_limit_work_only_at_their_node(one_node):
    node = one_node.nodes[0]
    links = [node.command("dashboard", holder="viewer") for _ in range(21)]
    assert ["only at this node" in it.stderr for it in links] == [False] * 20 + [True]
    assert Visitor(node, links[-1].stdout.strip()).status(node) == 200
    assert node.ask("dashboard")["shared"]


@pytest.mark.full
def test_a_restored_directory_revives_no_revoked_session(one_node):
    node = one_node.nodes[0]
    dana = Visitor(node, invite(node, "Dana"))
    node.stop()
    shutil.copytree(node.folder / "data", node.folder / "copy")
    node.start()
    node.wait_until_live()
    assert dana.status(node) == 200
    node.command("dashboard", "revoke", 1)
    node.stop()
    shutil.rmtree(node.folder / "data")
    (node.folder / "copy").rename(node.folder / "data")
    node.start("--restored")
    link = until("the node answers", lambda: node.ask("dashboard"))["link"]
    assert (dana.status(node), Visitor(node, link).status(node)) == (401, 200)
