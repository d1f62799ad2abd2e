//! Steps that a test holds back, so that a leader dies between two records, or a coordinator keeps an old view. In a release build nothing of
//! it is there: only debug builds look, and only where `ATOLL_PAUSE_DIR` names a folder.

use atoll_proto::moves::MovePhase;
use std::path::PathBuf;
use std::time::Duration;

/// Names the folder in which a test puts a file for each step that it holds.
const FOLDER: &str = "ATOLL_PAUSE_DIR";
const LOOK_EVERY: Duration = Duration::from_millis(5);

/// Before the beginning of a phase is recorded; held by a file such as `record-switching`.
pub(crate) async fn before_record(phase: MovePhase) {
    let_through(|| format!("record-{phase}")).await;
}

/// Before changes of the catalog are applied; held by `apply-` and the id of this process.
pub(crate) async fn before_apply() {
    let_through(|| format!("apply-{}", std::process::id())).await;
}

/// Waits while the folder holds the step's file, and says by another, `….reached`, that it does.
async fn let_through(step: impl FnOnce() -> String) {
    if !cfg!(debug_assertions) {
        return;
    }
    let Some(folder) = std::env::var_os(FOLDER).map(PathBuf::from) else { return };
    let step = step();
    while folder.join(&step).exists() {
        // A test that is not told fails by itself.
        let _ = std::fs::write(folder.join(format!("{step}.reached")), "");
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
