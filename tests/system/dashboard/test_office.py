"""The License Node's pages, as the vendor's sales, support and billing use them."""

import collections
import concurrent.futures
import contextlib
import json

import pytest
from cluster import Cluster, in_days, license_sets
from office import PORTS, ROLES, Office, Staff, hidden
from playwright.sync_api import expect
from test_pages import TYPED

LOOKS = {
    "wide": {},
    "phone": {"color_scheme": "dark", "viewport": {"width": 375, "height": 700}},
}


@contextlib.contextmanager
def running_office(folder):
    with contextlib.ExitStack() as stack:
        cluster = Cluster(folder, 1)
        stack.callback(cluster.end)
        cluster.form()
        office = Office(cluster)
        stack.callback(office.proxy.stop)
        office.start()
        yield office


@pytest.fixture
def office(tmp_path):
    with running_office(tmp_path) as office:
        yield office


@pytest.fixture(scope="module")
def bank(tmp_path_factory):
    """An office in which installation 1 has licenses. The tests without a browser share it."""
    with running_office(tmp_path_factory.mktemp("bank")) as office:
        add_bank(office)
        yield office


def add_bank(office):
    sets = office.folder / "sets.toml"
    sets.write_text(license_sets(end="2098-12-31"))
    office.command("customer", "keep", "Ärzte Bank", "--contact", "none")
    office.command("installation", "add", "--customer", "Ärzte Bank")
    office.command("order", "place", 1, "--reference", "first", "--sets", sets)


@pytest.fixture
def staff(browser, office):
    people = []

    def sign_in(role, look=None):
        options = LOOKS.get(look, {}) | {"ignore_https_errors": True}
        people.append(Staff(browser, office, role, office.proxy, **options))
        people[-1].look = look
        return people[-1]

    yield sign_in
    for person in people:
        person.context.close()
        assert person.foreign == []
        assert [it for it in person.messages if "responded with a status of 4" not in it] == []


@pytest.mark.parametrize(
    "look", [None, *(pytest.param(it, marks=pytest.mark.full) for it in LOOKS)]
)
def test_a_sale_reaches_a_real_cluster_and_is_billed(office, staff, look):
    node, sales = office.cluster.nodes[0], staff("sales", look)
    [cookie] = sales.context.cookies()
    assert cookie["secure"] and cookie["httpOnly"]
    code = sell(sales)
    support = staff("support", look)
    enroll_by_files(support, node, code)
    office.cluster.engine(node, "asr.tier1=200").die()

    sales.open("/code", id=1)
    sales.examine("code-warning", f"Cluster {office.cluster.id} runs this installation")
    sales.field("The code may retire").evaluate("box => box.required = false")
    sales.press("Make the code")
    sales.sees("Nothing was changed")
    month = add_history(office)
    support.go_to("Attention")
    for section in ["#silent-clusters", "#flagged-clusters", "#contracts-that-end"]:
        support.sees(TYPED, within=section)
    support.examine("attention", "fork")
    support.fill({"Name": office.cluster.id[:8]}, "Search")
    support.follow("main")
    support.sees(TYPED, within="#clusters")
    support.examine("installation", "Recognitions per day")
    support.follow("fork")
    support.examine("flags", "was copied")
    support.field("The cause").check()
    support.press_twice("Clear the flags")
    support.go_to("Events")
    support.examine("events", "Cleared the flag")

    close_month(office, staff("billing", look), month)
    assert [it for it in office.events() if it[1] != "signed_in"] == [
        ("sales", "customer_saved"),
        ("sales", "installation_added"),
        ("sales", "order_placed"),
        ("sales", "code_made"),
        ("support", "cluster_enrolled"),
        ("support", "report_file_answered"),
        ("support", "flag_cleared"),
        ("billing", "statement_closed"),
    ]


def sell(sales):
    sales.go_to("Customers")
    sales.fill({"Customer's name": "x" * 121, "Contact": "</textarea>" + TYPED}, "Add the customer")
    sales.is_rejected("Customer's name", "x" * 121, "at most 120")
    sales.examine("search", "No customer")
    sales.fill({"Customer's name": TYPED})
    sales.press_twice("Add the customer")
    sales.examine("customer", "</textarea>" + TYPED)
    sales.press_twice("Add the installation")
    sales.follow("Place an order")
    sales.follow("New set")
    dates = {"Last day": in_days(40), "Maintenance": in_days(40)}
    sales.fill({"Order reference": TYPED, "Features": "asr.tier1 2oo"} | dates, "Preview")
    sales.is_rejected("Features", "asr.tier1 2oo", "whole number")
    sales.examine("order", "New set")
    sales.fill({"Features": "asr.tier1 200\ntts.emma\t100"}, "Preview")
    sales.examine("preview", "asr.tier1: 0 → 200 units")
    sales.press_twice("Place the order")
    sales.follow("Make an activation code")
    sales.press_twice("Make the code")
    code = sales.page.locator("pre").inner_text()
    sales.page.reload()
    sales.sees(code)
    return code


def enroll_by_files(support, node, code):
    support.open("/installation", id=1)
    node.command("cloud", "enroll", code)
    node.command("cloud", "keys", support.download("Download the key set"))
    node.command("cloud", "export", node.folder / "report")
    support.field("Report file").set_input_files(node.folder / "node.toml")
    support.press("Answer the report")
    support.sees("not a valid report")
    support.field("Report file").set_input_files(node.folder / "report")
    support.press_twice("Answer the report")
    support.examine("reply", f"{node.cluster.id} is accepted")
    node.command("cloud", "import", support.download("Download the reply"))


def add_history(office):
    """Gives the cluster usage, a flag and nine days of silence. Returns the last month."""
    days = "".join(
        f"INSERT INTO days SELECT id, series, '{in_days(-ago)}', 'asr.tier1', 'production', "
        f"{900 + ago % 7 * 130}, 0, 0 FROM clusters;"
        for ago in range(9, 70)
    )
    versions = TYPED.replace("'", "''")
    office.sql(f"""{days}
        INSERT INTO usage SELECT cluster, series, feature, kind, sum(recognitions), 0, 0 FROM days
            GROUP BY 1, 2, 3, 4;
        INSERT INTO flags SELECT id, 'fork', last_contact_at, last_contact_at FROM clusters;
        UPDATE series SET last_at = last_at - 9 * 86400;
        UPDATE clusters SET last_contact_at = last_contact_at - 9 * 86400, last_via = 'http',
            versions = '{versions}';""")
    return last_month()


def last_month():
    return f"{in_days(-in_days(0).day):%Y-%m}"


def close_month(office, billing, month):
    billing.go_to("Statements")
    billing.press("Preview")
    billing.examine("statement", TYPED)
    billing.fill({"Customer": "nobody"}, "Filter")
    billing.sees("None.", within="#usage")
    billing.sees_no(f"Close {month}")
    billing.follow("Preview all customers")
    billing.sees(f"Billing begins with {month}")
    agree_to_close(billing, month)
    billing.press_twice(f"Close {month}")
    billing.go_to("Statements")
    billing.examine("statements", month)
    printed = [office.command("statement", "show", month, it) for it in ["--csv", "--json"]]
    assert billing.download("CSV").read_text().strip() == printed[0]
    assert json.loads(billing.download("JSON").read_text()) == json.loads(printed[1])


def agree_to_close(billing, month):
    billing.field("I know").check()
    billing.field(f"{month} is the first").check()


@pytest.mark.full
def test_a_stale_page_erases_no_change_of_a_colleague(office, staff):
    ann, bob = staff("sales", "wide"), staff("sales", "wide")
    add_from_stale_pages(office, ann, bob)
    edit_from_stale_pages(ann, bob)
    code = sell_from_stale_pages(ann, bob)
    serve_from_stale_pages(office, staff("support", "wide"), staff("support", "wide"), code)
    bill_from_stale_pages(office, staff("billing", "wide"), staff("billing", "wide"))
    ann.press_twice("Sign out")
    ann.sees("You have signed out")
    ann.page.goto(office.link("sales", office.proxy.url))
    ann.press_twice("Sign in")
    ann.sees(Staff.START_PAGE)
    kinds = collections.Counter(kind for _, kind in office.events())
    assert {kind: count for kind, count in kinds.items() if count > 1} == {
        "signed_in": 7,
        "customer_saved": 3,
        "installation_changed": 2,
        "report_file_answered": 2,
        "flag_cleared": 2,
    }


def both_open(people, path, **fields):
    for person in people:
        person.open(path, **fields)


def is_stale(person, reason):
    person.sees(reason, within="#nothing-was-changed")


def add_from_stale_pages(office, ann, bob):
    both_open([ann, bob], "/search")
    ann.fill({"Customer's name": "Bank"}, "Add the customer")
    ann.sees("Your change is saved", within="body")
    bob.fill({"Customer's name": "Bank", "Contact": "Bob"}, "Add the customer")
    bob.is_rejected("Customer's name", "Bank", "already")
    both_open([ann, bob], "/customer", id=1)
    ann.press("Add the installation")
    ann.sees("Bank, main")
    bob.press("Add the installation")
    bob.is_rejected("Installation's name", "main", "already")
    office.command("customer", "keep", "Group", "--contact", "none")


def edit_from_stale_pages(ann, bob):
    both_open([ann, bob], "/customer", id=1)
    ann.fill({"Contact": "Eve\n" + TYPED})
    ann.press_twice("Save")
    bob.fill({"External id": "CRM-1"}, "Save")
    is_stale(bob, "The customer has changed")
    bob.examine("stale-customer", f"Meanwhile, “Contact” was set to “Eve, {TYPED}”")
    bob.press("Save")
    bob.sees("Your change is saved", within="body")
    expect(bob.field("Contact")).to_have_value("Eve\n" + TYPED)
    expect(bob.field("External id")).to_have_value("CRM-1")

    both_open([ann, bob], "/move", id=1)
    ann.fill({"Customer's name": "Group"})
    ann.press_twice("Save")
    bob.fill({"Installation's name": "east"}, "Save")
    is_stale(bob, "moved or renamed")
    bob.press("Save")
    bob.sees("Group, east")


def sell_from_stale_pages(ann, bob):
    both_open([ann, bob], "/order", id=1, what="new")
    for person, units in [(ann, 200), (bob, 300)]:
        fields = {"Order reference": units, "Features": f"asr.tier1 {units}"}
        person.fill(fields | {"Last day": in_days(40), "Maintenance": in_days(40)}, "Preview")
        person.sees("The order is not placed yet")
    ann.press("Place the order")
    ann.sees("Order 200 is placed")
    bob.press("Place the order")
    is_stale(bob, "has changed meanwhile")

    both_open([ann, bob], "/code", id=1)
    ann.press("Make the code")
    code = ann.page.locator("pre").inner_text()
    bob.press("Make the code")
    is_stale(bob, "A code was made")
    bob.sees("replaces the unused one")
    return code


def serve_from_stale_pages(office, ann, bob, code):
    node = office.cluster.nodes[0]
    bob.open("/installation", id=1)
    enroll_by_files(ann, node, code)
    bob.field("Report file").set_input_files(node.folder / "report")
    bob.press("Answer the report")
    bob.sees("gets the same reply")

    add_history(office)
    ann.open("/flags", cluster=office.cluster.id)
    office.sql("INSERT INTO flags SELECT cluster, 'clone', first_at, last_at FROM flags")
    bob.open("/flags", cluster=office.cluster.id)
    for person in [ann, bob]:
        person.field("The cause").check()
    ann.press("Clear the flags")
    is_stale(ann, "The flags have changed")
    ann.field("The cause").check()
    ann.press("Clear the flags")
    ann.sees("Your change is saved", within="body")
    bob.press("Clear the flags")
    is_stale(bob, "The flags have changed")


def bill_from_stale_pages(office, ann, bob):
    month = last_month()
    ann.open("/statement", month=month)
    office.sql("UPDATE usage SET recognitions = recognitions + 7")
    bob.open("/statement", month=month)
    for person in [ann, bob]:
        agree_to_close(person, month)
    ann.press(f"Close {month}")
    is_stale(ann, "The statement has changed")
    ann.examine("first-statement", "Billing begins")
    agree_to_close(ann, month)
    ann.press(f"Close {month}")
    ann.sees("Closed on")
    bob.press(f"Close {month}")
    is_stale(bob, "are closed")

    office.command("customer", "rename", "Group", 'Ärzte "A/B"; C')
    bob.fill({"Customer": "grou"}, "Filter")
    bob.sees("Group, east", within="#usage")
    with bob.page.expect_download() as download:
        bob.follow("Download CSV")
    assert download.value.suggested_filename == f"statement-{month}-Ärzte-A-B-C-2.csv"
    office.command("customer", "rename", "Bank", "Group")
    bob.fill({"Customer": "Group"}, "Filter")
    bob.examine("former-name", "was the name of")
    bob.follow("Ärzte")
    bob.sees("Group, east", within="#usage")


@pytest.mark.full
def test_each_kind_of_order_reaches_a_cluster_that_enrolls_online(office, staff):
    add_bank(office)
    sales = staff("sales", "wide")
    next_term = {"Last day": "2099-12-31", "Maintenance": "2099-12-31", "Features": "asr.tier2 3"}
    for kind, fields, effect, is_loss in [
        ("More or fewer units", {"asr.tier2": "+3"}, "4 → 7", False),
        ("Renew", {"Last day": "2099-06-30"}, "0 → 7", False),
        ("Change features", {"Features": "asr.tier2 7\ncpa 5"}, "cpa: 0 → 5", False),
        ("Renew with other units", next_term, "7 → 3", True),
        ("Remove", {}, "7 → 0", True),
        ("Days without contact", {"Days": 90}, "60 → 90", False),
    ]:
        sales.open("/order", id=1)
        sales.examine("order-kinds", "New set")
        sales.follow(kind)
        sales.fill({"Order reference": kind} | fields, "Preview")
        sales.press("Back to the form")
        sales.examine(f"form-{kind}".replace(" ", "-"), kind)
        sales.press("Preview")
        sales.examine(f"preview-{kind}".replace(" ", "-"), effect)
        if is_loss:
            sales.field("I accept").check()
        sales.press("Place the order")
        sales.examine("placed", f"Order {kind} is placed")

    wrong = license_sets().replace("units = 100", "unit = 300").strip()
    (office.folder / "wrong.toml").write_text(wrong)
    sales.open("/order", id=1, what="file")
    sales.field("Sets file").set_input_files(office.folder / "wrong.toml")
    sales.fill({"Order reference": "file"}, "Preview")
    sales.is_rejected("Text of the sets file", wrong, "unknown field `unit`")
    sales.examine("sets-file", "line 8")
    sales.fill({"Text of": wrong.replace("unit =", "units =")}, "Preview")
    sales.press("Place the order")

    node, support = office.cluster.nodes[0], staff("support", "wide")
    support.open("/installation", id=1)
    support.follow("Make a spare code")
    support.press("Make the code")
    support.examine("code", "Copy the code")
    code = support.page.locator("pre").inner_text()
    node.command("cloud", "enroll", "--url", f"http://{office.cluster.vendor_address}", code)
    office.cluster.engine(node, "asr.tier1=300")
    support.press("Sign out")
    support.examine("signed-out", "You have signed out")
    support.page.goto(support.link)
    support.examine("sign-in", "Your link works once")
    support.press("Sign in")
    support.examine("refused", "The link is used")


def at_both_servers(request):
    with concurrent.futures.ThreadPoolExecutor() as pool:
        return list(pool.map(request, PORTS * 2))


def test_an_order_is_placed_once_and_only_as_it_was_shown(bank):
    cookie, token = bank.session("sales")

    def submit(form, port=PORTS[0]):
        return bank.request("/order", form, port=port, Cookie=cookie)

    fewer = {"token": token, "id": 1, "what": "units", "set": "production", "reference": "fewer"}
    form = bank.request("/order?id=1&what=units&set=production", Cookie=cookie)
    fewer |= {name: hidden(form, name) for name in ["serial", "customer"]}
    for typed in ["20", "-101", "-100", "+1.5"]:
        assert (
            'name="units:asr.tier1" aria-invalid' in submit(fewer | {"units:asr.tier1": typed}).text
        )
    fewer["units:asr.tier1"] = "-20"
    fewer["fingerprint"] = hidden(submit(fewer), "fingerprint")
    assert "Nothing was changed" in submit(fewer).text
    fewer["accept_losses"] = "yes"
    answers = at_both_servers(lambda port: submit(fewer, port).text)
    assert sorted("was placed already" in it for it in answers) == [False, True, True, True]
    assert submit(fewer | {"reference": "stale"}).status == 409
    assert bank.events().count(("sales", "order_placed")) == 1


def test_a_form_that_reaches_both_servers_at_once_makes_one_code(bank):
    cookie, token = bank.session("support")
    page = bank.request("/code?id=1", Cookie=cookie)
    form = {name: hidden(page, name) for name in ["id", "nonce", "fingerprint"]}
    form |= {"token": token, "days": 3}
    answers = at_both_servers(lambda port: bank.request("/code", form, port=port, Cookie=cookie))
    assert {it.status for it in answers} == {200} and len({it.text for it in answers}) == 1
    assert bank.events().count(("support", "code_made")) == 1


def test_each_form_needs_its_role(bank):
    forms = dict.fromkeys(["/search", "/customer", "/order"], ("sales",))
    forms |= dict.fromkeys(["/installation", "/flags"], ("support",))
    forms |= {"/code": ("sales", "support"), "/statement": ("billing",)}
    sessions = {role: bank.session(role) for role in ROLES}
    before = bank.events()
    for role, (cookie, token) in sessions.items():
        for path, roles in forms.items():
            status = bank.request(path, {"token": token, "id": 1}, Cookie=cookie).status
            assert status == (400 if role in roles else 403), (role, path)
    for path in forms.keys() - {"/flags"}:
        page = bank.request(f"{path}?id=1&what=new&month=2020-01", user="viewer")
        assert page.status == 200 and 'method="post"' not in page.text.split("<main")[1], path
    assert bank.events() == before


def test_a_form_needs_its_origin_and_token_with_both_ways_to_sign_in(bank):
    _, other_token = bank.session("sales")
    for way, who in [("link", {"Cookie": bank.session("sales")[0]}), ("proxy", {"user": "Sales"})]:
        form = {"name": way, "token": hidden(bank.request("/search", **who), "token")}
        assert bank.request("/search", form, Origin="https://other.example", **who).status == 403
        for token in ["", other_token]:
            assert bank.request("/search", form | {"token": token}, **who).status == 403
        assert bank.request("/search", form, port=PORTS[1], **who).status == 303
        assert bank.request("/search", form, **who).status == 409


def test_the_identity_header_counts_only_from_the_proxy_and_for_known_people(bank):
    assert bank.request("/", user="viewer").status == 200
    assert bank.request("/", user="stranger").status == 403
    forwarded = {"X-Forwarded-For": bank.identity_proxy}
    assert bank.request("/", user="viewer", source=bank.host, **forwarded).status == 401


def test_a_link_works_once_and_sessions_end(bank):
    bank.command("person", "add", "Ann", "--role", "viewer")
    link, old_link = (bank.link("ann", bank.proxy.url).split("=")[1] for _ in range(2))
    assert bank.request(f"/sign-in?link={link}").status == 200
    assert bank.request("/", Cookie=f"license-node={link}").status == 401
    statuses = at_both_servers(
        lambda port: bank.request("/sign-in", {"token": link}, port=port).status
    )
    assert sorted(statuses) == [303, 403, 403, 403]

    cookie, token = bank.session("ann")
    bank.request("/sign-out", {"token": token}, port=PORTS[1], Cookie=cookie)
    assert bank.request("/", Cookie=cookie).status == 401
    cookie, _ = bank.session("ann")
    bank.sql("UPDATE sign_ins SET expires_at = expires_at - 3600")
    assert bank.request("/sign-in", {"token": old_link}).status == 403
    bank.command("person", "add", "ann", "--role", "billing")
    assert "ann (billing)" in bank.request("/", Cookie=cookie).text
    bank.command("person", "remove", "ann")
    assert bank.request("/", Cookie=cookie).status == 401


def test_search_ignores_case_and_has_pages(bank):
    for text, is_found in [("%C3%A4rzte+BANK", True), ("first", True), ("1", True), ("%25", False)]:
        assert ("Ärzte" in bank.request(f"/search?q={text}", user="viewer").text) == is_found, text
    rows = ", ".join(f"('Shop {it}', '')" for it in range(30))
    bank.sql(f"INSERT INTO customers (name, contact) VALUES {rows}")
    for start, count in [(0, 25), (25, 5)]:
        page = bank.request(f"/search?q=shop&installations.from={start}", user="viewer").text
        assert (page.count(">Shop "), "Next installations" in page) == (count, start == 0)


def test_a_contract_needs_attention_until_it_has_a_successor(bank):
    bank.command("installation", "add", "--customer", "Ärzte Bank", "trial")
    successor = license_sets().replace("2020-01-01", str(in_days(21)))
    for name, sets in [("ends", license_sets(end=in_days(20))), ("renewed", successor)]:
        (bank.folder / name).write_text(sets)
        bank.command("order", "place", 2, "--reference", name, "--sets", bank.folder / name)
        assert ("Ärzte Bank, trial" in bank.request("/", user="viewer").text) == (name == "ends")


def test_bad_addresses_and_large_forms_are_rejected(bank):
    for path, status in [
        ("/installation?id=x", 400),
        ("/installation?id=99", 404),
        ("/order?id=1&what=units&set=none", 404),
        ("/search?q=%00", 400),
        ("/search?q=" + "x" * 2048, 414),
        ("/none", 404),
    ]:
        assert bank.request(path, user="viewer").status == status, path
    month = bank.request("/statement?month=May", user="viewer")
    assert month.status == 400 and 'aria-invalid="true" value="May"' in month.text
    assert bank.request("/search", {"name": "x" * 3088 * 1024}, user="sales").status == 413


@pytest.mark.full
def test_people_and_failed_sign_ins_have_rate_limits(office):
    assert [office.request("/none", user="viewer").status for _ in range(601)][-2:] == [404, 429]
    assert [office.request("/sign-in", {"token": "x"}).status for _ in range(61)][-2:] == [403, 429]
    assert office.request("/", user="sales").status == 200
