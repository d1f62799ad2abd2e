//! Detects an import file's format from its first bytes and its name.

use std::path::Path;

const PANDAS_TO_PARQUET: &str = "load it with pandas and save it with `to_parquet`";
const PANDAS_READ_FEATHER: &str = "convert it with `pandas.read_feather(path).to_parquet(\"rows.parquet\")`";
const COMPRESSION_SUFFIXES: [&str; 3] = [".gz", ".zst", ".zstd"];
const MARKDOWN_EXTENSIONS: [&str; 3] = ["md", "markdown", "mdx"];

/// A file format that `atoll import` reads. If a directory has equally many files of 2 formats, the
/// earlier one is selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Format {
    Parquet,
    Csv,
    Tsv,
    Jsonl,
    Json,
    Npy,
    Fvecs,
    F16bin,
    #[value(alias = "markdown")]
    Text,
}

impl Format {
    /// Returns the format that a file's extension indicates.
    pub(super) fn from_name(path: &Path) -> Option<Self> {
        Some(match extension(path).as_str() {
            "parquet" | "pq" => Self::Parquet,
            "csv" => Self::Csv,
            "tsv" => Self::Tsv,
            "jsonl" | "ndjson" => Self::Jsonl,
            "json" => Self::Json,
            "npy" => Self::Npy,
            "fvecs" => Self::Fvecs,
            "f16bin" | "fbin" => Self::F16bin,
            "txt" | "text" | "rst" | "adoc" => Self::Text,
            other => MARKDOWN_EXTENSIONS.contains(&other).then_some(Self::Text)?,
        })
    }

    /// Returns the same value for formats that one import may mix.
    pub(super) fn family(self) -> Self {
        if self == Self::Json { Self::Jsonl } else { self }
    }

    pub(super) fn is_vector_file(self) -> bool {
        matches!(self, Self::Npy | Self::Fvecs | Self::F16bin)
    }
}

pub(super) fn has_compressed_name(path: &Path) -> bool {
    let name = path.to_string_lossy().to_lowercase();
    COMPRESSION_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

pub(super) fn has_markdown_name(path: &Path) -> bool {
    MARKDOWN_EXTENSIONS.contains(&extension(path).as_str())
}

/// Returns the lowercase extension before that of the compression, or an empty string.
fn extension(path: &Path) -> String {
    let name = if has_compressed_name(path) { path.file_stem() } else { path.file_name() };
    Path::new(name.unwrap_or_default()).extension().unwrap_or_default().to_string_lossy().to_lowercase()
}

/// Returns the format of a file that starts with `head` after decompression. The default is JSON
/// Lines. The error names an unsupported format and its conversion.
pub(super) fn detect(path: &Path, head: &[u8]) -> Result<Format, String> {
    let unsupported = |format: &str, conversion: &str| Err(format!("{format} is not supported; {conversion}"));
    if has_compressed_name(path) && path.metadata().is_ok_and(|file| file.is_file() && file.len() == 0) {
        return Err("the file is empty, so it is truncated; copy it again".to_owned());
    }

    match (extension(path).as_str(), head) {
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
        ("xlsx" | "xls" | "ods", _) => unsupported("a spreadsheet", "save it as \"CSV UTF-8\""),
        ("pdf", _) => unsupported("PDF", "convert it to text with `pdftotext`"),
        ("docx" | "odt" | "epub" | "html" | "htm", _) => {
            unsupported("this document format", "convert it to Markdown with `pandoc -t gfm`")
        }
        (_, [b'P', b'K', 3, 4, ..]) => unsupported("a ZIP archive", "extract it with `unzip`"),
        (_, [b'A', b'R', b'R', b'O', b'W', b'1', ..] | [0xff, 0xff, 0xff, 0xff, ..]) => {
            unsupported("Arrow IPC (Feather)", PANDAS_READ_FEATHER)
        }
        (_, [0x89, b'H', b'D', b'F', ..]) => {
            unsupported("HDF5", "convert it with `numpy.save(\"v.npy\", h5py.File(path)[\"train\"])`")
        }
        (_, [0xfd, b'7', b'z', b'X', b'Z', ..]) => unsupported("xz compression", "decompress it with `unxz`"),
        (_, [b'B', b'Z', b'h', b'1'..=b'9', ..]) => unsupported("bzip2 compression", "decompress it with `bunzip2`"),
        (_, [0x80, 2..=5, ..]) => unsupported("a Python pickle", PANDAS_TO_PARQUET),
        (_, [0xff, 0xfe, ..] | [0xfe, 0xff, ..]) => unsupported("UTF-16", "convert it with `iconv -f utf-16 -t utf-8`"),
        _ if head.starts_with(b"SQLite format 3\0") => unsupported("an SQLite database", PANDAS_TO_PARQUET),
        _ => Ok(detect_text_format(path, head)),
    }
}

/// Distinguishes the formats that have no magic number. DuckDB and Spark write JSON Lines to files
/// that end in `.json`.
fn detect_text_format(path: &Path, head: &[u8]) -> Format {
    let text = head.strip_prefix("\u{feff}".as_bytes()).unwrap_or(head).trim_ascii();
    let first_line = text.split(|byte| *byte == b'\n').next().unwrap_or_default().trim_ascii();
    let has_json_lines = first_line.len() < text.len() && first_line.starts_with(b"{\"") && first_line.ends_with(b"}");

    match Format::from_name(path) {
        Some(Format::Json | Format::Text) if has_json_lines && !has_markdown_name(path) => Format::Jsonl,
        None | Some(Format::Jsonl) if text.starts_with(b"[") || first_line == b"{" => Format::Json,
        Some(format) => format,
        None => Format::Jsonl,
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
    fn json_lines_are_detected_by_their_content() {
        assert_eq!(detect(Path::new("rows.json.zst"), b"{\"a\":1}\n{\"a\":2}\n"), Ok(Format::Jsonl));
        assert_eq!(detect(Path::new("rows.json"), b"{\"a\":{\"0\":1}}\n"), Ok(Format::Json));
        assert_eq!(detect(Path::new("-"), b" [{}]"), Ok(Format::Json));
        assert_eq!(detect(Path::new("README.md"), b"[a](b)"), Ok(Format::Text));
    }

    #[test]
    fn unsupported_format_is_named_with_its_conversion() {
        for (name, head, format, conversion) in [
            ("v.npz", &b"PK\x03\x04"[..], ".npz", "unzip"),
            ("rows.xlsx", &b"PK\x03\x04"[..], "spreadsheet", "CSV"),
            ("rows", &b"ARROW1"[..], "Arrow", "to_parquet"),
            ("v.h5", &b"\x89HDF\r\n"[..], "HDF5", "h5py"),
        ] {
            let error = detect(Path::new(name), head).unwrap_err();
            assert!(error.contains(format) && error.contains(conversion) && !error.contains('\n'), "{error}");
        }
    }
}
