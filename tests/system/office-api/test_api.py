"""What a CRM and a billing system rely on."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import requests
from cluster import ROOT
from license_node import OPENAPI_FILE, OPERATIONS, ROLES, license_set, order, unique, units


def changes(node):
    return [event for event in node.all("/events") if event["actor"] != "server"]


def sold_units(node, installation):
    return node.get(installation)["sets"][0]["features"][0]["units"]


def test_the_openapi_file_is_served_and_has_each_route_with_its_method(node):
    assert requests.get(f"{node.url}/openapi.yaml").content == OPENAPI_FILE.read_bytes()
    source = (ROOT / "crates/cloud/license-node/src/portal/api/mod.rs").read_text()
    routes = re.findall(r'\(\s*"(/\S+)",\s+(\w+)\(', source)
    assert {(method.upper(), path) for path, method in routes} == set(OPERATIONS)


def test_each_route_admits_only_its_roles_and_each_change_names_its_token(node):
    bodies = {
        "addCustomer": {"name": unique()},
        "changeCustomer": {"contact": "Ada"},
        "addInstallation": {"customer_id": 1, "name": "lab"},
        "makeCode": {},
        "changeInstallation": {"name": "renamed"},
        "previewOrder": order(units=units(1)),
        "placeOrder": order(units=units(1)),
        "closeMonth": {"month": "2025-02"},
    }
    before, authors = len(changes(node)), []
    for (method, template), operation in OPERATIONS.items():
        name = operation["operationId"]
        month = "2025-03" if name == "previewStatement" else "2025-01"
        path = template.format(customer_id=1, installation=1, cluster=node.cluster, month=month)
        for token in [None, "lnt_wrong", *ROLES]:
            answer = node.send(method, path, bodies.get(name), token)
            if token in operation.get("x-roles", ROLES):
                assert answer.ok, (name, token, answer.text)
                authors += [f"token {token}"] if "x-roles" in operation else []
            else:
                assert answer.status_code == (403 if token in ROLES else 401), (name, token)
    assert [event["actor"] for event in changes(node)[before:]] == authors


def test_a_token_is_not_stored_and_works_until_it_expires_or_is_revoked(node):
    expiring, revoked = (
        node.command("token", "add", name, "--role", "viewer", "--days", 1) for name in "ab"
    )
    assert all(node.send("GET", "/clusters", token=token).ok for token in [expiring, revoked])
    node.command("backup", node.folder / "backup.db")
    assert revoked[4:].encode() not in (node.folder / "backup.db").read_bytes()
    node.sql("UPDATE tokens SET expires_at = expires_at - 86400 WHERE name = 'a'")
    node.command("token", "revoke", "b")
    for token, reason in [(expiring, "has expired"), (revoked, "revoked")]:
        answer = node.send("GET", "/clusters", token=token)
        assert answer.status_code == 401 and reason in answer.text
    assert re.search("a +viewer +expired", node.command("token", "list"))
    assert [event["kind"] for event in changes(node)[-2:]] == ["token_added", "token_revoked"]


def test_a_renamed_customer_is_found_by_its_external_id(node):
    added = node.post("/customers", {"name": "Bänk", "contact": "Ada", "external_id": "crm/7"})
    path = f"/customers/{added['id']}"
    for _ in range(2):
        node.succeed("PATCH", path, {"name": "銀行", "contact": "Ada"})
    assert [event["kind"] for event in changes(node)[-2:]] == ["customer_saved", "customer_renamed"]
    assert node.all("/customers", external_id="crm/7") == [added | {"name": "銀行"}]
    assert node.fail("POST", "/customers", {"name": "銀行"}) == (409, "name")
    taken = {"name": "Half", "external_id": "crm/7"}
    assert node.fail("PATCH", "/customers/1", taken) == (409, "external_id")
    assert node.all("/customers", name="Half") == []
    assert node.succeed("PATCH", path, {"external_id": None})["external_id"] is None


def test_an_order_is_placed_once_and_each_retry_gets_the_first_answer(node, installation):
    path, body = f"{installation}/orders", order(units=units(5))
    with ThreadPoolExecutor(8) as pool:
        answers = list(pool.map(lambda _: node.send("POST", path, body), range(8)))
    node.add_cluster(node.get(installation)["id"])
    assert node.post(path, order(units=units(1)))["delivery"] == "next_report"
    answers.append(node.send("POST", path, body | {"remove": [], "units": units(5.0)}))
    assert {(it.status_code, it.text) for it in answers} == {(201, answers[0].text)}
    assert sum("Idempotent-Replayed" not in it.headers for it in answers) == 1
    for other in [{"units": units(6)}, {"contact_days": 90}]:
        assert node.fail("POST", path, body | other) == (409, "reference")
    assert node.fail("POST", "/installations/1/orders", body) == (409, "reference")
    assert sold_units(node, installation) == 206


def test_each_kind_of_loss_must_be_accepted(node):
    for loss in [
        {"units": units(-1)},
        {"remove": ["production"]},
        {"sets": [license_set(199)]},
        {"renew": [{"set": "production", "contract_end": "2089-12-31"}]},
        {"sets": [license_set(199, starts="2091-01-01", contract_end="2091-12-31")]},
        {"sets": [license_set(200, starts="2091-01-05", contract_end="2091-12-31")]},
    ]:
        path, body = f"/installations/{node.add_installation()['id']}", order(**loss)
        assert node.post(f"{path}/order-previews", body)["losses"], loss
        assert node.fail("POST", f"{path}/orders", body) == (409, "accept_losses"), loss
        node.post(f"{path}/orders", body | {"accept_losses": True})
        assert [it["serial"] for it in node.all(f"{path}/orders", limit=1)] == [1, 2]


def test_an_order_with_a_fingerprint_does_only_what_its_preview_showed(node, installation):
    first, second = order(units=units(1)), order(units=units(2))
    for body in [first, second]:
        body["fingerprint"] = node.post(f"{installation}/order-previews", body)["fingerprint"]
    assert node.post(f"{installation}/orders", first) == node.post(f"{installation}/orders", first)
    assert node.fail("POST", f"{installation}/orders", second) == (409, "fingerprint")
    assert sold_units(node, installation) == 201


def test_a_misspelled_feature_is_new_again_after_its_order_is_corrected(node, installation):
    typo = [license_set(name="typo", features=[{"feature": "asr.teir1", "units": 1}])]
    for change, is_new in [({"sets": typo}, False), ({"remove": ["typo"]}, True)]:
        node.post(f"{installation}/orders", order(accept_losses=True, **change))
        preview = node.post("/installations/1/order-previews", order(sets=typo))
        assert preview["lines"][-1].endswith("Similar: asr.tier1") == is_new


def test_a_retry_for_a_legacy_installation_leaves_its_code_valid(node):
    legacy = order(sets=[license_set()])
    added = node.post("/installations", {"customer_id": 1, "name": "old", "legacy": legacy})
    assert node.all("/installations", legacy="true") == [added]
    path, body = f"/installations/{added['id']}", order(units=units(1))
    first = node.post(f"{path}/orders", body)
    assert first["delivery"] == "migration" and first["code"]
    assert node.post(f"{path}/orders", body) == first | {"code": None}
    assert [event["kind"] for event in node.get(path)["events"]].count("code_made") == 1


def test_bad_input_gets_an_error_with_its_field_and_changes_nothing(node, installation):
    orders, old = f"{installation}/orders", {"customer_id": 1, "name": "older"}
    nul_reference = order(reference="\0", sets=[license_set()])
    before = changes(node)
    for path, body, *expected in [
        ("/customers", {}, 400, "name"),
        ("/customers", ["Bank"], 400, None),
        ("/customers", {"name": 7}, 400, "name"),
        ("/customers", {"name": "a", "mail": ""}, 400, "mail"),
        ("/customers", {"name": "a" * 121}, 422, "name"),
        ("/customers", {"name": "a", "contact": "\0"}, 422, "contact"),
        ("/customers", {"name": "a", "external_id": " "}, 422, "external_id"),
        ("/customers", {"name": "a" * (256 << 10)}, 413, None),
        ("/installations", {"customer_id": 999, "name": "main"}, 404, "customer_id"),
        (
            "/installations",
            {"customer_id": 1, "name": node.get("/installations/1")["name"]},
            409,
            "name",
        ),
        ("/installations", old | {"legacy": order(sets=[license_set(0)])}, 422, "legacy.sets"),
        ("/installations", old | {"legacy": nul_reference}, 422, "legacy.reference"),
        (f"{installation}/codes", {"days": 0}, 400, "days"),
        (f"{installation}/codes", {"days": 1, "spare": True}, 422, "days"),
        (f"{orders}?dry_run=true", order(units=units(1)), 400, "dry_run"),
        (orders, order(), 422, "sets"),
        (orders, nul_reference, 422, "reference"),
        (orders, order(sets=[license_set(starts="2027-02-30")]), 400, "sets[0].starts"),
        (orders, order(sets=[license_set(-1)]), 400, "sets[0].features[0].units"),
        (orders, order(units=[{"set": "a", "delta": 1}]), 400, "units[0].feature"),
        (orders, order(units=units(1, feature="cpa")), 409, "units"),
        (orders, order(units=units(1.5)), 400, "units[0].delta"),
        (orders, order(units=units(-201)), 409, "units"),
        (orders, order(units=units(2**63 - 1)), 422, "units"),
        (orders, order(renew=[{"set": "production"}]), 422, "renew[0]"),
        (orders, order(renew=[{"set": "production", "contract_end": "2019-01-01"}]), 422, "renew"),
        (orders, order(renew_all={}), 422, "renew_all"),
        (orders, order(remove=["other"]), 409, "remove"),
        (orders, order(contact_days=59), 422, "contact_days"),
        ("/events", {}, 405, None),
        ("/customers?limit=501", None, 400, "limit"),
        ("/customers?name=%00", None, 400, "name"),
        ("/usage?customer=1", None, 400, "customer"),
        ("/usage?month=2025-13", None, 400, "month"),
        ("/installations/one", None, 400, "installation"),
        ("/installations/999/orders", None, 404, "installation"),
        (f"/clusters/{unique()}", None, 404, "cluster"),
        ("/statements/2024-01", None, 404, "month"),
        ("/nothing", None, 404, None),
    ]:
        assert node.fail("GET" if body is None else "POST", path, body) == tuple(expected), path
    assert node.fail("POST", "/customers", data={"name": "a"}) == (415, None)
    for text, field in [('{"name": "a", "name": "b"}', "name"), ('{"name": "a"} {}', None)]:
        as_json = {"Content-Type": "application/json"}
        assert node.fail("POST", "/customers", data=text, headers=as_json) == (400, field)
    for month in ["2025-01", "2025-06", "2999-01"]:
        assert node.fail("POST", "/statements", {"month": month}, "billing") == (409, "month")
    assert changes(node) == before


def test_pages_have_each_item_once(node):
    added = node.add_installation()
    clusters = sorted(node.add_cluster(added["id"], features=17) for _ in range(3))
    for path in ["/customers", "/installations", "/clusters", "/usage", "/statements"]:
        assert node.all(path, limit=1) == node.get(path, limit=500)["items"], path
    assert [it["cluster"] for it in node.all("/clusters", installation=added["id"])] == clusters
    # The rows of two clusters fill a page.
    query = {"customer_id": added["customer_id"], "month": "2025-01"}
    assert node.get("/usage", **query)["next"] == clusters[1]
    assert [len(it["rows"]) for it in node.all("/usage", **query)] == [17 * 31] * 3
    first, *later = node.all("/events", installation=added["id"], limit=1)
    assert node.get("/events", after=first["number"])["items"][0] == later[0]


def test_a_statement_is_the_same_as_on_the_command_line(node):
    statement = node.get("/statements/2025-01")
    assert [row["recognitions"] for row in statement["rows"]] == [31]
    assert statement == json.loads(node.command("statement", "show", "2025-01", "--json"))
    csv = node.send("GET", "/statements/2025-01/csv").text
    assert csv.splitlines() == node.command("statement", "show", "2025-01", "--csv").splitlines()
    other = node.add_installation()["customer_id"]
    assert node.get("/statements/2025-01", customer_id=other)["rows"] == []


def test_an_unlimited_autonomy_is_a_word_and_its_holders_are_listed(node, installation):
    orders = f"{installation}/orders"
    wrong = order(sets=[license_set(home="east", autonomy_s="forever")])
    assert node.fail("POST", orders, wrong) == (400, "sets[0].autonomy_s")
    node.post(orders, order(sets=[license_set(home="east", autonomy_s="unlimited")]))
    for document in [node.get(installation), node.all(orders)[-1]]:
        assert document["sets"][0]["autonomy_s"] == "unlimited"
    node.sql(f"INSERT INTO holders VALUES ('{node.cluster}', '7', 900, 1)")
    holders = node.get(f"/clusters/{node.cluster}")["holders"]
    assert holders == [{"node": 7, "silent_seconds": 900, "gone": True}]
