//! A customer checks the vendor's statements with `leasehold usage reconcile`.

use std::fs;
use std::time::Duration;

use leasehold_client::{Client, Usage};
use leasehold_clock::Clock;
use leasehold_cluster_tests::{
    Cluster, ClusterSettings, EngineGroup, SOLD_UNITS, run_admin, run_cli, start_enrolled,
    wait_until,
};
use leasehold_local_cluster::vendor::production_set;
use leasehold_types::entitlement::{Date, LicenseSet, SetKind};
use serde_json::Value;

use crate::license_node::VendorFixture;
use crate::wrong_clock::{faketime_launcher, set_clock_offset};

const TIMEOUT: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn each_form_of_the_statement_reconciles_and_a_changed_one_does_not() {
    let (mut cluster, license_node) = start_enrolled(ClusterSettings::quick(), 1, &[]).await;
    let client = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
    let call =
        wait_until("a grant", TIMEOUT, async || client.checkout(&[SOLD_UNITS]).await.ok()).await;
    call.usage(SOLD_UNITS.0, Usage { recognitions: 987_654, ..Usage::default() });
    call.checkin().await.unwrap();
    client.flush().await;
    let months = wait_until("the work is counted", TIMEOUT, async || {
        Some(run_admin(&mut cluster, 1, &["usage", "months", "--output", "json"]).await)
            .filter(|it| it.contains("987654"))
    });
    let months: Value = months.await.parse().unwrap();
    let month = months["rows"][0]["month"].as_str().unwrap();
    run_admin(&mut cluster, 1, &["cloud", "sync"]).await;
    let file = cluster.path("statement").display().to_string();
    let id = cluster.id().to_string();
    for format in [&["--csv"][..], &["--csv", "--by-set"], &["--json"]] {
        let statement = license_node
            .run(&[&["statement", "close", month, "--dry-run"], format].concat())
            .unwrap();
        for (from, to, exit, expected) in [
            ("", "", 0, "Each line matches"),
            ("987654", "987655", 1, "recognitions 987655 billed and 987654 counted"),
            (SOLD_UNITS.0, "other", 1, "recognitions 0 billed and 987654 counted"),
            (&id, &"a".repeat(32), 1, "for another cluster"),
        ] {
            fs::write(&file, statement.replace(from, to)).unwrap();
            run_cli(&mut cluster, 1, "admin", &["usage", "reconcile", &file])
                .await
                .assert_exit(exit, expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn three_months_reconcile_through_an_outage_over_the_end_of_one_and_burst_use() {
    let mut customer = Customer::enroll().await;
    customer.work(day_of_month(1, 10), 1_111, 1).await;
    // This file travels over the month's end.
    customer.report(day_of_month(1, 15), day_of_month(2, 2)).await;
    customer.work(day_of_month(1, 20), 22, 1).await;
    customer.close(1);
    customer.work(day_of_month(2, 10), 3_333, 5).await;
    customer.report(day_of_month(3, 2), day_of_month(3, 2)).await;
    customer.close(2);
    customer.work(day_of_month(3, 10), 4_444, 1).await;
    customer.report(day_of_month(4, 2), day_of_month(4, 3)).await;
    customer.close(3);

    let late = "Each line matches, or is explained by a late report or order.";
    for format in [&["--csv"][..], &["--csv", "--by-set"], &["--json"]] {
        let [first, second, third] = [1, 2, 3].map(|month| customer.statement(month, format));
        assert!(format.len() == 1 || second.contains(",burst,"), "{second}");
        customer.reconcile(&[&first], 0, late).await;
        customer.reconcile(&[&second], 1, "Not checked: ").await;
        customer.reconcile(&[&third], 0, "Each line matches.").await;
        customer
            .reconcile(
                &[&first, &second, &third],
                0,
                "matches the work that earlier statements lack",
            )
            .await;
    }
    let [first, second] = [1, 2].map(|month| customer.statement(month, &["--csv"]));
    let without = |text: &str, figure: &str| {
        String::from_iter(text.split_inclusive('\n').filter(|line| !line.contains(figure)))
    };
    let other_customer = first.replace(&customer.cluster.id().to_string(), &"a".repeat(32));
    for (files, expected) in [
        ([first.replace(",1111,", ",1110,"), second.clone()], "DIFFERS: recognitions 1110 billed"),
        ([without(&first, ",1111,"), second.clone()], "MISSING: recognitions 0 billed"),
        ([first.clone(), second.replace(",22,", ",23,")], "recognitions 23 billed and 22 open"),
        ([first.clone(), without(&second, ",3333,")], "MISSING: recognitions 0 billed"),
        ([other_customer, second.clone()], "for another cluster"),
    ] {
        customer.reconcile(&files.each_ref().map(String::as_str), 1, expected).await;
    }
}

/// A node whose calendar jumps, and a vendor who gets its reports as files. One unit is bought, and more are burst use.
struct Customer {
    cluster: Cluster,
    vendor: VendorFixture,
    engine: Client,
}

impl Customer {
    async fn enroll() -> Self {
        let vendor = VendorFixture::new();
        let set = |name, units| production_set(name, None, [(SOLD_UNITS.0, units)]).unwrap();
        let sets = [set("main", 1), LicenseSet { kind: SetKind::Burst, ..set("extra", 9) }];
        vendor.license_node.order_sets("speech", &sets).unwrap();
        let mut cluster =
            Cluster::prepare(ClusterSettings { certificate_years: 2, ..ClusterSettings::quick() });
        fs::write(cluster.path("date"), "+0").unwrap();
        cluster.set_launcher(1, faketime_launcher(cluster.path("date").to_str().unwrap()));
        cluster.form(1, &[SOLD_UNITS]).await;
        let keys = vendor.license_node.directory().join("keys/key-set.json");
        run_admin(
            &mut cluster,
            1,
            &["cloud", "enroll", &vendor.license_node.new_activation_code().unwrap()],
        )
        .await;
        run_admin(&mut cluster, 1, &["cloud", "keys", keys.to_str().unwrap()]).await;
        let engine = EngineGroup::new().client(&cluster.engine_config(&[1], ""));
        let mut customer = Self { cluster, vendor, engine };
        customer.report(today(), today()).await;
        customer
    }

    fn travel_to(&self, day: Date) {
        set_clock_offset(&self.cluster.path("date"), &format!("+{}d", today().days_until(day)));
    }

    async fn work(&mut self, day: Date, recognitions: u64, units: u64) {
        self.travel_to(day);
        let wanted = [(SOLD_UNITS.0, units)];
        let call =
            wait_until("a grant", TIMEOUT, async || self.engine.checkout(&wanted).await.ok()).await;
        call.usage(SOLD_UNITS.0, Usage { recognitions, ..Usage::default() });
        self.engine.flush().await;
        wait_until("the cluster has counted it", TIMEOUT, async || {
            let days = run_admin(&mut self.cluster, 1, &["usage", "days", "--csv"]).await;
            let has_burst_use = units == 1 || days.contains("burst_seconds");
            (days.contains(&format!(",{recognitions}")) && has_burst_use).then_some(())
        })
        .await;
        call.checkin().await.unwrap();
    }

    async fn report(&mut self, day: Date, arrival: Date) {
        self.travel_to(day);
        wait_until("the cluster has the day", TIMEOUT, async || {
            let sample = run_admin(&mut self.cluster, 1, &["cloud", "sample", "--raw"]).await;
            sample.contains(&format!(r#""to":"{day}""#)).then_some(())
        })
        .await;
        let [report, reply] =
            ["report", "reply"].map(|name| self.cluster.path(&format!("{name}-{day}")));
        let [report, reply] = [&report, &reply].map(|path| path.to_str().unwrap());
        run_admin(&mut self.cluster, 1, &["cloud", "export", report]).await;
        self.vendor.run_on(arrival, &["exchange", "--in", report, "--out", reply]);
        run_admin(&mut self.cluster, 1, &["cloud", "import", reply]).await;
    }

    fn close(&self, month: usize) {
        self.vendor
            .run_on(day_of_month(month + 1, 5), &["statement", "close", &name_of(month), "--yes"]);
    }

    fn statement(&self, month: usize, format: &[&str]) -> String {
        self.vendor.run(&[&["statement", "show", &name_of(month)], format].concat())
    }

    async fn reconcile(&mut self, statements: &[&str], exit: i32, expected: &str) {
        let mut command = vec!["usage".to_owned(), "reconcile".to_owned()];
        for (number, statement) in statements.iter().enumerate() {
            let path = self.cluster.path(&format!("statement-{number}"));
            fs::write(&path, statement).unwrap();
            command.push(path.display().to_string());
        }
        let command = Vec::from_iter(command.iter().map(String::as_str));
        run_cli(&mut self.cluster, 1, "admin", &command).await.assert_exit(exit, expected);
    }
}

fn today() -> Date {
    Date::from_unix_ms(Clock::Steady.wall_ms()).unwrap()
}

/// Month 1 is the next one.
fn day_of_month(month: usize, day: i64) -> Date {
    let days = (1..).map(|days| today().add_days(days).unwrap());
    let first = days.filter(|day| day.to_string().ends_with("-01")).nth(month - 1).unwrap();
    first.add_days(day - 1).unwrap()
}

fn name_of(month: usize) -> String {
    day_of_month(month, 1).to_string()[..7].to_owned()
}
