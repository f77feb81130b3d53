//! In a clone, links the RocksDB that `scripts/build/rocksdb` fetches or compiles once for each machine.
//! Elsewhere, as in `cargo install --git`, librocksdb-sys builds its own.

use std::env;
use std::error::Error;
use std::process::{Command, Stdio};

const SCRIPT: &str = "../../../scripts/build/rocksdb";

fn main() -> Result<(), Box<dyn Error>> {
    for variable in ["ROCKSDB_LIB_DIR", "CXX", "LEASEHOLD_CACHE", "LEASEHOLD_COMPILE_ROCKSDB"] {
        println!("cargo:rerun-if-env-changed={variable}");
    }
    // `.cargo/config.toml` sets this value.
    if env::var("ROCKSDB_LIB_DIR").as_deref() != Ok("leasehold-cache") {
        return Ok(());
    }
    let output =
        Command::new(SCRIPT).arg(env::var("PROFILE")?).stderr(Stdio::inherit()).output()?;
    if !output.status.success() {
        return Err("RocksDB can't be built: `make tools` installs what it needs".into());
    }
    let library = str::from_utf8(&output.stdout)?.trim_end();
    let (folder, _) = library.rsplit_once('/').ok_or("the script has printed no path")?;
    // For a shared library, `scripts/build/rustc-wrapper` also makes this the programs' run path.
    println!("cargo:rustc-link-search=native={folder}");
    println!("cargo:rerun-if-changed={SCRIPT}");
    println!("cargo:rerun-if-changed={SCRIPT}-archive");
    // It has the version of RocksDB.
    println!("cargo:rerun-if-changed=../../../Cargo.lock");
    println!("cargo:rerun-if-changed={library}");
    Ok(())
}
