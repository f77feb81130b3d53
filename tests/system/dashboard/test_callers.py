"""The pages say what happened to callers, even if all nodes are healthy by now."""

import re

import pytest
from playwright.sync_api import expect


def test_lost_calls_come_first_with_their_client_and_reason(one_node, sign_in):
    node = one_node.nodes[0]
    engine = one_node.engine(node, "asr.tier1")
    person = sign_in(node, "operator")
    person.go_to("Engines")
    person.sees("ivr-11asr.tier1 (1)east", within="#table-clients")
    person.follow("ivr-1")
    person.sees(re.compile(r"ivr-1127\.0\.0\.1\d+\.\d+\.\d+"), within="#table-holders")
    person.sees_no("age counts from its arrival at its node")
    person.sees_all_well()

    node.as_engine("checkout", "asr.tier1=99999", holder="ivr-2", check=False)
    engine.die()
    # The receipt belongs to another client, so this renewal is denied for good.
    node.as_engine("renew", holder="ivr-2", input=engine.receipt, check=False)
    person.sees(re.compile("1 caller went without.*ivr-2.*NOT_ENTITLED"), within="#needs-you")
    lost_call = "1 running call lost its license for asr.tier1 (client ivr-2)"
    person.sees(lost_call, within="#health.bad")
    person.sees(lost_call, within=".incident:first-child")
    person.screenshot("callers-overview")
    person.follow("Lost calls")
    person.sees("ivr-2127.0.0.11 asr.tier1RECEIPT_INVALID", within="#lost-calls")
    person.open("/feature", name="asr.tier1")
    person.sees("Lost calls1", within="#last-24-hours")
    person.screenshot("callers-feature")


@pytest.mark.full
def test_an_outage_stays_on_the_overview_until_it_is_acknowledged(one_node, sign_in):
    node = one_node.nodes[0]
    person = sign_in(node, "operator")
    one_node.engine(node, "asr.tier1")
    person.sees("Checkouts granted1")
    node.command("node", "fence", node.id)
    person.sees("No node has been able to grant a license", within="#needs-you")
    node.command("node", "unfence", node.id)
    person.sees("Outage 1: no node could grant a license")
    person.follow("Acknowledge outage 1")
    person.screenshot("change-acknowledge")
    person.confirm("Acknowledge outage 1", "fenced by mistake")
    person.sees_no("Outage 1")
    person.open("/change", what="acknowledge", of=2)
    person.sees("There is no outage 2")
    person.open("/usage", feature="asr.tier1", range="hour")
    expect(person.page.locator("#table-outages tbody tr")).to_have_count(1)
    expect(person.page.locator(".chart .outage")).to_be_visible()
    person.screenshot("outage-usage")
