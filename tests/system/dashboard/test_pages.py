"""Every page, for each role, in light and dark, with and without script, and on a phone's width."""

import itertools
import json
import re

import pytest
from axe_playwright_python.sync_playwright import Axe
from cluster import Cluster, license_sets, run
from playwright.sync_api import expect

# It would add an image and cause a console message if it became markup anywhere.
TYPED = "<img src=x onerror=console.log(1)>\"'&"
PAGES = {
    "overview": ("/", {}),
    "wall": ("/", {"wall": 1}),
    "features": ("/features", {}),
    "feature": ("/feature", {"name": "asr.tier2"}),
    "tenants-without-policy": ("/tenants", {}),
    "nodes": ("/nodes", {}),
    "node": ("/node", {"id": 1}),
    "sets": ("/sets", {"site": "west"}),
    "engines": ("/engines", {}),
    "denials": ("/denials", {"feature": "asr.tier2"}),
    "usage": ("/usage", {"range": "hour"}),
    "usage-of-feature": ("/usage", {"feature": "asr.tier2", "range": "hour"}),
    "billed": ("/usage", {"show": "billed"}),
    "capacity": ("/capacity", {}),
    "surplus": ("/capacity", {"show": "surplus", "range": "year"}),
    "events": ("/events", {}),
    "diagnostics": ("/diagnostics", {}),
    "vendor": ("/vendor", {}),
    "people": ("/people", {}),
    "settings": ("/settings", {}),
    "change": ("/change", {"what": "remove", "of": 2}),
}
QUICK = ("operator", "dark", True)
KINDS = [
    pytest.param(*kind, marks=[] if kind == QUICK else pytest.mark.full)
    for kind in itertools.product(["viewer", "operator", "admin"], ["light", "dark"], [True, False])
]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    """A node of a cluster in which every page has something to show."""
    cluster = Cluster(tmp_path_factory.mktemp("pages"), 3)
    try:
        cluster.form()
        cluster.install(license_sets(), customer=TYPED)
        east, west, central = cluster.nodes
        give_name(cluster, "typed", "engine", TYPED)
        cluster.engine(east, "asr.tier1=31", "tts.emma=12")
        cluster.engine(west, "asr.tier2=6", holder="typed")
        central.as_engine("checkout", "asr.tier2", holder="typed", check=False)
        east.command("set", "place", "backup", "--activate", "manual", "--reason", TYPED)
        east.command("node", "remove", "2", "--reason", TYPED, holder="viewer", check=False)
        east.command("dashboard", "invite", TYPED, "--for", "1d")
        for _ in range(2):
            east.command("doctor", "--all", check=False)
        yield east
    finally:
        cluster.end()


def give_name(cluster, holder, role, name):
    """Makes a certificate as a company's authority would, which allows any name."""
    files = cluster.certificates
    own = ["-keyout", files / f"{holder}-key.pem", "-out", files / f"{holder}.pem"]
    authority = ["-CA", files / "ca.pem", "-CAkey", files / "ca-key.pem"]
    key = ["-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    subject = ["-subj", f"/CN={holder}"]
    escaped = name.replace('"', '\\"').replace("'", "\\'")
    role = ["-addext", f"subjectAltName=URI:leasehold://role/{role}/{escaped}"]
    leaf = ["-addext", "basicConstraints=CA:FALSE"]
    run("/usr/bin/env", "openssl", "req", "-x509", *own, *authority, *key, *subject, *role, *leaf)


def violations(page):
    found = Axe().run(page).response["violations"]
    return [(it["id"], [node["html"] for node in it["nodes"][:3]]) for it in found]


def is_too_wide(page):
    return page.evaluate("document.documentElement.scrollWidth > window.innerWidth")


@pytest.mark.parametrize(("role", "scheme", "has_script"), KINDS)
def test_each_page_is_accessible_quiet_and_alone(node, sign_in, role, scheme, has_script):
    person = sign_in(node, role, color_scheme=scheme, java_script_enabled=has_script)
    # axe-core is a script itself. So it examines the page in a browser that lacks only ours.
    examiner = person if has_script else sign_in(node, role, color_scheme=scheme)
    if not has_script:
        examiner.context.route(
            "**/*.js*", lambda route: route.fulfill(content_type="text/javascript")
        )
    for name, (path, fields) in PAGES.items():
        assert person.open(path, **fields).status == 200
        person.sees("with numbers up to", within="#source")
        expect(person.page.locator("#live img, #live script")).to_have_count(0)
        assert not re.search(r"`|\b[Nn]odes? \d", person.page.inner_text("#live")), name
        if role == "admin" and has_script:
            person.screenshot(f"{name}-{scheme}")
        if not has_script:
            examiner.open(path, **fields)
        assert violations(examiner.page) == [], name
    assert (person.messages, person.foreign) == ([], [])


def test_each_page_of_the_menu_is_examined(node, sign_in):
    links = sign_in(node).page.locator("#menu a")
    paths = set(links.evaluate_all("links => links.map(link => link.pathname.split('/').pop())"))
    assert paths and paths <= {path[1:] for path, _ in PAGES.values()}


@pytest.mark.full
@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_the_pages_before_a_sign_in_are_accessible(node, sign_in, scheme):
    person = sign_in(node, color_scheme=scheme)
    person.press("Sign out")
    for name, url in [("signed-out", person.origin + "/"), ("sign-in", node.link())]:
        person.page.goto(url)
        person.screenshot(f"{name}-{scheme}")
        assert violations(person.page) == [], name


@pytest.mark.full
def test_a_phone_opens_the_menu_without_script(node, sign_in):
    person = sign_in(node, viewport={"width": 360, "height": 640}, java_script_enabled=False)
    expect(person.page.locator("#menu")).to_be_hidden()
    person.press("Menu")
    person.go_to("Settings")
    label = person.page.locator("#cluster-label").inner_text()
    expect(person.page).to_have_title(re.compile(f"^Settings.* · {label} · Leasehold"))


def test_engines_are_sorted_by_name_and_found_by_a_part_of_it(node, sign_in):
    person = sign_in(node, "viewer")
    first_client = person.page.locator("#table-clients td").first
    for fields, client in [({}, TYPED), ({"order": "units"}, "ivr-1"), ({"client": "VR"}, "ivr-1")]:
        person.open("/engines", **fields)
        expect(first_client).to_have_text(client)
    expect(person.page.locator("#choices-feature [value='tts.emma']")).to_be_attached()


@pytest.mark.full
def test_the_report_has_tables_and_its_bytes_stay_open(node, sign_in):
    person = sign_in(node, "viewer")
    person.open("/vendor")
    person.page.get_by_text("Show all").click()
    person.sees_no(person.page.locator("#source").inner_text())
    report = json.loads(person.page.locator("details[open] pre").inner_text())
    fields = person.page.locator("#table-fields code").all_inner_texts()
    assert set(fields) == set(report) - {"usage", "days", "nodes"}
    person.sees(report["nodes"][0]["version"], within="#table-machines")


def test_no_page_is_wider_than_a_phone(node, sign_in):
    person = sign_in(node, viewport={"width": 320, "height": 640})
    for name, (path, fields) in PAGES.items():
        person.open(path, **fields)
        person.screenshot(f"{name}-phone")
        assert not is_too_wide(person.page), name


def test_a_phone_shows_the_columns_that_matter(node, sign_in):
    person = sign_in(node, viewport={"width": 390, "height": 844})
    for name, table, column in [
        ("overview", "features", "Free"),
        ("features", "features", "Free"),
        ("denials", "sets", "Free"),
        ("denials", "denials", "Wanted"),
        ("surplus", "features", "Spare"),
        ("billed", "totals", "Counted"),
        ("change", "differences", "Afterwards"),
        ("events", "entries", "Action"),
    ]:
        path, fields = PAGES[name]
        person.open(path, **fields)
        frame = person.page.locator(f"#table-{table}")
        outer, header = frame.bounding_box(), frame.locator("th", has_text=column).bounding_box()
        assert header["x"] + header["width"] <= outer["x"] + outer["width"], (name, column)
    expect(frame.get_by_text(f"Reason: {TYPED}").first).to_be_visible()


@pytest.mark.parametrize(("width", "height"), [(1920, 1080), (1366, 768)])
def test_the_wall_screen_needs_no_scrolling(node, sign_in, width, height):
    person = sign_in(node, "viewer", viewport={"width": width, "height": height})
    person.open("/", wall=1)
    assert person.page.evaluate("document.documentElement.scrollHeight") <= height


def test_the_command_under_explain_asks_the_same_question(node, sign_in):
    person = sign_in(node, "viewer")
    person.open("/denials", feature="tts.emma", units=41, site="west", client="ivr 1")
    person.sees("leasehold explain tts.emma --units 41 --site west --client 'ivr 1'")


def test_a_click_on_a_client_selects_no_longer_name(one_node, sign_in):
    node = one_node.nodes[0]
    give_name(one_node, "ivr", "engine", "ivr")
    one_node.engine(node, "asr.tier1=3", "tts.emma=2", holder="ivr")
    one_node.engine(node, "asr.tier1", holder="ivr-2")
    person = sign_in(node, "viewer")
    person.open("/engines")
    person.page.get_by_role("link", name="ivr", exact=True).click()
    person.sees("asr.tier1 and 1 more", within="#table-holders")
    person.sees_no("ivr-2")


def test_what_people_typed_appears_as_text(node, sign_in):
    person = sign_in(node, "viewer")
    for path, fields, within in [
        ("/", {}, "#needs-you"),
        ("/engines", {}, "#table-clients"),
        ("/engines", {"processes": "yes"}, "#table-holders"),
        ("/feature", {"name": "asr.tier2"}, "#who-holds-it"),
        ("/denials", {}, "#last-denials"),
        ("/events", {}, "#events"),
        ("/events", {}, "#audit-trail"),
        ("/people", {}, "#sessions-and-links"),
        ("/vendor", {}, "#entitlement"),
        ("/change", {"what": "drain", "of": TYPED}, "h1"),
    ]:
        person.open(path, **fields)
        person.sees(TYPED, within=within)
    for path in ["/engines", "/denials", "/usage", "/capacity"]:
        person.open(path, feature=TYPED)
        expect(person.page.get_by_label("Feature").first).to_have_value(TYPED)
        # The stream sends the same text again.
        person.sees_no(person.page.locator("#source").inner_text())
        expect(person.page.locator("#live img")).to_have_count(0)
    assert (person.messages, person.foreign) == ([], [])


def test_a_change_can_be_made_by_keyboard_and_without_script(node, sign_in):
    person = sign_in(node, "operator", java_script_enabled=False)

    def tab_to(selector):
        for _ in range(60):
            person.page.keyboard.press("Tab")
            if person.page.locator(f"{selector}:focus").count():
                return
        pytest.fail(f"the keyboard does not reach {selector}")

    person.open("/nodes")
    for change in ["Drain central", "Resume central"]:
        tab_to(f"a:has-text('{change}')")
        person.page.keyboard.press("Enter")
        person.sees("What it will do")
        tab_to("[name=reason]")
        person.page.keyboard.type("new switches\n")
        person.sees(f"Done: {change}", within="#done")


def test_a_viewer_sees_previews_and_they_leave_no_audit_entry(node, sign_in):
    def recorded_changes():
        entries = node.ask("audit", "--limit", 1000)["entries"]
        return [entry for entry in entries if entry["action"] != "SignIn"]

    last_change = recorded_changes()[-1]
    person = sign_in(node, "viewer")
    person.go_to("Sites and nodes")
    person.follow("Drain west… (needs the role operator)")
    person.sees("nothing is granted at west", within="#what-it-will-do")
    person.sees("You may not do this")
    person.go_to("Vendor")
    renewal = node.cluster.entitlement(license_sets().replace("units = 40", "units = 30"))
    person.page.get_by_label("A new entitlement").set_input_files(renewal)
    person.press("Show what it changes")
    person.sees("set productionunits of tts.emma4030")
    expect(person.page.get_by_label("Reason")).to_have_count(0)
    assert recorded_changes()[-1] == last_change


def test_a_live_page_keeps_the_focus_and_what_is_typed(node, sign_in):
    person = sign_in(node, "viewer")
    person.open("/engines")
    field = person.page.get_by_label("Client name")
    field.press_sequentially("iv")
    node.as_engine("checkout", "asr.tier1", holder="ivr-2")
    person.sees("ivr-2", within="#table-clients")
    person.page.keyboard.type("r-2\n")
    person.sees_no("ivr-1", within="#table-clients")
    expect(field).to_have_value("ivr-2")


@pytest.mark.full
def test_more_tabs_than_a_browser_has_connections_stay_live(node, sign_in):
    person = sign_in(node, "viewer")
    tabs = [person.context.new_page() for _ in range(8)]
    for tab in tabs:
        tab.goto(person.origin + "/nodes")
    for tab in tabs:
        source = tab.locator("#source")
        expect(source).not_to_have_text(source.inner_text())
        expect(tab.locator("#stale")).to_be_empty()
