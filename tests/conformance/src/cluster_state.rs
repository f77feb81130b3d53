//! What the scripted nodes know together: the checkouts, and the work on the bill.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use leasehold_proto::v1::ReportRequest;

#[derive(Debug, Default)]
pub(crate) struct ScriptedClusterState {
    /// The checkouts that are not checked in, by their newest receipts.
    checkouts: BTreeMap<Vec<u8>, ScriptedCheckout>,
    /// The receipt for each node and request id.
    receipt_by_request: BTreeMap<(String, Vec<u8>), Vec<u8>>,
    /// The receipt that has replaced another one.
    replaced_receipts: BTreeMap<Vec<u8>, Vec<u8>>,
    receipts_issued: u64,
    /// The engine and the number of each report that was counted.
    counted_reports: BTreeSet<(Vec<u8>, u64)>,
    /// Recognitions, syntheses and results of call progress analysis.
    billed: [u64; 3],
    overrun_ms: u64,
}

#[derive(Debug)]
struct ScriptedCheckout {
    node: String,
    started_at: Instant,
    expires_at: Instant,
}

impl ScriptedClusterState {
    /// Returns the receipt. A repeated request gets the same checkout, as at a real node.
    pub(crate) fn check_out(&mut self, node: &str, request: &[u8], lifetime: Duration) -> Vec<u8> {
        let asked = (node.to_owned(), request.to_vec());
        if let Some(receipt) = self.receipt_by_request.get(&asked).cloned()
            && self.renew(node, &receipt, lifetime).is_some()
        {
            return receipt;
        }
        let receipt = self.grant(node, lifetime);
        self.receipt_by_request.insert(asked, receipt.clone());
        receipt
    }

    fn grant(&mut self, node: &str, lifetime: Duration) -> Vec<u8> {
        self.receipts_issued += 1;
        let (receipt, began) =
            (format!("{node}-{}", self.receipts_issued).into_bytes(), Instant::now());
        self.checkouts.insert(
            receipt.clone(),
            ScriptedCheckout {
                node: node.to_owned(),
                started_at: began,
                expires_at: began + lifetime,
            },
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
        // The engine has missed the answer with the new receipt.
        if let Some(newer) = self.replaced_receipts.get(receipt).cloned() {
            let newest = self.renew(node, &newer, lifetime)?;
            return Some(if newest.is_empty() { newer } else { newest });
        }
        let checkout =
            self.checkouts.get_mut(receipt).filter(|it| it.expires_at > Instant::now())?;
        if checkout.node == node {
            checkout.expires_at = Instant::now() + lifetime;
            return Some(Vec::new());
        }
        self.checkouts.remove(receipt);
        let newer = self.grant(node, lifetime);
        self.replaced_receipts.insert(receipt.to_vec(), newer.clone());
        Some(newer)
    }

    pub(crate) fn check_in(&mut self, receipt: &[u8]) {
        self.checkouts.remove(receipt);
    }

    /// A report that is repeated counts once, as in a cluster.
    pub(crate) fn bill(&mut self, report: &ReportRequest) {
        if !self.counted_reports.insert((report.engine_instance.to_vec(), report.number)) {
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

    pub(crate) fn statistic(&self, name: &str) -> Option<String> {
        let held = self.checkouts.values();
        Some(match name {
            "held" => held.count().to_string(),
            "unexpired" => held.filter(|it| it.expires_at > Instant::now()).count().to_string(),
            "oldest" => {
                held.map(|it| it.started_at.elapsed().as_millis()).max().unwrap_or(0).to_string()
            }
            "billed" => self.billed.map(|it| it.to_string()).join(" "),
            "overrun" => self.overrun_ms.to_string(),
            _ => return None,
        })
    }
}
