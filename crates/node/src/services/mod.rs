//! The gRPC services. They parse a request, ask an actor, and write the response.
//! They decide nothing.

pub(crate) mod access;
pub mod admin;
pub(crate) mod doctor;
pub mod licensing;
pub mod members;
pub mod peers;
