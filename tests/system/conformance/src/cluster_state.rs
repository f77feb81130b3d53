//! An in-memory model of a license cluster, which the two fake nodes of a conformance scenario
//! share (`scripted_node.rs`).
//!
//! It tracks the checkouts and the billed usage, so that a scenario can check what the SDK under
//! test has left behind. Units are unlimited. A checkout is identified by its receipt, the token
//! that the SDK sends to renew or check in. If it renews at the other node, it gets a new receipt.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use leasehold_wire::v1::ReportRequest;

#[derive(Debug, Default)]
pub(crate) struct ScriptedClusterState {
    /// The checkouts that are not checked in, by their newest receipts.
    checkouts: BTreeMap<Vec<u8>, ScriptedCheckout>,
    /// The receipt for each node and request id.
    receipt_by_request: BTreeMap<(String, Vec<u8>), Vec<u8>>,
    /// For each checkout that moved to another node: its old receipt, and the new one.
    replaced_receipts: BTreeMap<Vec<u8>, Vec<u8>>,
    receipts_issued: u64,
    /// The engine instance and the number of each counted report, to detect duplicates.
    counted_reports: BTreeSet<(Vec<u8>, u64)>,
    /// Recognitions, syntheses and results of call progress analysis.
    billed: [u64; 3],
    overrun_ms: u64,
    /// The tenants that checkouts have named, in order and without repeats in a row. `-`: none.
    tenants: Vec<String>,
}

#[derive(Debug)]
struct ScriptedCheckout {
    node: String,
    started_at: Instant,
    expires_at: Instant,
}

impl ScriptedClusterState {
    /// Returns the receipt. As at a real node, this is idempotent: a retry with the same request id
    /// gets the same checkout, if that is still valid.
    pub(crate) fn check_out(
        &mut self,
        node: &str,
        request_id: &[u8],
        lifetime: Duration,
    ) -> Vec<u8> {
        let request_key = (node.to_owned(), request_id.to_vec());
        if let Some(receipt) = self.receipt_by_request.get(&request_key).cloned()
            && self.renew(node, &receipt, lifetime).is_some()
        {
            return receipt;
        }
        let receipt = self.grant(node, lifetime);
        self.receipt_by_request.insert(request_key, receipt.clone());
        receipt
    }

    pub(crate) fn record_tenant(&mut self, tenant: &str) {
        self.tenants.push(if tenant.is_empty() { "-" } else { tenant }.to_owned());
        self.tenants.dedup();
    }

    fn grant(&mut self, node: &str, lifetime: Duration) -> Vec<u8> {
        self.receipts_issued += 1;
        let receipt = format!("{node}-{}", self.receipts_issued).into_bytes();
        let now = Instant::now();
        self.checkouts.insert(
            receipt.clone(),
            ScriptedCheckout { node: node.to_owned(), started_at: now, expires_at: now + lifetime },
        );
        receipt
    }

    /// Returns the new receipt, which is empty if the checkout stays at its node. Returns `None` if
    /// the checkout has expired or is unknown.
    pub(crate) fn renew(
        &mut self,
        node: &str,
        receipt: &[u8],
        lifetime: Duration,
    ) -> Option<Vec<u8>> {
        // The SDK has missed the answer with the new receipt, so renew that one for it.
        if let Some(newer) = self.replaced_receipts.get(receipt).cloned() {
            let newest = self.renew(node, &newer, lifetime)?;
            return Some(if newest.is_empty() { newer } else { newest });
        }
        let checkout = self.checkouts.get_mut(receipt)?;
        if checkout.expires_at <= Instant::now() {
            return None;
        }
        if checkout.node == node {
            checkout.expires_at = Instant::now() + lifetime;
            return Some(Vec::new());
        }
        // The checkout moves to this node.
        self.checkouts.remove(receipt);
        let newer = self.grant(node, lifetime);
        self.replaced_receipts.insert(receipt.to_vec(), newer.clone());
        Some(newer)
    }

    pub(crate) fn check_in(&mut self, receipt: &[u8]) {
        self.checkouts.remove(receipt);
    }

    /// Adds a usage report to the totals. A retried report counts once, as in a real cluster.
    pub(crate) fn bill(&mut self, report: &ReportRequest) {
        if !self.counted_reports.insert((report.engine_instance.to_vec(), report.number)) {
            return;
        }
        for item in &report.items {
            self.overrun_ms += item.overrun_ms;
            for usage in &item.usage {
                let counts = [usage.recognitions, usage.syntheses, usage.cpa_results];
                self.billed.iter_mut().zip(counts).for_each(|(billed, count)| *billed += count);
            }
        }
    }

    /// Returns the result of the scenario step `cluster NAME`, or `None` for an unknown name.
    pub(crate) fn statistic(&self, name: &str) -> Option<String> {
        let checkouts = self.checkouts.values();
        Some(match name {
            "held" => checkouts.count().to_string(),
            "unexpired" => {
                let unexpired = checkouts.filter(|checkout| checkout.expires_at > Instant::now());
                unexpired.count().to_string()
            }
            "oldest" => {
                let ages_ms = checkouts.map(|checkout| checkout.started_at.elapsed().as_millis());
                ages_ms.max().unwrap_or(0).to_string()
            }
            "billed" => self.billed.map(|count| count.to_string()).join(" "),
            "tenants" => self.tenants.join(" "),
            "overrun" => self.overrun_ms.to_string(),
            _ => return None,
        })
    }
}
