//! Detects an import file's format from its first bytes and its name.

use std::path::Path;

const PANDAS_TO_PARQUET: &str = "load it with pandas and save it with `to_parquet`";

/// A file format that `atoll import` reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Format {
    Jsonl,
    Parquet,
    Csv,
    Tsv,
    Npy,
    Fvecs,
    F16bin,
}

/// Returns the format of a file that starts with `head` after gzip decompression. The default is
/// JSON Lines. The error names an unsupported format and its conversion.
pub(crate) fn detect(path: &Path, head: &[u8]) -> Result<Format, String> {
    let name = path.to_string_lossy().to_lowercase();
    let extension = name.trim_end_matches(".gz").rsplit_once('.').map_or("", |(_, extension)| extension);
    let unsupported = |format: &str, conversion: &str| Err(format!("{format} is not supported; {conversion}"));
    let text = head.strip_prefix("\u{feff}".as_bytes()).unwrap_or(head).trim_ascii_start();

    match (extension, head) {
        (_, [b'P', b'A', b'R', b'1', ..]) => Ok(Format::Parquet),
        (_, [0x93, b'N', b'U', b'M', b'P', b'Y', ..]) => Ok(Format::Npy),
        // These formats start with a count, which may look like any magic number.
        ("fvecs", _) => Ok(Format::Fvecs),
        ("f16bin" | "fbin", _) => Ok(Format::F16bin),
        ("ivecs" | "bvecs" | "u8bin" | "i8bin", _) => {
            unsupported("a file of integer vectors", "convert it with `numpy.save(\"v.npy\", array.astype(\"f4\"))`")
        }
        ("npz", _) => {
            unsupported("a NumPy .npz archive", "extract its .npy files with `unzip`, and import one of them")
        }
        ("xlsx" | "xls" | "ods", _) => unsupported("a spreadsheet", "save it as CSV"),
        (_, [b'P', b'K', 3, 4, ..]) => unsupported("a ZIP archive", "extract it with `unzip`"),
        (_, [b'A', b'R', b'R', b'O', b'W', b'1', ..] | [0xff, 0xff, 0xff, 0xff, ..]) => {
            unsupported("Arrow IPC (Feather)", "convert it with `pyarrow.parquet.write_table`")
        }
        (_, [0x89, b'H', b'D', b'F', ..]) => {
            unsupported("HDF5", "convert it with `numpy.save(\"v.npy\", h5py.File(path)[\"train\"])`")
        }
        (_, [0x28, 0xb5, 0x2f, 0xfd, ..]) => unsupported("Zstandard compression", "decompress it with `unzstd`"),
        (_, [0xfd, b'7', b'z', b'X', b'Z', ..]) => unsupported("xz compression", "decompress it with `unxz`"),
        (_, [b'B', b'Z', b'h', b'1'..=b'9', ..]) => unsupported("bzip2 compression", "decompress it with `bunzip2`"),
        (_, [0x80, 2..=5, ..]) => unsupported("a Python pickle", PANDAS_TO_PARQUET),
        (_, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) => unsupported("UTF-16", "convert it with `iconv -f utf-16 -t utf-8`"),
        _ if head.starts_with(b"SQLite format 3\0") => unsupported("an SQLite database", PANDAS_TO_PARQUET),
        ("parquet", _) => Ok(Format::Parquet),
        ("npy", _) => Ok(Format::Npy),
        ("csv", _) => Ok(Format::Csv),
        ("tsv", _) => Ok(Format::Tsv),
        _ if text.starts_with(b"[") => unsupported("a JSON array", "convert it to JSON Lines with `jq -c '.[]'`"),
        _ if text.starts_with(b"{\n") || text.starts_with(b"{\r\n") => {
            unsupported("indented JSON", "convert it to JSON Lines with `jq -c .`")
        }
        _ => Ok(Format::Jsonl),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn magic_bytes_take_precedence_over_the_extension() {
        assert_eq!(detect(Path::new("rows.csv"), b"PAR1"), Ok(Format::Parquet));
        assert_eq!(detect(Path::new("ROWS.TSV.gz"), b"[a]\tb"), Ok(Format::Tsv));
        assert_eq!(detect(Path::new("v.f16bin"), b"[\0\0\0"), Ok(Format::F16bin));
        assert_eq!(detect(Path::new("-"), b"{\"key\":1}"), Ok(Format::Jsonl));
    }

    #[test]
    fn unsupported_format_is_named_with_its_conversion() {
        for (name, head, format, conversion) in [
            ("v.npz", &b"PK\x03\x04"[..], ".npz", "unzip"),
            ("rows.xlsx", &b"PK\x03\x04"[..], "spreadsheet", "CSV"),
            ("rows", &b"ARROW1"[..], "Arrow", "write_table"),
            ("v.h5", &b"\x89HDF\r\n"[..], "HDF5", "h5py"),
            ("rows.json", &b" [{}]"[..], "JSON array", "jq"),
        ] {
            let error = detect(Path::new(name), head).unwrap_err();
            assert!(error.contains(format) && error.contains(conversion) && !error.contains('\n'), "{error}");
        }
    }
}
