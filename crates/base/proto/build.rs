//! Generates the gRPC code from the API of release 0.3.0, whose descriptors never change.

use std::error::Error;

use prost::Message;

const RELEASED_API: &[u8] = include_bytes!("api-0.3.0.binpb");

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    let generator = tonic_prost_build::configure().bytes(".");
    let descriptors = Message::decode(RELEASED_API)?;
    generator.codec_path("crate::codec::SmallBuffers").compile_fds(descriptors)?;
    Ok(())
}
