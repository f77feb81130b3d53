//! A License Node that is restored from last week's backup, beside many clusters that went on. Nobody
//! loses a license, and all usage is billed once.

use leasehold_core::exchange::ReportVerdict;

use crate::license_node::{Cluster, Vendor, answer, units};

/// The units that each customer has at the backup, and those of an order after it.
const UNITS: u64 = 20;
const MORE: u64 = 3;

/// What a customer does between the backup and the restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Week {
    Idle,
    Works,
    /// Orders more units, and its cluster gets them.
    Orders,
    /// Orders more units, and its cluster does not report before the restore.
    OrdersLate,
    /// Enrolls its first cluster.
    Enrols,
    /// Replaces its cluster by another one.
    Moves,
}

const WEEKS: [Week; 6] =
    [Week::Idle, Week::Works, Week::Orders, Week::OrdersLate, Week::Enrols, Week::Moves];

struct Customer {
    installation: String,
    week: Week,
    cluster: Cluster,
    /// The cluster that was replaced.
    former: Option<Cluster>,
}

impl Customer {
    fn exchange(&mut self, vendor: &Vendor) {
        assert_eq!(self.cluster.exchange(vendor), ReportVerdict::Accepted, "{:?}", self.week);
    }

    fn order(&self, vendor: &Vendor, reference: &str) {
        let (number, units) = (&self.installation, format!("all:cpa=+{MORE}"));
        let reference = format!("{reference} {number}");
        vendor.run(&["order", "place", number, "--reference", &reference, "--units", &units]);
    }
}

/// Sells to as many customers as asked for. Each installation has the sets of the first one.
fn customers(vendor: &Vendor, count: u8) -> Vec<Customer> {
    let sets = vendor.home().join("license-node/order.toml").display().to_string();
    let customer = |number: u8| {
        let installation = match number {
            1 => "1".to_owned(),
            _ => {
                let name = format!("site {number}");
                let added = ["installation", "add", "--customer", "For testing", &name];
                let installation = vendor.run(&added).replace("installation ", "");
                let reference = format!("first {number}");
                let order = ["--reference", &reference, "--sets", &sets];
                vendor.run(&[&["order", "place", &installation][..], &order].concat());
                installation
            }
        };
        let (cluster, week) = (Cluster::found(number), WEEKS[usize::from(number) % WEEKS.len()]);
        Customer { installation, week, cluster, former: None }
    };
    (1..=count).map(customer).collect()
}

fn a_vendor_is_restored_beside(count: u8) {
    let vendor = Vendor::open();
    let mut customers = customers(&vendor, count);
    let mut worked = 0;
    let mut work = |cluster: &mut Cluster, recognitions| {
        cluster.recognize(recognitions);
        worked += recognitions;
    };
    for customer in customers.iter_mut().filter(|it| it.week != Week::Enrols) {
        customer.cluster.enrol_for(&vendor, &customer.installation);
        customer.exchange(&vendor);
        work(&mut customer.cluster, 10);
        customer.exchange(&vendor);
    }
    let backup = vendor.back_up();
    for (number, customer) in (101..).zip(&mut customers) {
        match customer.week {
            Week::Idle => {}
            Week::Works => work(&mut customer.cluster, 5),
            Week::Orders | Week::OrdersLate => customer.order(&vendor, "lost"),
            Week::Enrols => customer.cluster.enrol_for(&vendor, &customer.installation),
            Week::Moves => {
                let next = Cluster::found(number);
                customer.former = Some(std::mem::replace(&mut customer.cluster, next));
                customer.cluster.enrol_for(&vendor, &customer.installation);
            }
        }
        if customer.week != Week::OrdersLate {
            customer.exchange(&vendor);
        }
        if let Some(former) = &mut customer.former {
            assert_eq!(former.exchange(&vendor), ReportVerdict::Retired);
        }
        work(&mut customer.cluster, 1);
    }
    vendor.run(&["restore", &backup]);

    for customer in &mut customers {
        let id = customer.cluster.id().to_string();
        if let Some(former) = &mut customer.former {
            assert_eq!(former.exchange(&vendor), ReportVerdict::Retired);
        }
        if matches!(customer.week, Week::Enrols | Week::Moves) {
            let report = customer.cluster.export();
            answer(&vendor, &report).expect_err("the License Node has forgotten this cluster");
            vendor.run(&["cluster", "adopt", &id, "--installation", &customer.installation]);
        }
        // The second report has what the License Node has forgotten: the totals, and the order.
        customer.exchange(&vendor);
        customer.exchange(&vendor);
        assert_eq!(vendor.flags(&customer.cluster), "", "{:?}", customer.week);
        let expected = if customer.week == Week::Orders { UNITS + MORE } else { UNITS };
        assert_eq!(units(&customer.cluster), expected, "{:?}", customer.week);
        // Only a person knows of an order that no cluster has received.
        if customer.week == Week::OrdersLate {
            customer.order(&vendor, "again");
        }
        let order = ["order", "place", &customer.installation, "--reference", &id];
        vendor.run(&[&order[..], &["--units", "all:cpa=+1"]].concat());
        customer.exchange(&vendor);
        let has_ordered = matches!(customer.week, Week::Orders | Week::OrdersLate);
        let expected = UNITS + 1 + if has_ordered { MORE } else { 0 };
        assert_eq!(units(&customer.cluster), expected, "{:?}", customer.week);
    }
    assert_eq!(vendor.recognitions(), worked);
}

#[test]
fn a_restored_vendor_serves_and_bills_customers_that_went_on() {
    a_vendor_is_restored_beside(6);
}

#[test]
#[ignore = "takes a minute: make slow T=restored-vendor"]
fn a_restored_vendor_serves_and_bills_a_hundred_customers_that_went_on() {
    a_vendor_is_restored_beside(100);
}
