//! The wording that the command line, the dashboard and the demo share: it turns values of the
//! admin API into text. The text is plain, and the dashboard's templates escape it.
//!
//! A `*_name` function returns the value that the command line prints in JSON, and mostly in its
//! tables too. Scripts match on these names, so they must not change. A `*_label` function returns
//! the text that people see, which may be clearer: the name `ended` has the label
//! `down`. Keep the two functions of a pair together, so that a new value is added to both.

mod audit;
mod callers;
mod capacity;
mod denials;
mod diagnostics;
mod events;
mod exchanges;
mod format;
mod history;
mod holders;
mod isolation;
mod operations;
mod policy;
mod preview;
mod sessions;
mod sets;
mod states;
mod table;

pub use audit::*;
pub use callers::*;
pub use capacity::*;
pub use denials::*;
pub use diagnostics::*;
pub use events::*;
pub use exchanges::*;
pub use format::*;
pub use history::*;
pub use holders::*;
pub use isolation::*;
pub use leasehold_pages::to_sentence;
pub use operations::*;
pub use policy::*;
pub use preview::*;
pub use sessions::*;
pub use sets::*;
pub use states::*;
pub use table::*;
