//! Makes a built-in corpus with `corpora/make.py`, once per work directory.

use anyhow::{Context, Result, bail, ensure};
use std::path::{Path, PathBuf};
use tokio::process::Command;

const BUILT_IN_CORPORA: [&str; 6] = ["sample", "wordnet", "hundred-thousand", "million", "million-768", "ten-million"];
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/corpora/make.py");

/// Returns the directory of `corpus`, which is a built-in name or a path.
pub(crate) async fn find_or_make(corpus: &str, work_dir: &Path) -> Result<PathBuf> {
    if !BUILT_IN_CORPORA.contains(&corpus) {
        if !Path::new(corpus).is_dir() {
            bail!("the corpus {corpus} is neither a directory nor one of: {}", BUILT_IN_CORPORA.join(", "));
        }
        return Ok(Path::new(corpus).canonicalize()?);
    }

    // The script renames the directory into place when it is complete.
    let directory = work_dir.join("corpora").join(corpus);
    if directory.exists() {
        return Ok(directory);
    }

    eprintln!("making the corpus {corpus} in {}", directory.display());
    let mut script = Command::new("python3");
    script.args(["-B", SCRIPT, corpus]).arg(&directory).stdout(std::io::stderr()).kill_on_drop(true);

    let status = script.status().await.context("failed to run python3, which makes the corpus")?;
    ensure!(status.success(), "failed to make the corpus {corpus}; see the output above");
    Ok(directory)
}
