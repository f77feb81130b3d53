//! The gRPC services for engines (the licensed programs) and for other nodes. They parse a request,
//! ask an actor, and write the response. They decide nothing. The operators' API is in
//! `leasehold-admin`.

pub mod licensing;
pub mod members;
pub mod peers;
