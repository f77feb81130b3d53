//! A simulated year of the vendor's office, in steps of a week. Billing closes each month, and two
//! processes deliver the notices to a ticket system.
//!
//! | customer | what happens |
//! |---|---|
//! | Bank | orders more, has an order undone, renews early, is copied, and is restored |
//! | Clinic | sends a file every eight weeks, and doesn't renew |
//! | Dialer | is cut off for eight weeks, and renews after the first reminder, without maintenance |
//! | Shop | tries, buys, renews late, has a busy season with two weeks offline, and merges into Group |
//! | Trial | stops reporting when its contract ends, and leaves |
//!
//! The vendor's database is restored, too, and loses an order and reports, but no statement. The CRM then repeats its orders.

use std::collections::BTreeMap;
use std::fs;

use leasehold_ledger::cloud::DAY_MS;
use leasehold_ledger::command::Command;
use leasehold_ledger::id::NodeId;
use leasehold_ledger::usage::BurstSecond;
use leasehold_types::entitlement::Date;
use leasehold_types::exchange::ReportVerdict;
use serde_json::Value;

use crate::customer_year::date;
use crate::license_node::{LedgerOnlyCluster, VendorFixture, entitled_units};

/// They have the installations 2 to 6.
const CUSTOMERS: [&str; 5] = ["Bank", "Clinic", "Dialer", "Trial", "Shop"];
/// In each of these weeks, Shop is above its bought units for a minute, by as many units as the number of the week.
const SEASON: std::ops::Range<u64> = 44..51;
const LAST_WEEK: u64 = 56;

const EXPECTED_NOTICES: &str = "\
2027-01-04 Trial contract_ends
2027-01-04 Shop contract_ends
2027-01-25 Trial contract_ends
2027-03-01 Clinic licenses_stop
2027-03-15 Dialer silent
2027-04-05 Shop contract_ends
2027-04-12 Dialer silent
2027-04-26 Clinic licenses_stop
2027-05-03 Dialer licenses_stop
2027-05-24 Bank flag_raised fork
2027-05-24 Bank flag_raised clone
2027-06-07 Shop contract_ends
2027-06-21 Clinic licenses_stop
2027-06-28 Shop contract_ends
2027-08-16 Clinic licenses_stop
2027-09-13 Bank flag_raised set back
2027-09-20 Bank flag_raised recovered
2027-10-04 Clinic contract_ends
2027-10-04 Dialer contract_ends
2027-10-11 Clinic licenses_stop
2027-10-18 Dialer maintenance_ends
2027-12-06 Clinic licenses_stop
2027-12-06 Clinic contract_ends
2027-12-06 Dialer maintenance_ends
2027-12-27 Clinic contract_ends
2027-12-27 Dialer maintenance_ends";

struct Year {
    vendor: VendorFixture,
    day: Date,
    clusters: BTreeMap<&'static str, LedgerOnlyCluster>,
    /// The recognitions that engines have done, by customer and month.
    performed: BTreeMap<(&'static str, String), i64>,
    /// The JSON that billing has got, by month.
    statements: BTreeMap<String, String>,
    rehearsal_series: String,
}

pub(crate) fn exchange_on(
    day: Date,
    cluster: &mut LedgerOnlyCluster,
    vendor: &VendorFixture,
) -> ReportVerdict {
    fs::write(vendor.home().join("report"), cluster.export_report()).unwrap();
    vendor.run_on(day, &["exchange", "--in", "report", "--out", "reply"]);
    cluster.import_reply(&fs::read(vendor.home().join("reply")).unwrap())
}

fn monday(week: u64) -> Date {
    let start_ms = date("2027-01-04").start_ms() + week * 7 * DAY_MS;
    Date::from_unix_ms(start_ms.try_into().unwrap()).unwrap()
}

fn month_of(day: Date) -> String {
    day.to_string()[..7].to_owned()
}

pub(super) fn recognitions<'a>(rows: impl IntoIterator<Item = &'a Value>) -> i64 {
    rows.into_iter().map(|row| row["recognitions"].as_i64().unwrap()).sum()
}

impl Year {
    fn begin() -> Self {
        let mut year = Self {
            vendor: VendorFixture::new(),
            day: monday(0),
            clusters: BTreeMap::new(),
            performed: BTreeMap::new(),
            statements: BTreeMap::new(),
            rehearsal_series: String::new(),
        };
        // The fixture's own contract ends by the real calendar.
        year.vendor.execute_sql("DELETE FROM sets");
        for (number, customer) in (2..).zip(CUSTOMERS) {
            year.run(&format!("customer keep {customer} --contact operations"));
            year.run(&format!("installation add --customer {customer}"));
            let last_day = if number >= 5 { "2027-01-31" } else { "2027-12-31" };
            year.order_term(number, year.set_of(customer), "2027-01-01", last_day);
            let mut cluster = LedgerOnlyCluster::bootstrap(number);
            cluster.enroll_with(&year.vendor, year.run(&format!("code {number}")).trim());
            year.clusters.insert(customer, cluster);
            year.report(customer);
        }
        year
    }

    fn run(&self, line: &str) -> String {
        self.vendor.run_on(self.day, &line.split(' ').collect::<Vec<_>>())
    }

    fn set_of(&self, customer: &str) -> &'static str {
        if customer == "Shop" && self.day < monday(2) { "trial" } else { "all" }
    }

    fn burst(&mut self, units: u64) {
        let cluster = self.clusters.get_mut("Shop").unwrap();
        let noon_ms = self.day.start_ms() + DAY_MS / 2;
        cluster.ledger.apply(&Command::Heartbeat {
            heartbeats: Vec::new(),
            wall_ms: noon_ms.cast_signed(),
            elapsed_ms: 0,
        });
        let pool = *cluster.ledger.pools().keys().next_back().unwrap();
        let seconds = (0..60).map(|second| {
            (self.day, BurstSecond { unix_s: noon_ms / 1_000 + second, units: vec![(pool, units)] })
        });
        cluster.apply(Command::CountBurstUse { seconds: seconds.collect() });
    }

    fn order_term(&self, installation: u8, set: &str, starts: &str, ends: &str) {
        let (kind, units) = if set == "extra" { ("burst", 99) } else { ("production", 10) };
        let sets = format!(
            "[[sets]]\nname = '{set}'\nkind = '{kind}'\nstarts = {starts}\ncontract_end = {ends}\n\
             maintenance_until = {ends}\nfeatures = [{{ feature = 'cpa', units = {units} }}]"
        );
        fs::write(self.vendor.home().join("sets"), sets).unwrap();
        self.run(&format!(
            "order place {installation} --reference {installation}/{starts} --sets sets --accept-losses"
        ));
    }

    fn work(&mut self, customer: &'static str, count: u64) {
        // Clinic runs a release that names no sets.
        let set = (customer != "Clinic").then_some(self.set_of(customer));
        self.clusters.get_mut(customer).unwrap().add_recognitions_in(
            set,
            NodeId(1),
            self.day,
            count,
        );
        *self.performed.entry((customer, month_of(self.day))).or_default() += count.cast_signed();
    }

    fn report(&mut self, customer: &str) {
        exchange_on(self.day, self.clusters.get_mut(customer).unwrap(), &self.vendor);
    }

    /// A copy of Bank's cluster reports, and then does work that is not production.
    fn rehearse(&mut self) {
        let mut copy = LedgerOnlyCluster { seed: 99, ..self.clusters["Bank"].clone() };
        self.report("Bank");
        assert_eq!(exchange_on(self.day, &mut copy, &self.vendor), ReportVerdict::Fork);
        copy.add_recognitions_in(Some("all"), NodeId(1), self.day, 1_000_000);
        exchange_on(self.day, &mut copy, &self.vendor);
        self.rehearsal_series = copy.ledger.usage().totals.series.to_string();
    }

    fn run_incident(&mut self, week: u64) {
        let bank = self.clusters["Bank"].id();
        match week {
            5 | 34 => {
                drop(self.run(&format!("order place 2 --reference {week} --units all:cpa=+1")))
            }
            6 => drop(self.run("order place 5 --reference goodbye --end --accept-losses")),
            10 => drop(self.run("order place 2 --reference typo --units all:cpa=+100")),
            12 => drop(self.run("order place 2 --reference sorry --undo typo --accept-losses")),
            20 => self.rehearse(),
            // May is closed by now.
            24 => drop(self.run(&format!("cluster rehearsal {bank} {}", self.rehearsal_series))),
            28 => {
                let cluster = self.clusters.get_mut("Bank").unwrap();
                cluster.restore(cluster.ledger.clone());
            }
            33 => drop(self.run("backup backup.db")),
            36 => drop(self.run("restore backup.db")),
            1 => self.order_term(6, "all", "2027-01-11", "2027-07-04"),
26 => drop(self.run("order place 6 --reference late --renew all --contract-end 2028-12-31 --maintenance-until 2028-12-31")),
38 => {
// The restore has kept the first order. The second one has come back without its reference.
for (reference, answer) in [("5", "placed before"), ("34", "reconcile")] {
let repeated = ["order", "place", "2", "--reference", reference, "--units", "all:cpa=+1"];
let result = self.vendor.license_node.run(&repeated);
assert_eq!(result.is_ok(), reference == "5");
assert!(result.unwrap_or_else(|error| error.to_string()).contains(answer)); }
self.order_term(2, "all", "2028-01-01", "2028-12-31"); }
43 => self.order_term(6, "extra", "2027-11-01", "2028-12-31"),
_ if SEASON.contains(&week) => self.burst(week),
51 => { self.run("customer keep Group --contact operations"); self.run("installation change 6 --customer Group"); }
            41 => {
                drop(self.run("order place 4 --reference R --renew all --contract-end 2028-12-31"))
            }
            _ => {}
        }
    }

    fn run_week(&mut self, week: u64) {
        let last_month = month_of(self.day);
        self.day = monday(week);
        let is_active = |customer: &str| customer != "Trial" || week < 4;
        for (factor, customer) in (1..).zip(CUSTOMERS).filter(|(_, name)| is_active(name)) {
            self.clusters.get_mut(customer).unwrap().apply(Command::SetDay { day: self.day });
            if week < 52 {
                self.work(customer, factor * 1_000 + week);
            }
        }
        self.run_incident(week);
        let is_online = |name| match name {
            "Bank" => true,
            "Clinic" => false,
            "Shop" => !(47..=48).contains(&week),
            _ => !(10..18).contains(&week),
        };
        for customer in CUSTOMERS.into_iter().filter(|name| is_active(name) && is_online(*name)) {
            self.report(customer);
        }
        // A server's clock can't jump by weeks without that counting as downtime. So all reports
        // are passed as files, and this marks the last ones of Trial and Dialer as sent by HTTP.
        if [3, 9].contains(&week) {
            self.vendor
                .execute_sql("UPDATE clusters SET last_via = 'http' WHERE installation IN (4, 5)");
        }
        let deliver = ["event", "deliver", "! $EVENT_NOTICE || cat >>tickets"];
        let (vendor, day) = (&self.vendor, self.day);
        std::thread::scope(|scope| {
            scope.spawn(|| vendor.run_on(day, &deliver));
            vendor.run_on(day, &deliver);
        });
        if week.is_multiple_of(8) {
            self.report("Clinic");
        }
        if month_of(self.day) != last_month {
            self.close(last_month);
        }
    }

    fn close(&mut self, month: String) {
        let statement = self.run(&format!("statement close {month} --json"));
        self.statements.insert(month, statement);
    }

    fn tickets(&self) -> String {
        let tickets = fs::read_to_string(self.vendor.home().join("tickets")).unwrap();
        let mut tickets: Vec<Value> = tickets.lines().map(|line| line.parse().unwrap()).collect();
        tickets.sort_by_key(|event| (event["time"].to_string(), event["number"].as_i64()));
        let lines = tickets.iter().map(|event| {
            let [time, customer, kind, flag] = ["/time", "/customer", "/kind", "/details/flag"]
                .map(|path| event.pointer(path).and_then(Value::as_str).unwrap_or_default());
            format!("{} {customer} {kind} {flag}", &time[..10]).trim_end().to_owned()
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

#[test]
fn over_a_year_statements_add_up_to_the_work_and_each_notice_comes_once() {
    let mut year = Year::begin();
    for week in 0..=LAST_WEEK {
        year.run_week(week);
    }
    assert_eq!(year.run("silent"), "none\n", "the trial has ended");
    year.day = monday(LAST_WEEK + 1);
    year.close("2028-01".to_owned());
    assert_eq!(year.tickets(), EXPECTED_NOTICES);
    assert_eq!(entitled_units(&year.clusters["Bank"]), 12 + 10, "both terms, and the lost order");

    let mut rows = Vec::new();
    for (month, closed) in &year.statements {
        let mut statement: Value = closed.parse().unwrap();
        statement
            .as_object_mut()
            .unwrap()
            .retain(|field, _| !["changed", "dry_run"].contains(&field.as_str()));
        assert_eq!(
            year.run(&format!("statement show {month} --json")).parse::<Value>().unwrap(),
            statement
        );
        let rows_of_month = statement["rows"].as_array().unwrap();
        for (number, customer) in (2..).zip(CUSTOMERS) {
            let is_late = statement["unreported"].to_string().contains(customer);
            let is_own =
                |row: &&Value| row["installation"] == number && row["period"] == "this month";
            let billed = recognitions(rows_of_month.iter().filter(is_own));
            let rehearsed = if (customer, &**month) == ("Bank", "2027-05") { 1_000_000 } else { 0 };
            let performed =
                year.performed.get(&(customer, month.clone())).unwrap_or(&0) + rehearsed;
            assert!(billed == performed || (is_late && billed < performed), "{customer}: {closed}");
        }
        rows.extend(rows_of_month.iter().cloned());
    }
    for (number, customer) in (2..).zip(CUSTOMERS) {
        let months = year.performed.iter().filter(|((name, _), _)| *name == customer);
        let performed: i64 = months.map(|(_, count)| count).sum();
        let billed = recognitions(rows.iter().filter(|row| row["installation"] == number));
        let customer = if customer == "Shop" { "Group" } else { customer };
        let [total, days] = [&["usage"][..], &["usage", "--by-day"]].map(|list| {
            let listed = year.vendor.json(&[list, &["--customer", customer]].concat());
            recognitions(listed.as_array().unwrap())
        });
        assert_eq!([billed, total, days], [performed; 3], "{customer}");
    }
    let earlier = |customer: &str| {
        recognitions(
            rows.iter().filter(|row| row["customer"] == customer && row["period"] == "earlier"),
        )
    };
    assert!(earlier("Clinic") > 0 && earlier("Dialer") > 0);
    assert_eq!(earlier("Bank"), -1_000_000, "the rehearsal is credited");
    check_rows_by_set(&year);
}

fn check_rows_by_set(year: &Year) {
    let mut rows = Vec::new();
    for closed in year.statements.values() {
        let statement: Value = closed.parse().unwrap();
        let [totals, by_set] =
            ["rows", "sets"].map(|table| statement[table].as_array().cloned().unwrap_or_default());
        assert_eq!(recognitions(&totals), recognitions(&by_set), "{closed}");
        rows.extend(by_set);
    }
    assert!(rows.iter().all(|row| row["set"].is_null() == (row["customer"] == "Clinic")));
    assert_eq!(recognitions(rows.iter().filter(|row| row["set"] == "trial")), 5_000 + 5_001);
    let sum = |field: &str| rows.iter().map(|row| row[field].as_u64().unwrap()).sum::<u64>();
    assert_eq!([sum("burst_peak_sum"), sum("burst_seconds") / 60], [SEASON.sum::<u64>(); 2]);
    let burst_rows = |selection: &str| {
        let csv = year.run(&format!("statement show {selection} --csv --by-set"));
        Vec::from_iter(
            csv.lines().filter_map(|line| Some(line.split_once(",burst,")?.1.to_owned())),
        )
    };
    assert_eq!(burst_rows("2027-11 --customer Shop"), ["this month,0,0,0,,extra,8100,46,135"]);
    assert_eq!(
        burst_rows("2027-12 --customer Group"),
        ["this month,0,0,0,,extra,8820,50,147", "earlier,0,0,0,,extra,2820,0,47"]
    );
}

#[test]
fn burst_use_is_marked_until_a_report_confirms_an_order_that_travels_as_a_file() {
    let mut year = Year::begin();
    year.order_term(6, "extra", "2027-01-02", "2027-01-31");
    year.report("Shop");
    for day in ["2027-01-07", "2027-01-10", "2027-01-14", "2027-01-20"] {
        year.day = date(day);
        if day == "2027-01-10" {
            year.run("order place 6 --reference more --units trial:cpa=+5");
        }
        year.burst(3);
        year.report("Shop");
    }
    let statement: Value = year.run("statement close 2027-01 --dry-run --json").parse().unwrap();
    let marked = &statement["sets"][0]["undelivered_days"];
    assert_eq!(marked, &serde_json::json!(["2027-01-10", "2027-01-14"]), "{statement}");
}
