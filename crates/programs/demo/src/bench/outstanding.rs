//! A scaling benchmark: how a node's memory and checkout latency grow with the number of
//! outstanding checkouts. A checkout is outstanding from its grant until its check-in.
//!
//! One worker fills an embedded node with checkouts and never checks them in. At 100, 1,000, 10,000
//! and so on, a second worker probes the latency, and the process's resident memory is read.

use std::time::{Duration, Instant};

use anyhow::Context;
use leasehold_client::connection::Connection;
use leasehold_display::Column::Number;
use leasehold_display::{Cell, format_rows};
use serde::Serialize;

use super::load::{LoadWorker, require_grant};
use super::node::EmbeddedNode;
use super::report::{BUILD_PROFILE, median};
use super::{FEATURE, open_connections};

/// How a node's cost grows from few to many outstanding checkouts.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Growth {
    pub build: &'static str,
    pub levels: Vec<Level>,
    /// The memory that one outstanding checkout adds to the process, including its request id.
    pub bytes_per_checkout: f64,
}

/// What was measured with `outstanding` checkouts at the node.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Level {
    pub outstanding: usize,
    /// The median time of a checkout request, divided by its items. This includes the transport.
    pub us_per_checkout: f64,
    /// The memory of the whole process: the node, its client and the libraries.
    pub resident_mb: f64,
}

/// The maximum memory that an outstanding checkout may add. A full node, with 4 million, then takes 1 GB.
const MAX_BYTES_PER_CHECKOUT: f64 = 250.0;
/// The batch size for filling the node: the most checkouts (items) that one request may have.
const FILL_BATCH_ITEMS: usize = leasehold_types::limits::ITEMS_PER_REQUEST_MAX;
/// The batch size of a measured request, and the number of such requests at each level.
const MEASURED_ITEMS: usize = 16;
const MEASURED_REQUESTS: usize = 500;
/// The lifetime of checkouts. None of them may expire during the measurement.
const TTL_MS: u64 = 600_000;
/// The number of outstanding checkouts at the lowest level.
const FIRST_LEVEL_CHECKOUTS: usize = 100;

/// Checks out `max_outstanding` units in total, and measures at each power of ten on the way.
///
/// # Errors
/// If the node can't be started or does not grant the units.
pub async fn measure_growth(
    max_outstanding: usize,
    mut progress: impl FnMut(&str),
) -> anyhow::Result<Growth> {
    // Many more units than checkouts, so that the node always has free units.
    let units = 2 * max_outstanding as u64 + 100_000;
    let uses_tls = false;
    let only_client = 0;
    let node = EmbeddedNode::start(uses_tls, only_client, units, Some(TTL_MS)).await?;
    let connection = open_connections(&node.endpoint(), &node.security(only_client), 1)?.remove(0);
    let growth = measure_levels(max_outstanding, &connection, &mut progress).await;
    node.stop().await;
    growth
}

async fn measure_levels(
    max_outstanding: usize,
    connection: &Connection,
    progress: &mut impl FnMut(&str),
) -> anyhow::Result<Growth> {
    let mut filler = LoadWorker::new(connection, FEATURE, FILL_BATCH_ITEMS)?;
    let mut probe = LoadWorker::new(connection, FEATURE, MEASURED_ITEMS)?;
    // This first measurement only warms up. The memory that it allocates, such as for buffers and
    // code, does not depend on the number of checkouts, so it belongs to the baseline.
    measure_us_per_checkout(&mut probe).await?;
    let resident_before = resident_bytes()?;
    let mut outstanding = 0;
    let mut levels = Vec::new();
    let powers_of_ten = std::iter::successors(Some(FIRST_LEVEL_CHECKOUTS), |size| Some(size * 10));
    let level_sizes =
        powers_of_ten.take_while(|size| *size < max_outstanding).chain([max_outstanding]);
    for level_size in level_sizes {
        progress(&format!("{level_size} outstanding"));
        while outstanding < level_size {
            filler.items = FILL_BATCH_ITEMS.min(level_size - outstanding);
            for answer in filler.check_out().await? {
                require_grant(answer)?;
            }
            outstanding += filler.items;
        }
        let resident_mb = megabytes(resident_bytes()?);
        let us_per_checkout = measure_us_per_checkout(&mut probe).await?;
        levels.push(Level { outstanding, us_per_checkout, resident_mb });
    }
    let grown_mb =
        levels.last().map_or(0.0, |level| level.resident_mb) - megabytes(resident_before);
    let bytes_per_checkout = grown_mb * 1e6 / f64::from(u32::try_from(max_outstanding)?);
    Ok(Growth { build: BUILD_PROFILE, levels, bytes_per_checkout })
}

/// Returns the median time for each item of a checkout request, in microseconds.
async fn measure_us_per_checkout(probe: &mut LoadWorker) -> anyhow::Result<f64> {
    let mut latencies = Vec::with_capacity(MEASURED_REQUESTS);
    for _ in 0..MEASURED_REQUESTS {
        let started_at = Instant::now();
        let answers = probe.check_out().await?;
        latencies.push(started_at.elapsed());
        probe.check_in(answers).await?;
    }
    let items = f64::from(u32::try_from(probe.items)?);
    Ok(median(latencies.iter().map(Duration::as_secs_f64)) * 1e6 / items)
}

fn resident_bytes() -> anyhow::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status").context("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().trim_end_matches(" kB").parse::<u64>().ok());
    Ok(1_024 * kilobytes.context("/proc/self/status does not say how much memory is resident")?)
}

fn megabytes(bytes: u64) -> f64 {
    // The memory of a process, in kilobytes, fits in 32 bits.
    f64::from(u32::try_from(bytes / 1_024).unwrap_or(u32::MAX)) * 1_024.0 / 1e6
}

impl Growth {
    /// Whether an outstanding checkout adds at most `MAX_BYTES_PER_CHECKOUT` bytes.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.bytes_per_checkout <= MAX_BYTES_PER_CHECKOUT
    }

    /// Returns the result as text for people.
    #[must_use]
    pub fn text(&self) -> String {
        let columns = ["Outstanding", "Per checkout", "Resident MB"].map(Number);
        let rows = self.levels.iter().map(|level| {
            [
                level.outstanding.to_string(),
                format!("{:.2} µs", level.us_per_checkout),
                format!("{:.0}", level.resident_mb),
            ]
            .map(Cell::from)
        });
        format!(
            "build        {}\n\
             measured     calls of {MEASURED_ITEMS} items, one at a time, in plain text\n\
             memory       {:.0} bytes for each outstanding checkout, at most \
             {MAX_BYTES_PER_CHECKOUT}: {}\n\n{}",
            self.build,
            self.bytes_per_checkout,
            if self.is_good() { "pass" } else { "FAIL" },
            format_rows(&columns, rows)
        )
    }
}
