//! The readers of the file formats.

pub(super) mod csv_file;
pub(super) mod format;
pub(super) mod parquet_file;
pub(super) mod vector_file;
