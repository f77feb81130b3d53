//! The compression of RocksDB's table files, which is part of the stored format.

use rocksdb::DBCompressionType;

/// RocksDB's default depends on the libraries that it was built with. Releases have none of them,
/// so after a rollback they could not read a compressed file.
pub(crate) const COMPRESSION: DBCompressionType = DBCompressionType::None;
