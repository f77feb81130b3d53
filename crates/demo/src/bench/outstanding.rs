//! Measures what many outstanding checkouts cost: memory, and time for each further checkout. A
//! checkout is outstanding from its grant until its check-in.

use std::time::{Duration, Instant};

use anyhow::Context;
use leasehold_client::Connection;
use leasehold_display::{new_table, render_table};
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

/// The most memory, in bytes, that an outstanding checkout may add. A million checkouts then take
/// 200 MB.
const MAX_BYTES_PER_CHECKOUT: f64 = 200.0;
/// The items of a request that only adds outstanding checkouts: as many as a request may have.
const FILL_BATCH_ITEMS: usize = leasehold_types::limits::ITEMS_PER_CALL_MAX;
/// The items of a measured request, and the number of such requests at each level.
const MEASURED_ITEMS: usize = 16;
const MEASURED_REQUESTS: usize = 500;
/// The lifetime of checkouts. None of them may expire during the measurement.
const TTL_MS: u64 = 600_000;
/// The number of outstanding checkouts at the lowest level.
const FIRST_LEVEL_CHECKOUTS: usize = 100;

/// Checks out `most` units in total, and measures at each power of ten on the way.
///
/// # Errors
/// If the node can't be started or does not grant the units.
pub async fn measure_growth(most: usize, mut progress: impl FnMut(&str)) -> anyhow::Result<Growth> {
    // Many more units than checkouts, so that the node always has free units.
    let units = 2 * most as u64 + 100_000;
    let node = EmbeddedNode::start(false, 0, units, Some(TTL_MS)).await?;
    let connection = open_connections(&node.endpoint(), &node.security(0), 1)?.remove(0);
    let measured = measure_levels(most, &connection, &mut progress).await;
    node.stop().await;
    measured
}

async fn measure_levels(
    most: usize,
    connection: &Connection,
    progress: &mut impl FnMut(&str),
) -> anyhow::Result<Growth> {
    let mut fill = LoadWorker::new(connection, FEATURE, FILL_BATCH_ITEMS)?;
    let mut probe = LoadWorker::new(connection, FEATURE, MEASURED_ITEMS)?;
    // This first measurement only warms up. It allocates buffers, fills pools and loads code, and
    // that memory does not depend on the number of checkouts.
    measure_us_per_checkout(&mut probe).await?;
    let resident_before = resident_bytes()?;
    let mut outstanding = 0;
    let mut levels = Vec::new();
    let goals = std::iter::successors(Some(FIRST_LEVEL_CHECKOUTS), |goal| Some(goal * 10));
    for goal in goals.take_while(|goal| *goal < most).chain([most]) {
        progress(&format!("{goal} outstanding"));
        while outstanding < goal {
            fill.items = FILL_BATCH_ITEMS.min(goal - outstanding);
            for answer in fill.check_out().await? {
                require_grant(answer)?;
            }
            outstanding += fill.items;
        }
        let resident_mb = megabytes(resident_bytes()?);
        let us_per_checkout = measure_us_per_checkout(&mut probe).await?;
        levels.push(Level { outstanding, us_per_checkout, resident_mb });
    }
    let grown = levels.last().map_or(0.0, |level| level.resident_mb) - megabytes(resident_before);
    let bytes_per_checkout = grown * 1e6 / f64::from(u32::try_from(most)?);
    Ok(Growth { build: BUILD_PROFILE, levels, bytes_per_checkout })
}

/// Returns the median time for each item of a checkout request, in microseconds.
async fn measure_us_per_checkout(probe: &mut LoadWorker) -> anyhow::Result<f64> {
    let mut took = Vec::with_capacity(MEASURED_REQUESTS);
    for _ in 0..MEASURED_REQUESTS {
        let began = Instant::now();
        let answers = probe.check_out().await?;
        took.push(began.elapsed());
        probe.check_in(answers).await?;
    }
    let items = f64::from(u32::try_from(probe.items)?);
    Ok(median(took.iter().map(Duration::as_secs_f64)) * 1e6 / items)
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
        let head = ["OUTSTANDING", "µs/CHECKOUT", "RESIDENT MB"];
        let mut table = new_table(&head, &head);
        for level in &self.levels {
            table.add_row([
                level.outstanding.to_string(),
                format!("{:.2}", level.us_per_checkout),
                format!("{:.0}", level.resident_mb),
            ]);
        }
        format!(
            "build        {}\n\
             measured     calls of {MEASURED_ITEMS} items, one at a time, in plain text\n\
             memory       {:.0} bytes for each outstanding checkout, at most \
             {MAX_BYTES_PER_CHECKOUT}: {}\n\n{}",
            self.build,
            self.bytes_per_checkout,
            if self.is_good() { "pass" } else { "FAIL" },
            render_table(&table)
        )
    }
}
