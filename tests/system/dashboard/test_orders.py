"""The License Node's order forms: renewals, and what their errors say."""

import pytest
from test_office import add_bank, office, staff  # noqa: F401

# ruff: noqa: F811


@pytest.mark.full
def test_one_form_renews_all_sets_and_errors_name_the_term(office, staff):
    add_bank(office)
    sales = staff("sales", "wide")

    def preview(kind, fields):
        """Each button of a set is that of `backup`, which comes first."""
        sales.open("/order", id=1)
        sales.follow(kind)
        sales.fill({"Order reference": kind} | fields, "Preview")

    preview("Renew", {"Last day": "2099-06-30"})
    sales.examine("preview-left-behind", "production stays behind: it ends on 2098-12-31")

    preview("Renew all sets", {"Last day": "2099-06-30", "Maintenance": "2099-06-30"})
    sales.press("Place the order")
    sales.open("/installation", id=1)
    sales.examine("renewed", "all sets: contract until 2099-06-30, maintenance until 2099-06-30")

    next_term = {"Last day": "2099-12-31", "Maintenance": "2099-12-31", "Features": "asr.tier2 2"}
    preview("Renew with other units", next_term | {"Autonomy": 60})
    sales.is_rejected("Autonomy in seconds", "60", "type unlimited, or nothing")
    sales.fill({"Autonomy": "", "Home site": ""}, "Preview")
    sales.field("I accept").check()
    sales.press("Place the order")

    preview("More or fewer units", {"asr.tier2": "-3"})
    sales.is_rejected("asr.tier2", "-3", "from 2099-07-01 to 2099-12-31, asr.tier2 has 2 units")
    sales.examine("error-in-later-term", "“Renew with other units” for a later one")
    preview("Renew", {"Last day": "2099-01-31"})
    sales.is_rejected("Last day", "2099-01-31", "starts on 2099-07-01")
