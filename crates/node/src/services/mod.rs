//! The gRPC services for engines and for other nodes. They parse a request, ask an actor, and write the response.
//! They decide nothing.

pub mod licensing;
pub mod members;
pub mod peers;
