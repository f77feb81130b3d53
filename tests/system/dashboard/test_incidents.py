"""The twelve likeliest incidents. Each test breaks a real cluster, finds the cause on the pages,
does what they propose, and sees the end."""

import re
import shutil
import subprocess

import pytest
from cluster import PORTS, PROGRAMS, ROOT, Node, in_days, license_sets
from playwright.sync_api import expect

full = pytest.mark.full


def run_diagnostics(person):
    person.follow("Diagnostics")
    person.press("Run the checks")


@full
def test_a_silent_node_holds_units_until_it_is_fenced_as_powered_off(form_cluster, sign_in):
    cluster = form_cluster(3)
    leader, dead = cluster.leader(), cluster.followers()[0]
    home = f'kind = "production"\nhome = "{dead.site}"\nautonomy_s = 900'
    cluster.install(license_sets().replace('kind = "production"', home))
    cluster.engine(dead, "asr.tier1=5")
    person = sign_in(leader, "operator")
    dead.kill()
    person.sees(f"Node {dead.name} is down")
    person.sees(f"Node {dead.name} is down or isolated, and holds 146 units")
    person.screenshot("incident-01-silent-node")
    person.follow(f"Fence {dead.name} as powered off")
    person.confirm(f"Fence {dead.name} as powered off", "the rack has no power", typed=dead.name)
    person.go_to("Overview")
    person.sees(f"Node {dead.name} is fenced")
    person.sees(f"Site {dead.site} has been down")
    person.sees("Its nodes are fenced")
    person.sees_no("Start ")
    person.sees(f"Repair or replace node {dead.name}")
    person.sees_no("frozen", within=".map")
    cluster.engine(leader, "asr.tier1=90")
    dead.start()
    person.follow(f"Unfence {dead.name}")
    person.confirm(f"Unfence {dead.name}", "the power is back")
    person.sees(re.compile(f"{dead.name}{dead.site}upvoter"))


def test_a_site_is_down_and_its_backup_set_waits_for_an_operator(three_sites, sign_in):
    leader, dead = three_sites.leader(), three_sites.followers()[0]
    leader.command("set", "place", "backup", "--activate", "manual", "--reason", "policy")
    person = sign_in(leader, "operator")
    person.sees("Calls get licenses at all 3 sites.")
    person.sees("Survives 1 more node failure")
    person.sees(f"{leader.name} leader", within=f"#site-{leader.site}")
    person.sees_no("Drain")
    dead.kill()
    person.sees(f"Calls get licenses. Site {dead.site} is down.")
    person.sees(f"Site {dead.site} has been down")
    person.sees("If one more node fails, the cluster stops granting licenses")
    person.sees("The backup set backup waits for you to activate it.")
    expect(person.page.locator(".incident")).to_have_count(1)
    person.sees(
        re.compile(f"Last sign of life from {dead.name}.*declared down"), within=".timeline"
    )
    person.sees("down", within=f"#site-{dead.site}")
    person.sees("Survives no more node failures")
    person.screenshot("incident-02-site-down")
    person.follow("Activate backup")
    person.sees("asr.tier2610", within="#what-it-will-do")
    person.screenshot("change-activate")
    person.confirm("Activate backup", "the site is flooded")
    person.sees("last order by operator (the site is flooded)")
    dead.start()
    person.sees("Calls get licenses at all 3 sites.")
    person.follow("Return backup to standby")
    person.confirm("Return backup to standby", "the site is dry")
    person.sees("backupstandby", within="#backup-sets")
    person.go_to("Events and audit")
    person.sees(re.compile("Activate backup set .* is floodeddone"), within="#audit-trail")


@full
def test_a_feature_is_exhausted_until_a_backup_set_is_activated(one_node, sign_in):
    node = one_node.nodes[0]
    one_node.engine(node, "asr.tier2=6")
    assert node.as_engine("checkout", "asr.tier2", holder="ivr-2", check=False).returncode == 1
    person = sign_in(node, "operator")
    person.sees("1 caller went without asr.tier2 (client ivr-2)", within="#health.bad")
    person.sees("No unit of asr.tier2 is free: 6 of 6 are in use.")
    expect(person.page.locator(".incident")).to_have_count(1)
    person.sees(re.compile("Entitlement installed.*went without"), within=".timeline")
    person.screenshot("incident-03-exhausted")
    person.follow("Explain")
    person.sees("At east, the checkout is denied as EXHAUSTED")
    person.sees("no: not active")
    person.sees(re.compile("ivr-2.*6 of 6.*went without"), within="#last-denials")
    person.go_to("Overview")
    person.follow("Activate backup")
    person.confirm("Activate backup", "a campaign")
    person.go_to("Overview")
    person.sees_no("No unit of asr.tier2 is free")
    one_node.engine(node, "asr.tier2", holder="ivr-2")


@full
def test_a_node_is_cut_off_by_a_firewall(three_sites, sign_in):
    leader, cut = three_sites.leader(), three_sites.followers()[0]
    outside, inside = sign_in(leader, "operator"), sign_in(cut, "viewer")
    rules = f"""table inet cut {{ chain out {{ type filter hook output priority 0;
        ip daddr {cut.host} tcp dport {PORTS["peers"]} drop;
        meta skgid {cut.group} tcp dport {PORTS["peers"]} drop; }}; }}"""
    subprocess.run(["nft", "-f", "-"], input=rules, text=True, check=True)
    try:
        inside.sees("This node has no leader", within="#health")
        inside.sees("or else run the diagnostics, and repair the network")
        outside.sees(f"Node {cut.name} is down")
        run_diagnostics(outside)
        outside.sees(f"to {cut.name} at {cut.address('peers')}, step connection")
        outside.sees(re.compile(f"firewall.*{PORTS['peers']}"))
        outside.screenshot("incident-04-cut-off")
    finally:
        subprocess.run(["nft", "delete", "table", "inet", "cut"], check=True)
    inside.sees("Calls get licenses at all 3 sites.")
    outside.press("Run the checks")
    outside.sees(re.compile("failedpassed"), within="#compared-with-run-1")


@full
def test_there_is_no_leader_until_the_missing_nodes_are_started(three_sites, sign_in):
    leader, (left, other) = three_sites.leader(), three_sites.followers()
    person = sign_in(left, "viewer")
    leader.kill()
    other.kill()
    person.sees("This node has no leader", within="#health")
    person.sees("this node reaches 1 of 3 voting nodes, and needs 2")
    missing = sorted([leader, other], key=lambda node: node.id)
    person.sees(f"Start {missing[0].name}, {missing[1].name}, or else run the diagnostics")
    expect(person.page.locator(".incident")).to_have_count(1)
    expect(person.page.locator("#map-sites .good")).to_have_count(0)
    expect(person.page.locator("#map-sets")).to_have_css("filter", "grayscale(1)")
    expect(person.page.locator("#key-figures dl")).to_have_css("filter", "grayscale(1)")
    person.sees("Last update from a leader", within=".timeline")
    person.screenshot("incident-05-no-leader")
    for node in missing:
        node.start()
    person.sees("Calls get licenses at all 3 sites.")


@full
def test_a_leader_with_a_slow_disk_steps_down(three_sites, sign_in, tmp_path):
    library = tmp_path / "slow_sync.so"
    source = ROOT / "tests/system/cluster/tests/real/alerts/slow_sync.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source, "-ldl"], check=True)
    for node in three_sites.nodes:
        own = tmp_path / f"delay_ms.{node.id}"
        node.restart(environment={"LD_PRELOAD": str(library), "SLOW_SYNC_FILE": str(own)})
    slow = three_sites.leader()
    person = sign_in(three_sites.followers()[0], "operator")
    delay = tmp_path / f"delay_ms.{slow.id}"
    delay.write_text("130")
    person.sees(f"The disk of {slow.name} is slow")
    person.screenshot("incident-06-slow-disk")
    person.follow(f"Let {slow.name} step down")
    person.confirm(f"Let {slow.name} step down", "its disk is slow")
    person.sees(re.compile(f"{slow.name}{slow.site}upvoter"))
    delay.unlink()
    person.sees_all_well()


@full
def test_a_certificate_expires_soon_and_is_replaced(one_node, sign_in):
    node = one_node.nodes[0]

    def replace_certificate(days):
        for file in one_node.certificates.glob(f"{node.name}*"):
            file.unlink()
        # The certificate was issued 60 days ago. A short-lived one would cause no warning yet.
        issue = ["faketime", "-f", "-60d", PROGRAMS / "leasehold", "certs", "dev", "--add"]
        holder = ["--host", one_node.hosts, "--node", f"1={node.name}", "--days", str(60 + days)]
        subprocess.run([*issue, "--out", one_node.certificates, *holder], check=True)

    person = sign_in(node, "viewer")
    replace_certificate(5)
    person.sees(f"expires on {in_days(5)}.")
    person.follow("Certificates")
    person.sees("expires soon", within="#certificates")
    person.screenshot("incident-07-certificate")
    replace_certificate(60)
    person.sees("valid", within="#certificates")
    person.sees_all_well()


def test_a_contract_ends_soon_and_its_renewal_is_installed(form_cluster, sign_in, tmp_path):
    cluster = form_cluster(1)
    cluster.install(license_sets(end=in_days(7)))
    person = sign_in(cluster.nodes[0])
    person.sees(f"ends after {in_days(7)}: 7 days left")
    person.follow("Entitlement")
    (tmp_path / "wrong.txt").write_text("no entitlement")
    person.page.get_by_label("A new entitlement").set_input_files(tmp_path / "wrong.txt")
    person.press("Show what it changes")
    person.sees("This is not possible now")
    person.follow("Cancel")
    renewal = cluster.entitlement(license_sets().replace("units = 40", "units = 30"))
    person.page.get_by_label("A new entitlement").set_input_files(renewal)
    person.press("Show what it changes")
    person.sees(f"productioncontract ends{in_days(7)}2099-12-31")
    person.sees("productionunits of tts.emma4030")
    person.screenshot("incident-08-renewal")
    person.confirm("Install the entitlement", "the renewal")
    person.sees("Next contract ends2099-12-31")
    person.sees_all_well()


@full
def test_the_vendor_is_not_reached(form_cluster, sign_in):
    cluster = form_cluster(1)
    node, vendor = cluster.nodes[0], cluster.enroll()
    vendor.kill()
    vendor.wait()
    node.command("cloud", "sync", check=False)
    person = sign_in(node, "operator")
    person.sees(f"The last report did not reach the vendor at http://{cluster.vendor_address}")
    person.sees(re.compile("Last accepted.*A report failed.*no new licenses"), within=".timeline")
    person.screenshot("incident-09-vendor-overview")
    run_diagnostics(person)
    person.sees(re.compile("to the vendor at .*, step connection"))
    person.screenshot("incident-09-vendor")
    person.go_to("Overview")
    person.follow("Send a report now")
    person.page.get_by_label("Reason").fill("too early")
    person.press("Send a report now")
    person.sees("The report has failed", within="#not-done")
    reader = sign_in(node, "viewer")
    reader.open("/vendor")
    reader.sees("and then a second one with the usage since")
    reader.follow("Second report")
    reader.sees("This is a preview of the second report")
    cluster.start_vendor()
    person.confirm("Send a report now", "the vendor is back")
    person.sees_all_well()


@full
def test_an_engine_holds_units_that_no_call_uses(one_node, sign_in):
    node = one_node.nodes[0]
    stuck = one_node.engine(node, "asr.tier2=2", holder="ivr-2")
    one_node.engine(node, "asr.tier2=4")
    person = sign_in(node, "viewer")
    person.sees("Check whether an engine holds units for longer than a call lasts")
    person.follow("Who holds asr.tier2")
    person.sees(re.compile("The oldest checkout belongs to ivr-2 at 127.0.0.1.*restart it"))
    person.screenshot("incident-10-stuck-engine")
    stuck.die()
    person.sees_no("ivr-2", within="#who-holds-it")
    person.go_to("Overview")
    person.sees_no("No unit of asr.tier2 is free")
    person.open("/denials")
    person.sees(re.compile("Evicted or abandoned.*ivr-2", re.DOTALL))
    person.go_to("Overview")
    person.sees_no("lost its license")


@full
def test_two_processes_have_one_node_id(three_sites, sign_in, tmp_path):
    leader, original = three_sites.leader(), three_sites.followers()[0]
    copy = Node(three_sites, original.id, tmp_path / "copy", f"{three_sites.network}.8")
    copy.configure()
    # At an address of its own, the copy would find the original, and not start.
    config = copy.folder / "node.toml"
    address = original.address("peers")
    config.write_text(config.read_text().replace("[node]", f'[node]\npeer_address = "{address}"'))
    original.stop()
    shutil.copytree(original.folder / "data", copy.folder / "data")
    original.start()
    original.wait_until_live()
    person = sign_in(leader, "viewer")
    copy.start("--moved")
    person.sees(f"A second process has asked for the lease of node {original.name}")
    person.sees("Find and stop the copy")
    person.screenshot("incident-11-contested")
    person.follow(f"Open {original.name}")
    person.sees(f"runs under the id of node {original.name}", within="#events")
    copy.kill()
    original.restart()
    person.sees_no("A second process has asked")
    person.sees("Calls get licenses at all 3 sites.")


@full
def test_engines_are_rejected_before_they_can_be_denied(one_node, sign_in):
    node = one_node.nodes[0]
    assert node.as_engine("checkout", "asr.tier1", holder="viewer", check=False).returncode != 0
    person = sign_in(node, "viewer")
    person.sees(re.compile("east-1 has rejected .* of engines from 127.0.0.1: .* wrong role"))
    person.follow("Rejected connections")
    person.sees("Give these engines a certificate with the role engine.")
    person.screenshot("incident-12-rejected")
    one_node.engine(node, "asr.tier1")
    person.sees("ivr-1", within="#who-holds-licenses")
    # The row stays for a minute.
    expect(person.page.get_by_text("No node has rejected an engine")).to_be_visible(timeout=120_000)
    person.sees_all_well()


@full
@pytest.mark.parametrize("route", ["direct"])
def test_a_button_keeps_the_focus_when_the_one_before_it_disappears(three_sites, sign_in):
    leader, dead = three_sites.leader(), three_sites.followers()[0]
    leader.command("set", "place", "backup", "--activate", "manual", "--reason", "policy")
    person = sign_in(leader, "operator")
    dead.kill()
    person.sees(f"Site {dead.site} has been down")
    person.sees("Activate backup")
    button = person.page.get_by_role("link", name=f"Open {dead.name}")
    button.focus()
    leader.command("failover", "activate", "backup", "--reason", "the site is down")
    person.sees_no("Activate backup")
    expect(button).to_be_focused()


@full
@pytest.mark.parametrize("route", ["direct"])
def test_a_drained_a_fenced_and_a_removed_node_do_not_look_dead(three_sites, sign_in):
    leader, (own, other) = three_sites.leader(), three_sites.followers()
    person = sign_in(own)
    leader.command("site", "drain", other.site, "--for", "4h", "--reason", "new disks")
    person.sees("The drain ends by itself in")
    person.go_to("License sets")
    person.sees(f"active for {other.site}, which is drained by admin (new disks), for")
    person.go_to("Events and audit")
    person.sees(f"Drain site {other.site} (for 4h)", within="#audit-trail")
    leader.command("site", "resume", other.site)

    leader.command("node", "fence", other.id, "--reason", "a test")
    person.go_to("Sites and nodes")
    person.sees(f"{other.site}fenced1 of 1")
    person.sees("up, fenced")
    person.go_to("Overview")
    person.sees(f"Site {other.site} runs, but has granted nothing")
    person.sees_no("Last sign of life")
    leader.command("node", "unfence", other.id)
    other.wait_until_live()

    person.open("/change", what="remove", of=own.id)
    person.page.get_by_label("Reason").fill("a test")
    person.page.get_by_label("to confirm").fill(own.name)
    person.press(f"Remove {own.name}")
    person.sees(f"Node {own.name} was removed, and its dashboard ends with it.")
    person.sees_no(re.compile("down or isolated|unreachable"))
