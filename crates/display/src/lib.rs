//! The wording that the command line, the dashboard and the demo share, so that one state has one name
//! everywhere. It makes plain text only: the dashboard's templates escape it.

mod describe;
mod format;
mod table;

pub use describe::*;
pub use format::*;
pub use table::*;
