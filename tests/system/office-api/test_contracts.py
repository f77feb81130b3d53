"""Mistakes, mergers and goodbyes, and a database that goes back in time."""

import html
import os
import re
import subprocess
from pathlib import Path

import requests
from cluster import until
from license_node import license_set, order, unique, units
from test_secrets import sign_in


def test_an_order_is_undone_once_and_keeps_later_ones(node, installation):
    orders = f"{installation}/orders"
    first = node.get(installation)
    mistakes = [
        order(sets=[license_set(500, starts="2080-01-01")], contact_days=90),
        order(units=units(2000)),
        order(units=units(5)),
    ]
    for mistake in mistakes:
        node.post(orders, mistake)
    undos = [order(undo=mistake["reference"], accept_losses=True) for mistake in mistakes]
    assert node.fail("POST", orders, undos[0]) == (409, "undo")
    assert node.fail("POST", orders, undos[1] | {"accept_losses": False}) == (409, "accept_losses")
    node.post(orders, undos[1])
    assert [each["features"][0]["units"] for each in node.get(installation)["sets"]] == [205, 505]
    assert node.fail("POST", orders, undos[1] | {"reference": unique()}) == (409, "undo")
    for undo in [undos[2], undos[0], undos[0]]:
        node.post(orders, undo)
    last = node.get(installation)
    assert (last["sets"], last["contact_days"]) == (first["sets"], first["contact_days"])


def test_an_ended_installation_has_no_sets_and_no_codes(node, installation):
    node.post(f"{installation}/codes", {"spare": True})
    goodbye = order(end=True, accept_losses=True)
    node.post(f"{installation}/orders", goodbye)
    ended = node.get(installation)
    assert (ended["sets"], ended["codes"]) == ([], [])
    assert ended["problems"] == ["the installation has ended"]
    node.command(
        "order", "place", ended["id"], "--reference", unique(), "--undo", goodbye["reference"]
    )
    assert node.get(installation)["sets"]


def test_a_merger_leaves_each_customers_part_of_a_closed_statement(node):
    buyer = node.add_installation()["customer_id"]

    def parts():
        return [node.get("/statements/2025-01", customer_id=each)["rows"] for each in (1, buyer)]

    before = parts()
    assert before[0]
    assert node.fail("PATCH", "/installations/1", {"customer_id": buyer}) == (409, "name")
    moved = node.succeed("PATCH", "/installations/1", {"customer_id": buyer, "name": "bought"})
    assert (moved["customer_id"], moved["name"]) == (buyer, "bought")
    assert parts() == before


def test_a_near_duplicate_and_a_misspelled_legacy_feature_get_warnings(node):
    assert "warnings" not in node.post("/customers", {"name": "Big Bank"})
    twin = node.post("/customers", {"name": "Big-Bank"})
    assert "Big Bank" in twin["warnings"][0]
    legacy = order(sets=[license_set(features=[{"feature": "asr.teir1", "units": 1}])])
    added = node.post("/installations", {"customer_id": twin["id"], "name": "a", "legacy": legacy})
    assert "Similar: asr.tier1" in added["warnings"][0]


def test_numbers_jump_after_a_restore_or_the_promotion_of_a_standby(node):
    def numbers():
        added = node.add_installation()
        return [added["id"], added["customer_id"], node.all("/events")[-1]["number"]]

    def readiness():
        return requests.get(f"http://{node.host}:27501/readyz").status_code

    before = numbers()
    node.post(f"/installations/{before[0]}/codes", {})
    if node.postgres:
        pg_ctl = Path(os.environ["LICENSE_NODE_TEST_PG_CTL"])
        signal = pg_ctl.parent / "server/data/standby.signal"
        signal.touch()
        os.chown(signal, signal.parent.stat().st_uid, -1)
        subprocess.run([pg_ctl, "restart"], check=True)
        until("only reads work", lambda: node.send("GET", "/clusters").ok and readiness() == 503)
        subprocess.run([pg_ctl, "promote"], check=True)
        until("the server is ready", lambda: readiness() == 200)
        assert "new timeline" in str(node.get("/installations/1")["problems"])
        assert "activation code void" in str(node.get(f"/installations/{before[0]}")["problems"])
        start_page = sign_in(node, "support").get(f"http://{node.host}:27502/").text
        assert "Customers who need a new activation code" in start_page
    else:
        node.command("restored")
        node.command("restored", "--confirm")
    first, second = numbers(), numbers()
    assert all(
        old + 100_000 < new < last for old, new, last in zip(before, first, second, strict=True)
    )


def test_staff_finds_moves_ends_and_undoes_in_the_pages(node, installation):
    browser, site = sign_in(node, "sales"), f"http://{node.host}:27502"
    number = node.get(installation)["id"]

    def submit(path, page, **typed):
        hidden = re.findall('type="hidden" name="(?!edit)(.*?)" value="(.*?)"', page.text)
        answer = browser.post(
            site + path, {name: html.unescape(value) for name, value in hidden} | typed
        )
        assert answer.ok, answer.text
        return answer

    node.post("/customers", {"name": "Ärztekasse Nord"})
    submit(
        "/move", browser.get(f"{site}/move?id={number}"), customer="Ärztekasse Nord", name="Kiel"
    )
    assert "Kiel" in browser.get(f"{site}/search?q=Ärztekasse").text
    for kind, typed, count in [
        ("end", {"reference": "bye"}, 0),
        ("undo", {"reference": "back", "undo": "bye"}, 1),
    ]:
        preview = submit("/order", browser.get(f"{site}/order?id={number}&what={kind}"), **typed)
        submit("/order", preview, accept_losses="yes")
        assert len(node.get(installation)["sets"]) == count


def test_one_order_renews_all_sets(node, installation):
    spare = license_set(name="spare", kind="backup", covers=["any"])
    node.post(f"{installation}/orders", order(sets=[spare]))
    dates = {"contract_end": "2095-12-31", "maintenance_until": "2095-12-31"}
    node.post(f"{installation}/orders", order(renew_all=dates))
    assert [it["contract_end"] for it in node.get(installation)["sets"]] == ["2095-12-31"] * 2
    listed = list(node.all(f"{installation}/orders"))[-1]
    assert listed["renew_all"] == dates
    assert listed["description"].startswith("all sets: contract until 2095-12-31")
