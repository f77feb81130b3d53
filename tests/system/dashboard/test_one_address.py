"""One address for the cluster: the manual's nginx, with round robin, TLS and a sub-path."""

import contextlib
import http.client
import shutil
import signal
import ssl
import time

import pytest
from cluster import PATIENCE_S, Cluster, until
from playwright.sync_api import expect
from proxy import PORT, ManualProxy
from test_proxy import record_stale_marks, sees_update

full = pytest.mark.full
# These tests start their own nginx, and the nodes' links lead to it.
pytestmark = pytest.mark.parametrize("route", ["direct"])

REVOKED_WITHIN_S = 5
BROWSER_ADDRESS = "127.0.0.1"


@pytest.fixture
def new_cluster(tmp_path, route):
    """Returns clusters that are not formed yet, each with its proxy."""
    with contextlib.ExitStack() as cleanup:

        def new_cluster(size, name="cluster"):
            (tmp_path / name).mkdir()
            cluster = Cluster(tmp_path / name, size)
            cluster.hosts += ",leasehold.internal"
            cluster.proxy = ManualProxy(cluster)
            cleanup.callback(cluster.end)
            cleanup.callback(cluster.proxy.stop)
            return cluster

        yield new_cluster


@pytest.fixture
def behind_nginx(new_cluster):
    def behind_nginx(size, has_identity=False):
        cluster = new_cluster(size)
        keys, identity = cluster.proxy.examples("toml")
        cluster.form(dashboard="tls", keys=keys + identity if has_identity else keys)
        cluster.install()
        cluster.proxy.start(cluster.proxy.examples("nginx")[1] if has_identity else "")
        return cluster

    return behind_nginx


@pytest.fixture
def enter(sign_in):
    return lambda link: sign_in(None, link=link, ignore_https_errors=True)


@pytest.fixture
def stranger(browser):
    """A page of a browser that has no session."""
    with browser.new_context(ignore_https_errors=True) as context:
        yield context.new_page()


def invite(node, name, role):
    return node.ask("dashboard", "invite", name, "--role", role, "--for", "180d")


def connect(node, source=BROWSER_ADDRESS, holder=None):
    files = node.cluster.certificates
    tls = ssl.create_default_context(cafile=files / "ca.pem")
    if holder:
        tls.load_cert_chain(files / f"{holder}.pem", files / f"{holder}-key.pem")
    return http.client.HTTPSConnection(
        node.address("dashboard"), context=tls, source_address=(source, 0), timeout=PATIENCE_S
    )


def status_at(node, path="/live?ping=1", headers=None, method="GET", **options):
    """Bypasses nginx. Returns None if the node doesn't accept the connection."""
    with contextlib.closing(connect(node, **options)) as connection, contextlib.suppress(OSError):
        connection.request(method, path, headers=headers or {})
        return connection.getresponse().status


def cookies_of(person):
    return {"Cookie": "; ".join(f"{it['name']}={it['value']}" for it in person.context.cookies())}


def is_served_by(person, nodes):
    """Each of these nodes answers through nginx, and no request fails."""
    waiting = {node.address("dashboard") for node in nodes}

    def have_all_answered():
        answer = person.context.request.get(person.origin + "/settings")
        assert answer.status == 200, answer.text()
        waiting.discard(answer.headers["x-node"].split(", ")[-1])
        return not waiting

    return until("all nodes answer", have_all_answered)


def audited(node, action):
    def entries():
        return [it for it in node.ask("audit")["entries"] if it["action"] == action]

    return [(it["who"], it["address"], it["result"]) for it in until(action, entries)]


def test_a_link_from_a_chat_leads_to_its_page_and_the_trail_has_the_browser(behind_nginx, stranger):
    cluster = behind_nginx(1)
    node, url = cluster.nodes[0], cluster.proxy.url
    wanted = url + "/feature?name=asr.tier1"
    assert stranger.goto(wanted).status == 401
    stranger.goto(node.link() + f"&next=//{cluster.proxy.source}")
    stranger.get_by_role("button", name="Sign in").click()
    expect(stranger).to_have_url(wanted)
    assert "Production" in stranger.title()
    [cookie] = stranger.context.cookies()
    assert (cookie["secure"], cookie["sameSite"], cookie["path"]) == (True, "Lax", "/leasehold")
    assert audited(node, "SignIn") == [("admin", f"{BROWSER_ADDRESS}:0", "done")]

    stranger.goto(f"data:text/html,<a href='{url}/nodes/'>a chat</a>")
    stranger.get_by_role("link").click()
    expect(stranger.get_by_role("heading", level=1)).to_have_text("Sites and nodes")

    style = stranger.locator("[rel=stylesheet]").evaluate("link => link.href")
    assert "immutable" in stranger.request.get(style).headers["cache-control"]
    for other in [url + "/style.css?v=another-version", url + "/style.css", wanted]:
        assert stranger.request.get(other).headers["cache-control"] == "no-store"

    # A client that is no proxy can't choose its address. Its certificate has no role here.
    forged = {"X-Forwarded-For": "192.0.2.7"}
    assert status_at(node, "/leasehold/change", forged, "POST", holder="ivr-1") == 401
    assert audited(node, "PostForm")[0][1].startswith(BROWSER_ADDRESS + ":")


@full
def test_one_sign_in_outlasts_a_rolling_restart_and_a_dead_node(behind_nginx, enter):
    cluster = behind_nginx(3)
    person = enter(cluster.nodes[0].link())
    assert person.origin == cluster.proxy.url
    was_stale = record_stale_marks(person)
    for node in cluster.nodes:
        node.stop()
        assert is_served_by(person, [other for other in cluster.nodes if other is not node])
        node.start()
        assert is_served_by(person, cluster.nodes)
        node.wait_until_live()
        sees_update(person)
    assert not was_stale()
    dead, living = cluster.leader(), cluster.followers()
    dead.kill()
    assert is_served_by(person, living)
    person.sees(f"Site {dead.site} is down", within="#health")
    person.open("/change", what="drain", of=dead.site)
    person.confirm(f"Drain {dead.site}", "it is down")
    person.screenshot("behind-nginx")
    person.page.reload()
    expect(person.page.locator("#done")).to_have_count(0)
    # A replacement that has not joined yet knows no session, so nginx must pass it over.
    shutil.rmtree(dead.folder / "data")
    dead.start()
    until("the node answers", lambda: status_at(dead))
    for _ in cluster.nodes:
        assert is_served_by(person, living)
    assert person.foreign == []


@full
def test_a_change_and_its_preview_pass_tls_and_nginx_beside_a_silent_node(behind_nginx, enter):
    cluster = behind_nginx(3)
    leader, (silent, _) = cluster.leader(), cluster.followers()
    person = enter(leader.link())
    silent.process.send_signal(signal.SIGSTOP)
    person.open("/change", what="remove", of=leader.id)
    person.sees("only 1 of 2 voters would be up", within="#what-it-will-do")
    person.sees("This is not possible now")
    person.open("/change", what="drain", of=leader.site)
    dry_run = leader.ask("site", "drain", leader.site, "--reason", "patches", "--dry-run")
    person.sees(dry_run["preview"]["verdict"], within="#what-it-will-do")
    person.confirm(f"Drain {leader.site}", "patches")
    silent.process.send_signal(signal.SIGCONT)


@full
def test_no_link_of_any_page_leaves_the_sub_path(behind_nginx, enter):
    cluster = behind_nginx(1)
    cluster.engine(cluster.nodes[0], "asr.tier1")
    person = enter(cluster.nodes[0].link())
    urls = """all => all.map(it => new URL(
        it.getAttribute('href') ?? it.getAttribute('action') ?? it.src, location).href)"""
    waiting, seen = [person.origin + "/"], set()
    while waiting:
        assert person.page.goto(waiting.pop()).status == 200
        for url in person.page.locator("[href], [action], [src]").evaluate_all(urls):
            assert url.startswith((person.origin + "/", "data:")), person.page.url
        for url in person.page.locator("a[href]:not([download])").evaluate_all(urls):
            path = url.split("?")[0]
            if path not in seen and "#" not in url and not path.endswith(".csv"):
                seen.add(path)
                waiting.append(url)
    assert len(seen) > 13
    person.page.goto(person.link)
    person.follow("Open the dashboard")
    person.go_to("People")
    person.page.get_by_label("Name", exact=True).fill("Dana")
    person.press("Make link")
    person.sees(person.origin + "/sign-in?link=")
    person.press("Sign out")
    person.sees("You have signed out")
    assert (person.context.cookies(), person.foreign, person.messages) == ([], [], [])


@full
@pytest.mark.parametrize("absence", [signal.SIGKILL, signal.SIGSTOP], ids=["dead", "frozen"])
def test_a_revocation_reaches_all_nodes_and_one_that_returns(behind_nginx, enter, absence):
    cluster = behind_nginx(3)
    leader, (follower, absent) = cluster.leader(), cluster.followers()
    invitation = invite(leader, "Lobby", "viewer")
    wall = enter(invitation["link"])
    assert wall.context.cookies()[0]["expires"] > time.time() + 179 * 86400
    assert is_served_by(wall, cluster.nodes)
    absent.process.send_signal(absence)
    assert is_served_by(wall, [leader, follower])

    def is_refused_in_time(nodes, began):
        cookies = cookies_of(wall)
        until("a refusal", lambda: all(status_at(it, headers=cookies) == 401 for it in nodes))
        print(f"refused after {time.monotonic() - began:.2f} s")
        return time.monotonic() - began < REVOKED_WITHIN_S

    began = time.monotonic()
    follower.command("dashboard", "revoke", invitation["number"])
    assert is_refused_in_time([leader, follower], began)
    wall.sees("Your session has ended", within="#stale")
    if absence == signal.SIGKILL:
        absent.start()
    else:
        absent.process.send_signal(signal.SIGCONT)
    until("the node answers", lambda: status_at(absent))
    assert is_refused_in_time([absent], time.monotonic())
    assert wall.open("/").status == 401


@full
def test_without_a_leader_a_session_stays_and_a_new_one_works_at_one_node(behind_nginx, enter):
    cluster = behind_nginx(3)
    last, *others = cluster.nodes
    person = enter(last.link())
    assert is_served_by(person, cluster.nodes)
    for node in others:
        node.kill()
    expect(person.page.locator("#health.outdated")).to_be_visible()
    last.stop()
    last.start()
    until("the node answers", lambda: status_at(last))
    assert is_served_by(person, [last])
    local = enter(last.link())
    assert local.origin == f"https://{last.address('dashboard')}"
    for node in others:
        node.start()
    for each in [person, local]:
        each.sees("Calls get licenses at all 3 sites.", within="#health")
        expect(each.page.locator("#stale")).to_be_empty()


@full
def test_an_open_page_reloads_when_its_node_has_other_assets(behind_nginx, enter):
    cluster = behind_nginx(1)
    wall = enter(cluster.nodes[0].link())
    # The page seems an hour old, and its next stream seems to come from another version.
    wall.page.evaluate("() => { performance.now = () => 3600000; }")
    with wall.page.expect_event("load"):
        cluster.proxy.start('if ($arg_assets) { set $args "$args&assets=older"; }')
    sees_update(wall)


@full
def test_a_viewer_can_change_nothing(behind_nginx, enter):
    cluster = behind_nginx(3)
    node = cluster.nodes[0]
    viewer = enter(invite(node, "Dana", "viewer")["link"])
    token = viewer.page.locator("[name=token]").first.input_value()
    targets = {
        "1": ["fence", "fence-off", "unfence", "remove", "step-down", "acknowledge", "end-session"],
        "east": ["drain", "resume"],
        "backup": ["activate", "stand-down"],
        "": ["install", "sync"],
    }
    forms = [("/change", {"what": it, "of": of}) for of, kinds in targets.items() for it in kinds]
    forms += [("/diagnose", {}), ("/people", {"name": "Eve", "role": "admin", "hours": "8"})]
    for path, fields in forms:
        form = fields | {"token": token, "reason": "a test", "confirm": "east-1"}
        headers = {"Origin": cluster.proxy.origin}
        answer = viewer.context.request.post(viewer.origin + path, form=form, headers=headers)
        assert "yours has viewer" in answer.text(), form
    own = [it for it in node.ask("audit")["entries"] if it["who"] == "Dana (invited by admin)"]
    assert {it["result"] for it in own if it["action"] != "SignIn"} == {"refused"}


@full
def test_the_identity_proxy_names_people_and_their_forms_need_a_token(behind_nginx, stranger):
    cluster = behind_nginx(3, has_identity=True)
    node, proxy, page = cluster.nodes[0], cluster.proxy, stranger
    forged = {"X-Forwarded-Email": "alice@example.com", "X-Forwarded-Groups": "noc"}
    assert status_at(node, headers=forged | {"X-Forwarded-For": proxy.source}) == 401
    page.set_extra_http_headers(forged)

    def open_as(email, groups):
        account = {"email": email, "groups": groups}.items()
        page.context.add_cookies([{"name": k, "value": v, "url": proxy.origin} for k, v in account])
        return page.goto(proxy.url + "/change?what=drain&of=west").status

    def post(token, origin):
        form = {"token": token, "what": "drain", "of": "west", "reason": "a test"}
        return page.request.post(proxy.url + "/change", form=form, headers={"Origin": origin})

    assert open_as("eve@example.com", "") == 403
    assert open_as("bob@example.com", "staff,noc") == 200
    token = page.locator("[name=token]").input_value()
    assert post("guessed", proxy.origin).status == 403
    assert post(token, "https://other.invalid").status == 403
    page.get_by_label("Reason").fill("maintenance")
    page.get_by_role("button", name="Drain west").click()
    expect(page.locator("#done")).to_contain_text("Done")
    assert audited(node, "DrainSite") == [("bob@example.com", f"{BROWSER_ADDRESS}:0", "done")]
    assert open_as("carol@example.com", "staff") == 200
    assert "carol@example.com (viewer)" in page.content()
    assert post(token, proxy.origin).status == 403
    for other in cluster.nodes[1:]:
        other.kill()
    assert open_as("alice@example.com", "") == 200


@full
def test_a_proxy_gets_many_connections_and_leaves_some_for_others(behind_nginx):
    cluster = behind_nginx(1)
    node = cluster.nodes[0]
    with contextlib.ExitStack() as cleanup:
        for _ in range(300):
            connection = connect(node, cluster.proxy.source)
            cleanup.callback(connection.close)
            connection.request("HEAD", "/icon.svg")
            assert connection.getresponse().status == 200
        assert status_at(node, "/icon.svg") == 200


@full
def test_a_node_that_requires_a_certificate_checks_its_role(new_cluster):
    cluster = new_cluster(1)
    cluster.form(dashboard="tls")
    node = cluster.nodes[0]
    file, section = node.folder / "node.toml", "[dashboard.tls]\n"
    file.write_text(
        file.read_text().replace(section, section + "require_client_certificate = true\n")
    )
    node.restart()
    assert [status_at(node, holder=it) for it in [None, "ivr-1", "viewer"]] == [None, None, 401]


@full
def test_tunnels_to_two_clusters_on_one_host_keep_both_sessions(new_cluster, stranger):
    clusters = [new_cluster(1, name) for name in ["first", "second"]]
    proxy = clusters[0].proxy
    tunnels = {f"{proxy.node.host}:{PORT + n}": it for n, it in enumerate(clusters)}
    proxy.site = lambda _: "".join(
        f"server {{ listen {address}; location / {{"
        f" proxy_pass http://{cluster.nodes[0].address('dashboard')}; }} }}"
        for address, cluster in tunnels.items()
    )
    proxy.start()
    for address, cluster in tunnels.items():
        cluster.form()
        stranger.goto(cluster.nodes[0].link(url=f"http://{address}"))
        stranger.get_by_role("button", name="Sign in").click()
        expect(stranger.get_by_role("heading", name="Overview")).to_be_visible()
    for address, cluster in tunnels.items():
        assert stranger.goto(f"http://{address}/").status == 200
        assert cluster.id[:8] in stranger.title()
