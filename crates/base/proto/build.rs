//! Generates the gRPC code from the recorded API of release 0.3.0.

use std::error::Error;

use prost::Message;

const RELEASED_API: &[u8] = include_bytes!("../../../tests/releases/3-4f93cfe5/api.binpb");

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    let generator = tonic_prost_build::configure().bytes(".");
    let descriptors = Message::decode(RELEASED_API)?;
    generator.codec_path("crate::codec::SmallBuffers").compile_fds(descriptors)?;
    Ok(())
}
