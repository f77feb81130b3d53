//! A simulated year of the vendor's office, in steps of a week. Billing closes each month, and two
//! processes deliver the notices to a ticket system.
//!
//! | customer | what happens |
//! |---|---|
//! | Bank | orders more, has an order undone, renews early, is copied, and is restored |
//! | Clinic | sends a file every eight weeks, and doesn't renew |
//! | Dialer | is cut off for eight weeks, and renews after the first reminder, without maintenance |
//! | Trial | stops reporting when its contract ends, and leaves |
//!
//! The vendor's database is restored, too, and loses an order, reports and a statement.

use std::collections::BTreeMap;
use std::fs;

use leasehold_core::entitlement::Date;
use leasehold_core::exchange::ReportVerdict;
use leasehold_core::id::NodeId;
use leasehold_core::ledger::cloud::DAY_MS;
use leasehold_core::ledger::command::Command;
use serde_json::Value;

use crate::customer_year::date;
use crate::license_node::{LedgerOnlyCluster, VendorFixture, entitled_units};

/// They have the installations 2 to 5.
const CUSTOMERS: [&str; 4] = ["Bank", "Clinic", "Dialer", "Trial"];
const LAST_WEEK: u64 = 56;

const EXPECTED_NOTICES: &str = "\
2027-01-04 Trial contract_ends
2027-01-25 Trial contract_ends
2027-03-01 Clinic licenses_stop
2027-03-15 Dialer silent
2027-04-12 Dialer silent
2027-04-26 Clinic licenses_stop
2027-05-03 Dialer licenses_stop
2027-05-24 Bank flag_raised fork
2027-05-24 Bank flag_raised clone
2027-06-21 Clinic licenses_stop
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
            let last_day = if customer == "Trial" { "2027-01-31" } else { "2027-12-31" };
            year.order_term(number, "2027-01-01", last_day);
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

    fn order_term(&self, installation: u8, starts: &str, ends: &str) {
        let sets = format!(
            "[[sets]]\nname = 'all'\nkind = 'production'\nstarts = {starts}\ncontract_end = {ends}\n\
             maintenance_until = {ends}\nfeatures = [{{ feature = 'cpa', units = 10 }}]"
        );
        fs::write(self.vendor.home().join("sets"), sets).unwrap();
        self.run(&format!(
            "order place {installation} --reference {installation}/{starts} --sets sets"
        ));
    }

    fn work(&mut self, customer: &'static str, count: u64) {
        let cluster = self.clusters.get_mut(customer).unwrap();
        cluster.add_recognitions_at(NodeId(1), self.day, count);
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
        copy.add_recognitions_at(NodeId(1), self.day, 1_000_000);
        exchange_on(self.day, &mut copy, &self.vendor);
        self.rehearsal_series = copy.ledger.usage().totals.series.to_string();
    }

    fn run_incident(&mut self, week: u64) {
        let bank = self.clusters["Bank"].id();
        match week {
            5 | 34 => {
                drop(self.run(&format!("order place 2 --reference {week} --units all:cpa=+1")))
            }
            6 => drop(self.run("order place 5 --reference goodbye --end")),
            10 => drop(self.run("order place 2 --reference typo --units all:cpa=+100")),
            12 => drop(self.run("order place 2 --reference sorry --undo typo")),
            20 => self.rehearse(),
            // May is closed by now.
            24 => drop(self.run(&format!("cluster rehearsal {bank} {}", self.rehearsal_series))),
            28 => {
                let cluster = self.clusters.get_mut("Bank").unwrap();
                cluster.restore(cluster.ledger.clone());
            }
            33 => drop(self.run("backup backup.db")),
            36 => {
                assert!(self.run("restore backup.db").contains("its newest statement is 2027-07"));
                fs::write(self.vendor.home().join("lost"), &self.statements["2027-08"]).unwrap();
                self.run("statement import lost");
            }
            38 => self.order_term(2, "2028-01-01", "2028-12-31"),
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
        let is_online = |name| name == "Bank" || (name != "Clinic" && !(10..18).contains(&week));
        for customer in CUSTOMERS.into_iter().filter(|name| is_active(name) && is_online(*name)) {
            self.report(customer);
        }
        // A server's clock can't jump by weeks without that counting as downtime. So all reports
        // are passed as files, and this marks the last ones of Trial and Dialer as sent by HTTP.
        if [3, 9].contains(&week) {
            self.vendor.execute_sql("UPDATE clusters SET last_via = 'http' WHERE installation > 3");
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
        assert_eq!(year.run(&format!("statement show {month} --json")), *closed);
        let statement: Value = closed.parse().unwrap();
        let rows_of_month = statement["rows"].as_array().unwrap();
        for customer in CUSTOMERS {
            let is_late = statement["unreported"].to_string().contains(customer);
            let is_own =
                |row: &&Value| row["customer"] == customer && row["period"] == "this month";
            let billed = recognitions(rows_of_month.iter().filter(is_own));
            let rehearsed = if (customer, &**month) == ("Bank", "2027-05") { 1_000_000 } else { 0 };
            let performed =
                year.performed.get(&(customer, month.clone())).unwrap_or(&0) + rehearsed;
            assert!(billed == performed || (is_late && billed < performed), "{customer}: {closed}");
        }
        rows.extend(rows_of_month.iter().cloned());
    }
    for customer in CUSTOMERS {
        let months = year.performed.iter().filter(|((name, _), _)| *name == customer);
        let performed: i64 = months.map(|(_, count)| count).sum();
        let billed = recognitions(rows.iter().filter(|row| row["customer"] == customer));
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
}
