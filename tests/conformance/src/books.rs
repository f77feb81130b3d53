//! What the scripted nodes know together: the checkouts, and the work on the bill.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use leasehold_proto::v1::ReportRequest;

#[derive(Debug, Default)]
pub(crate) struct Books {
    /// The checkouts that are not checked in, by their newest receipts.
    held: BTreeMap<Vec<u8>, Checkout>,
    receipts: u64,
    /// The engine and the number of each report that was counted.
    reports: BTreeSet<(Vec<u8>, u64)>,
    /// Recognitions, syntheses and results of call progress analysis.
    billed: [u64; 3],
    overrun_ms: u64,
}

#[derive(Debug)]
struct Checkout {
    node: String,
    began: Instant,
    until: Instant,
}

impl Books {
    /// Returns the receipt.
    pub(crate) fn grant(&mut self, node: &str, lifetime: Duration) -> Vec<u8> {
        self.receipts += 1;
        let (receipt, began) = (format!("{node}-{}", self.receipts).into_bytes(), Instant::now());
        self.held.insert(
            receipt.clone(),
            Checkout { node: node.to_owned(), began, until: began + lifetime },
        );
        receipt
    }

    /// Returns the new receipt, which is empty if the checkout stays at its node. `None`: it has expired.
    pub(crate) fn renew(
        &mut self,
        node: &str,
        receipt: &[u8],
        lifetime: Duration,
    ) -> Option<Vec<u8>> {
        let checkout = self.held.get_mut(receipt).filter(|it| it.until > Instant::now())?;
        if checkout.node == node {
            checkout.until = Instant::now() + lifetime;
            return Some(Vec::new());
        }
        self.held.remove(receipt);
        Some(self.grant(node, lifetime))
    }

    pub(crate) fn check_in(&mut self, receipt: &[u8]) {
        self.held.remove(receipt);
    }

    /// A report that is repeated counts once, as in a cluster.
    pub(crate) fn bill(&mut self, report: &ReportRequest) {
        if !self.reports.insert((report.engine_instance.to_vec(), report.number)) {
            return;
        }
        for item in &report.items {
            self.overrun_ms += item.overrun_ms;
            for work in &item.usage {
                let done = [work.recognitions, work.syntheses, work.cpa_results];
                self.billed.iter_mut().zip(done).for_each(|(billed, done)| *billed += done);
            }
        }
    }

    pub(crate) fn figure(&self, name: &str) -> Option<String> {
        let held = self.held.values();
        Some(match name {
            "held" => held.count().to_string(),
            "unexpired" => held.filter(|it| it.until > Instant::now()).count().to_string(),
            "oldest" => {
                held.map(|it| it.began.elapsed().as_millis()).max().unwrap_or(0).to_string()
            }
            "billed" => self.billed.map(|it| it.to_string()).join(" "),
            "overrun" => self.overrun_ms.to_string(),
            _ => return None,
        })
    }
}
