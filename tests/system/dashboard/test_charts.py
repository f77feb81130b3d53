"""Charts show their values and zoom, in the browser's time zone. Capacity says what was missing."""

import csv
import datetime
import re

import pytest
from cluster import in_days, license_sets, until
from playwright.sync_api import expect

# Its offset is +04:30 all year.
ZONE = "Asia/Kabul"


def test_a_chart_shows_values_and_zooms_in_the_browsers_time_zone(one_node, sign_in):
    one_node.engine(one_node.nodes[0], "asr.tier2=4")
    person = sign_in(one_node.nodes[0], "viewer", timezone_id=ZONE, has_touch=True)
    page, day = person.page, in_days(-5)
    plot = page.get_by_role("slider")
    # A young chart begins with the first recorded minute, which may be after the first entitlement.
    until("use is recorded", lambda: "Peak 4" in person.open("/usage", feature="asr.tier2").text())
    one_node.install()
    person.open("/usage", feature="asr.tier2")
    page.get_by_label(f"From ({ZONE})").fill(f"{day}T08:00")
    page.get_by_label("Until").fill(f"{day}T12:00")
    person.press("Show")
    expect(page).to_have_url(re.compile(f"from={day}T03%3A30Z"))
    person.sees("08:0008:3009:00", within=".ticks")

    width = plot.bounding_box()["width"]
    plot.drag_to(
        plot,
        source_position={"x": width * 0.26, "y": 50},
        target_position={"x": width * 0.74, "y": 50},
    )
    expect(page.get_by_label("From")).to_have_value(f"{day}T09:00")
    expect(page.get_by_label("Until")).to_have_value(f"{day}T11:00")
    plot.tap(position={"x": 5, "y": 50})
    person.sees(f"{day} 09:00 to 09:15Peak –", within=".chart-values")
    for key in ["End", "Shift+ArrowLeft", "Enter"]:
        plot.press(key)
    expect(page.get_by_label("From")).to_have_value(f"{day}T10:30")

    # The cluster is seconds old.
    person.follow("Last 24 hours")
    person.sees("Peak 4, with 6 bought")
    person.sees("Units in each minute")
    plot.press("End")
    person.sees_no(page.locator("#source").inner_text())
    person.sees(re.compile("Peak 4.*Bought 6"), within=".chart-values")
    expect(plot).to_be_focused()
    person.screenshot("young-chart")
    expect(page.locator(".chart .event")).not_to_have_count(0)
    assert (person.messages, person.foreign) == ([], [])


@pytest.mark.full
def test_any_time_can_be_shown_without_script(one_node, sign_in):
    person = sign_in(one_node.nodes[0], "viewer", timezone_id=ZONE, java_script_enabled=False)
    person.open("/usage", feature="asr.tier2")
    person.page.get_by_label("From (UTC)").fill(f"{in_days(-5)}T08:00")
    person.page.get_by_label("Until").fill(f"{in_days(-5)}T12:00")
    person.press("Show")
    person.sees("08:0008:3009:00", within=".ticks")
    person.follow("Later")
    person.sees("12:0012:3013:00", within=".ticks")
    person.open("/usage", until="soon")
    person.sees("Expected a time such as")


@pytest.mark.full
@pytest.mark.parametrize("route", ["direct"])
def test_a_year_of_many_features_lists_five_on_a_page(one_node, sign_in):
    voices = "".join(f'{{ feature = "tts.voice-{it}", units = 1 }},' for it in range(10))
    one_node.install(license_sets().replace("features = [", "features = [" + voices, 1))
    one_node.engine(one_node.nodes[0], "asr.tier2=4")
    person = sign_in(one_node.nodes[0], "viewer")
    person.open("/usage", range="year")
    person.sees("Rows 1 to 5 of 13")
    person.sees("Select a feature to see its chart.")
    person.screenshot("year-of-many-features")
    person.follow("asr.tier2")
    person.sees("Use in the last 12 months")
    person.sees("Peak 4, with 6 bought")


@pytest.mark.full
def test_capacity_counts_only_the_callers_whom_more_units_would_have_served(one_node, sign_in):
    node = one_node.nodes[0]
    one_node.engine(node, "asr.tier2=6")
    person = sign_in(node, "viewer")
    person.go_to("Capacity")
    person.sees("Peak 6, with 6 bought")
    expect(person.page.locator("progress.warn, .plot .full")).to_have_count(2)
    # Three callers at the same time need 4 more units. The others lack another feature, and
    # fewer than four of them would be taken for typos.
    for line in ["asr.tier2", "asr.tier2", "asr.tier2=2", *["1e5"] * 4]:
        assert node.as_engine("checkout", line, check=False).returncode != 0
    person.sees("An estimated 10 units would have served them: 4 more than you have today.")
    expect(person.page.locator("progress.bad, .plot .short")).to_have_count(2)
    one_node.install(license_sets().replace("units = 6", "units = 12"))
    person.sees("An estimated 10 units would have served them. Today you have 12.")
    person.screenshot("capacity")

    with person.page.expect_download() as download:
        person.follow("Download CSV")
    lines = csv.DictReader(download.value.path().read_text().splitlines())
    columns = ["feature", "went_without", "for_lack_of_units", "more_units_estimate"]
    denied = [[line[it] for it in columns] for line in lines if int(line["went_without"] or 0)]
    assert denied == [["'1e5", "4", "", ""], ["asr.tier2", "3", "3", "4"]]

    last_month = in_days(0).replace(day=1) - datetime.timedelta(days=1)
    person.page.get_by_label("Month").select_option(f"{last_month:%Y-%m}")
    person.press("Show")
    person.sees("Nothing is recorded for this month.")


@pytest.mark.parametrize("route", ["direct"])
def test_the_page_and_the_command_agree_on_what_was_bought_too_much(one_node, sign_in):
    node = one_node.nodes[0]
    one_node.engine(node, "asr.tier1=31")
    node.command("failover", "activate", "backup", "--reason", "a busy day")
    one_node.engine(node, "asr.tier2=10")

    def peaks():
        return [it["peak"] for it in node.ask("capacity")["features"]]

    until("the peaks are recorded", lambda: peaks() == [31, 10, 0])
    capacity = node.ask("capacity", "asr.tier2")
    assert 0 < capacity["known_s"] < 3600 < capacity["duration_s"]
    assert [(it["set"], it["largest_use"]) for it in capacity["backup_sets"]] == [("backup", 4)]
    assert node.ask("capacity", "--in", in_days(-5))["features"] == []
    assert "no license set has" in node.command("capacity", "typo", check=False).stderr

    person = sign_in(node, "viewer")
    person.go_to("Capacity")
    person.follow("Did we buy too much?")
    person.sees("The figures cover under 0.1 % of this time")
    person.sees(re.compile(r"asr\.tier110010031 \w+ \d+3169under"), within="#table-features")
    person.sees("backupasr.tier2441", within="#table-backups")
    with person.page.expect_download() as download:
        person.follow("Download CSV")
    for text in download.value.path().read_text(), node.command("capacity", "--csv").stdout:
        lines = csv.DictReader(text.splitlines())
        assert [it["peak"] for it in lines] == ["31", "10", "0"]

    # A feature keeps its history when it is no longer licensed.
    one_node.install(license_sets().replace("tts.emma", "tts.noah"))
    person.sees(re.compile("tts.noah.*tts.emma400"), within="#table-features")
    person.go_to("Usage")
    person.sees("tts.emma not licensed today")
