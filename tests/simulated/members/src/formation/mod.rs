//! Histories of clusters that form themselves. Each machine has the same list of members, and runs
//! the product's own `FormationTask`. No operator founds the cluster or tells a node to join.
//!
//! Three or five fresh nodes start in any order, and crash while they found and join. Then comes a
//! scene that the seed selects, in which disks are lost or links are cut. Besides the checks of
//! every history, these hold:
//!
//! * One list never gives two clusters.
//! * A member is removed only after another node has taken its address and it has been silent for a
//!   lease. A name is replaced once in ten minutes at most.
//! * In the end all listed nodes vote, and the cluster has no other member.

mod bug;
mod cluster;
mod founding;
mod scenes;
mod verdict;

pub use bug::FormationBug;
pub(crate) use cluster::ClusterSection;
pub(crate) use scenes::run_history;
