"""A year of a customer who carries files, with a node and License Nodes whose calendar jumps."""

import datetime
import os

import pytest
from cluster import Cluster, in_days, run, until
from office import Office, Staff
from playwright.sync_api import expect

FEATURE = "asr.tier1"


class Year:
    def __init__(self, folder, browser):
        self.folder, self.browser, self.people = folder, browser, []
        self.travel_to(in_days(0))
        clock = {
            "LD_PRELOAD": "/usr/$LIB/faketime/libfaketimeMT.so.1",
            "FAKETIME_TIMESTAMP_FILE": str(folder / "date"),
            "FAKETIME_NO_CACHE": "1",
            "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        }
        self.cluster = Cluster(folder, 1)
        self.cluster.form("--days", 800)
        self.node = self.cluster.nodes[0]
        self.node.restart(environment=clock)
        self.office = Office(self.cluster)
        self.office.environment |= clock
        self.office.start()

    def end(self):
        for person in self.people:
            person.context.close()
        self.office.proxy.stop()
        self.cluster.end()

    def travel_to(self, day):
        (self.folder / "next").write_text(f"+{(day - in_days(0)).days}d")
        os.replace(self.folder / "next", self.folder / "date")

    def sign_in(self, role):
        options = {"ignore_https_errors": True}
        self.people.append(Staff(self.browser, self.office, role, self.office.proxy, **options))
        self.people[-1].look = None
        return self.people[-1]

    def work(self, day, recognitions):
        self.travel_to(day)
        report = f'echo {FEATURE} recognitions={recognitions} >"$LEASEHOLD_WORK"'
        connection = ["--engines", self.node.address("engines"), *self.cluster.credentials("ivr-1")]
        run("leasehold", "run", FEATURE, "--wait-ms", 9000, *connection, "--", "sh", "-c", report)
        until(
            "the work is counted",
            lambda: f",{recognitions}" in self.node.command("usage", "days", "--csv").stdout,
        )

    def export(self, day):
        self.travel_to(day)
        until("the node has the day", lambda: f'"to":"{day}"' in self.sample())
        return self.node.command("cloud", "export", self.folder / "report").stdout

    def sample(self):
        return self.node.command("cloud", "sample", "--raw").stdout

    def upload(self, day):
        """Returns the person who has the reply."""
        self.travel_to(day)
        support = self.sign_in("support")
        support.open("/installation", id=1)
        support.field("Report file").set_input_files(self.folder / "report")
        support.press("Answer the report")
        return support

    def carry(self, day, arrival):
        self.export(day)
        self.node.command("cloud", "import", self.upload(arrival).download("Download the reply"))

    def close(self, month):
        """Returns the file of the month's statement."""
        self.travel_to(day_of(month + 1, 6))
        name = day_of(month, 1).strftime("%Y-%m")
        self.office.command("statement", "close", name, "--yes")
        file = self.folder / f"{name}.csv"
        file.write_text(self.office.command("statement", "show", name, "--csv"))
        return file


def day_of(month, day):
    """Month 1 is the next one."""
    year, month = divmod(in_days(0).year * 12 + in_days(0).month - 1 + month, 12)
    return datetime.date(year, month + 1, day)


@pytest.fixture
def year(tmp_path, browser):
    year = Year(tmp_path, browser)
    yield year
    year.end()


@pytest.mark.full
def test_a_year_of_files_with_a_late_renewal_is_billed_as_counted(year):
    sell(year)
    statements = []
    for month in range(1, 13):
        year.work(day_of(month, 10), 1000 + month)
        if month == 3:
            year.export(day_of(month, 20))
            year.work(day_of(month, 25), 77)
            support = year.upload(day_of(month + 1, 3))
            year.node.command("cloud", "import", support.download("Download the reply"))
            support.open("/installation", id=1)
            support.sees(str(day_of(month, 20)), within="#clusters")
        elif month == 11:
            renew_late(year)
        else:
            year.travel_to(day_of(month, 28))
            assert year.office.command("silent", "--json") == "[]"
            year.carry(day_of(month + 1, 2), day_of(month + 1, 4))
        statements.append(year.close(month))
    checked = year.node.command("usage", "reconcile", *statements).stdout
    assert f"the vendor's last report was of {day_of(3, 20)}" in checked
    assert "matches the work that earlier statements lack" in checked
    alone = year.node.command("usage", "reconcile", statements[3], check=False)
    assert alone.returncode == 1
    assert "Not checked: 1 line, with recognitions 77." in alone.stdout


def sell(year):
    year.office.command("customer", "keep", "Müller AG", "--contact", "none")
    year.office.command("installation", "add", "--customer", "müller ag ")
    sales = year.sign_in("sales")
    sales.fill({"Name": "muller"}, "Search")
    sales.follow("main")
    sales.follow("Place an order")
    sales.follow("Production and backup set")
    dates = {"Last day": day_of(11, 27), "Maintenance": day_of(11, 27)}
    fields = {"Order reference": "PO-1", "Features": f"{FEATURE} 20", "Sites": "any"} | dates
    sales.examine("pair", "Both sets get the same units")
    sales.fill(fields, "Preview")
    sales.sees(f"backup {FEATURE}: 0 → 20 units")
    sales.press("Place the order")
    sales.open("/order", id=1, what="new")
    dates = {"Last day": day_of(14, 1), "Maintenance": day_of(14, 1)}
    fields = {"Order reference": "PO-2", "Set's name": "voices", "Features": "tts.emma 5"} | dates
    sales.fill(fields, "Preview")
    sales.sees("tts.emma has 5 units, but only 0 backup units")
    sales.press("Place the order")
    year.node.command("cloud", "enroll", year.office.command("code", 1))
    year.node.command("cloud", "keys", year.office.folder / "keys/key-set.json")
    year.carry(in_days(0), in_days(0))
    year.carry(day_of(1, 2), day_of(1, 2))


def renew_late(year):
    """The contract ended five days ago. The reply to its last report comes before the order."""
    today = day_of(12, 2)
    year.export(today)
    year.upload(today).sees("is accepted")
    until(
        "callers are denied",
        lambda: year.node.as_engine("checkout", FEATURE, check=False).returncode != 0,
    )
    ann, bob = year.sign_in("sales"), year.sign_in("sales")
    dates = {"Last day": day_of(23, 27), "Maintenance": day_of(23, 27)}
    for person in [ann, bob]:
        person.open("/order", id=1, what="renew-all")
    ann.fill({"Order reference": "PO-3"} | dates, "Preview")
    ann.is_rejected("Contract backup", "", f"production ended on {day_of(11, 27)}")
    ann.examine("undecided", "Say whether to renew")
    for name in ["backup", "production"]:
        ann.field(f"Contract {name}").select_option(label="Renew")
    ann.field("Contract voices").select_option(label="Leave as it is")
    ann.press("Preview")
    ann.press("Place the order")
    ann.sees("reports by file")
    ann.sees_no("within an hour")

    bob.fill({"Order reference": "PO-4"} | dates, "Preview")
    bob.sees('order "PO-3" was placed (all sets, also backup, production, except voices')
    bob.fill({"Order reference": "po-3 "}, "Preview")
    bob.sees('There is an order "PO-3" already')
    bob.open("/order", id=1, what="undo")
    expect(bob.field("Order to undo").locator("option")).to_contain_text(["PO-3", "PO-2", "PO-1"])

    assert "still has no reply" in year.export(today)
    support = year.upload(today)
    support.sees('The reply lacks the later order "PO-3"')
    year.node.command("cloud", "import", support.download("Download the reply"))
    year.carry(today, today)
