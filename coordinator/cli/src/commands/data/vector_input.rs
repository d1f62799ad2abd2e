//! The `--vector` and `--vector-file` options, shared by `atoll put` and `atoll search`.

use super::import::VectorReader;
use crate::output::error::CommandError;
use atoll_proto::Vector;
use bytes::Bytes;
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};

/// A vector given inline or as a file.
#[derive(Debug, clap::Args)]
#[group(multiple = false)]
pub(crate) struct VectorInput {
    /// Vector as a JSON array, such as `[0.1, -0.2]`, or as `{"b64": "<little-endian f32>"}`.
    #[arg(long, value_name = "JSON", value_parser = parse_vector, allow_hyphen_values = true)]
    pub(crate) vector: Option<Vector>,
    /// Read the vector from this JSON or f16bin file (see --vector-row), or from standard input if
    /// FILE is -. f16bin is a binary vector format, described in `atoll import --help`.
    #[arg(long, value_name = "FILE")]
    pub(crate) vector_file: Option<PathBuf>,
}

impl VectorInput {
    /// Returns the vector, or `None` if neither option was given. `row` is the 0-based row of an
    /// f16bin file.
    pub(crate) fn read(self, row: u32) -> Result<Option<Vector>, CommandError> {
        match self.vector_file {
            Some(path) => from_file(&path, row).map(Some),
            None => Ok(self.vector),
        }
    }
}

fn parse_vector(text: &str) -> Result<Vector, String> {
    serde_json::from_str(text).map_err(|error| error.to_string())
}

/// Reads a vector from an f16bin or JSON file. The file is f16bin if its length matches its header.
/// The first byte cannot decide, because a row count of 91 or 123 modulo 256 looks like `[` or `{`.
fn from_file(path: &Path, row: u32) -> Result<Vector, CommandError> {
    let read_error = |source| CommandError::File { operation: "read", path: path.to_owned(), source };

    // An f16bin file may be large, so stream a regular file instead of loading it into memory.
    if path.is_file()
        && let Ok(reader) = VectorReader::open(path)
    {
        return read_row(reader, path, row);
    }

    let bytes = read_bytes(path).map_err(read_error)?;
    if let Ok(reader) = VectorReader::from_f16bin(Box::new(Cursor::new(bytes.clone())), bytes.len() as u64) {
        return read_row(reader, path, row);
    }

    if row > 0 {
        return Err(CommandError::Usage(format!("{} is not an f16bin file, so it has no row {row}", path.display())));
    }
    serde_json::from_slice(&bytes).map_err(|error| {
        CommandError::Failed(format!("{} is neither a JSON vector ({error}) nor an f16bin file", path.display()))
    })
}

/// Reads one row of the vector file at `path`.
fn read_row(mut reader: VectorReader, path: &Path, row: u32) -> Result<Vector, CommandError> {
    let read_error = |source| CommandError::File { operation: "read", path: path.to_owned(), source };
    reader.skip(row.into()).map_err(read_error)?;
    let Some(values) = reader.next_row().map_err(read_error)? else {
        return Err(CommandError::Usage(format!("{} has no row {row}", path.display())));
    };

    Vector::new(values).map_err(|error| CommandError::Failed(format!("{}: {error}", path.display())))
}

/// Reads all of a file or of standard input. A pipe can be read only once, so both format checks
/// share the result.
fn read_bytes(path: &Path) -> io::Result<Bytes> {
    if path != Path::new("-") {
        return std::fs::read(path).map(Bytes::from);
    }

    let mut bytes = Vec::new();
    io::stdin().read_to_end(&mut bytes)?;
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::io::Write;
    use std::os::fd::AsRawFd;

    #[test]
    fn vector_is_read_from_a_pipe() {
        let (reader, mut writer) = io::pipe().unwrap();
        writer.write_all(b"[1, -0.5]\n").unwrap();
        drop(writer);
        let path = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
        assert_eq!(from_file(&path, 0).unwrap().as_slice(), [1.0, -0.5]);
    }

    #[test]
    fn vector_is_read_from_json_and_f16bin_files() {
        let directory = tempfile::tempdir().unwrap();
        let json = directory.path().join("v.json");
        std::fs::write(&json, "[1, -0.5]\n").unwrap();
        assert_eq!(from_file(&json, 0).unwrap().as_slice(), [1.0, -0.5]);
        assert!(matches!(from_file(&json, 1), Err(CommandError::Usage(_))));

        let binary = directory.path().join("v.f16bin");
        let mut bytes = Vec::new();
        bytes.extend(2_u32.to_le_bytes());
        bytes.extend(2_u32.to_le_bytes());
        for number in [1.0_f32, -0.5, 2.0, 0.25] {
            bytes.extend(half::f16::from_f32(number).to_le_bytes());
        }
        std::fs::write(&binary, bytes).unwrap();
        assert_eq!(from_file(&binary, 0).unwrap().as_slice(), [1.0, -0.5]);
        assert_eq!(from_file(&binary, 1).unwrap().as_slice(), [2.0, 0.25]);
        assert!(matches!(from_file(&binary, 2), Err(CommandError::Usage(_))));
    }
}
