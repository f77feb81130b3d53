//! Clusters that form themselves from a section `[cluster]`. The secrets, the profile and the
//! engines' certificates come from `leasehold certs`, as an operator makes them.

mod backups;
mod certificates;
mod client_certificates;
mod configuration;
mod fixture;
mod folder;
mod founding;
mod load;
mod replacement;
mod soak;
mod support_bundle;
mod wrong_commands;
