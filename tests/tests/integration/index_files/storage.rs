//! Verifies that damaged, deleted and unwritable index files never cause a wrong result.

use super::fixture::{BEFORE_CHECKPOINT, Fixture, TIMEOUT};
use super::results;
use cluster_tests::TestClient;
use cluster_tests::api::findings;
use cluster_tests::cluster::small_disk::SmallDisk;
use cluster_tests::fixtures::quantized::{self, near};
use cluster_tests::support::poll;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

const FINDING: &str = "index-storage";
const NOT_WRITABLE_DETAIL: &str = "cannot write its indexes";
const DAMAGED_MANIFEST_LOG: &str = "because their manifest is damaged";
const NOT_WRITABLE_LOGS: [&str; 3] = ["failed to save the indexes", "failed to build an index", DAMAGED_MANIFEST_LOG];
/// The segments with the background entries are larger than this, and the other files are smaller.
const MIN_SEGMENT_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy)]
enum Damage {
    Truncate,
    Overwrite,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_files_are_reported_and_rebuilt() {
    let mut fixture = Fixture::start("index_files_damage", 1).await;
    let directory = fixture.index_directory();

    for damage in [Damage::Truncate, Damage::Overwrite] {
        fixture.wait_until_saved().await;
        let builds = fixture.metrics().builds().await;
        let damaged = damage_segments(&directory, damage);
        assert_rebuilt(&fixture, &damaged, builds).await;

        fixture.wait_until_saved().await;
        fixture.kill_agent().await;
        let damaged = damage_segments(&directory, damage);
        fixture.start_agent();
        assert_rebuilt(&fixture, &damaged, 0).await;
    }

    fixture.kill_agent().await;
    let manifest = directory.join("manifest");
    Damage::Overwrite.apply(&File::options().read(true).write(true).open(&manifest).unwrap());
    fixture.start_agent();
    assert_rebuilt(&fixture, &[manifest], 0).await;

    fixture.finish(&["rebuilding a damaged index", "an index is damaged", DAMAGED_MANIFEST_LOG]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deleted_directory_is_rebuilt_and_unwritable_one_is_reported() {
    let mut fixture = Fixture::start("index_files_directory", 1).await;
    let client = fixture.client.clone();
    let directory = fixture.index_directory();
    fixture.wait_until_saved().await;
    let builds = fixture.metrics().builds().await;

    fixture.pause_at(BEFORE_CHECKPOINT).await;
    assert_private(&directory);
    fs::remove_dir_all(&directory).unwrap();
    fixture.resume(BEFORE_CHECKPOINT);

    fixture.replace_hit("deleted").await;
    fixture.assert_indexed(&["deleted"]).await;
    fixture.metrics().wait_for_build_after(builds).await;
    fixture.wait_until_saved().await;
    fixture.assert_indexed(&["deleted"]).await;
    let found = findings::list(&client).await;
    assert!(!found.iter().any(|finding| findings::matches(finding, FINDING, &[])), "{found:#?}");

    // A regular file in the directory's place stops even root from writing.
    fixture.pause_at(BEFORE_CHECKPOINT).await;
    fs::remove_dir_all(&directory).unwrap();
    fs::write(&directory, "").unwrap();
    fixture.resume(BEFORE_CHECKPOINT);

    overflow_buffer(&fixture).await;
    fixture.replace_hit("unwritable").await;
    findings::wait_for(&client, FINDING, &[NOT_WRITABLE_DETAIL]).await;
    results::assert_correct(&client, "c", &["unwritable"]).await;

    // A restarted agent cannot build the index either.
    fixture.kill_agent().await;
    fixture.start_agent();
    findings::wait_for(&client, "index-unavailable", &[]).await;
    results::assert_correct(&client, "c", &["unwritable"]).await;

    fs::remove_file(&directory).unwrap();
    fixture.assert_indexed(&["unwritable"]).await;
    wait_until_writable(&client).await;
    fixture.finish(&NOT_WRITABLE_LOGS).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root to mount a disk"]
async fn saved_index_serves_on_a_full_disk_until_space_is_freed() {
    let disk = SmallDisk::mount(96);
    let mut fixture = Fixture::start("index_files_full_disk", 1).await;
    let client = fixture.client.clone();
    fixture.wait_until_saved().await;

    fixture.kill_agent().await;
    disk.move_directory(&fixture.index_directory());
    let filler = disk.fill();
    fixture.change_language("english").await;
    fixture.replace_hit("while-away").await;
    fixture.start_agent();

    // The new text settings need a build, which cannot finish. The saved vectors keep serving.
    findings::wait_for(&client, FINDING, &[NOT_WRITABLE_DETAIL]).await;
    quantized::wait_until_indexed(&client, "c", &near()).await;
    results::assert_correct(&client, "c", &["while-away"]).await;
    assert_eq!(fixture.metrics().builds().await, 0);

    overflow_buffer(&fixture).await;
    fixture.replace_hit("full").await;
    results::assert_correct(&client, "c", &["full"]).await;

    fs::remove_file(filler).unwrap();
    fixture.assert_indexed(&["full"]).await;
    wait_until_writable(&client).await;
    fixture.finish(&NOT_WRITABLE_LOGS).await;
}

/// Asserts that searches stay right, that a finding names one of the `damaged` files, and that the
/// agent has finished more than `previous_builds` builds.
async fn assert_rebuilt(fixture: &Fixture, damaged: &[PathBuf], previous_builds: u64) {
    fixture.assert_indexed(&["first"]).await;
    assert!(fixture.metrics().builds().await > previous_builds, "a damaged index is in use");

    let names: Vec<&str> = damaged.iter().map(|path| path.file_name().unwrap().to_str().unwrap()).collect();
    poll::until(&format!("a finding about one of {names:?}"), TIMEOUT, async || {
        let found = findings::list(&fixture.client).await;
        let is_reported = |name: &&str| found.iter().any(|finding| findings::matches(finding, FINDING, &[*name]));

        if names.iter().any(is_reported) { Ok(()) } else { Err(format!("{found:#?}")) }
    })
    .await;
}

/// Damages all large segments, because some belong only to the previous checkpoint. Returns their paths.
fn damage_segments(directory: &Path, damage: Damage) -> Vec<PathBuf> {
    let mut damaged = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        // A running agent may have removed the file meanwhile.
        let Ok(file) = File::options().read(true).write(true).open(&path) else { continue };

        let is_data = path.extension().is_some_and(|extension| extension == "data");
        if is_data && file.metadata().unwrap().len() >= MIN_SEGMENT_BYTES {
            damage.apply(&file);
            damaged.push(path);
        }
    }

    assert!(!damaged.is_empty(), "{} has no large segment", directory.display());
    damaged
}

impl Damage {
    fn apply(self, file: &File) {
        let middle = file.metadata().unwrap().len() / 2;

        match self {
            Self::Truncate => file.set_len(middle).unwrap(),
            Self::Overwrite => {
                let mut byte = [0_u8];
                file.read_exact_at(&mut byte, middle).unwrap();
                file.write_all_at(&[!byte[0]], middle).unwrap();
            }
        }
    }
}

/// Asserts that only the owner can read the directory and its files.
fn assert_private(directory: &Path) {
    assert_eq!(fs::metadata(directory).unwrap().permissions().mode() & 0o777, 0o700);
    assert!(directory.join("manifest").is_file());

    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        // A merge may have renamed its temporary file meanwhile.
        let Ok(metadata) = fs::metadata(&path) else { continue };

        assert_eq!(metadata.permissions().mode() & 0o777, 0o600, "{}", path.display());
    }
}

/// Inserts more background entries than an index can hold without writing a segment.
async fn overflow_buffer(fixture: &Fixture) {
    let table = &fixture.table;
    let insert = format!(
        "insert into {table} (namespace, key, embedding, version, created_at, updated_at) \
         select namespace, key || '-copy', embedding + embedding * embedding, 1, now(), now() \
         from {table} where key like 'b%' order by key limit 600"
    );

    fixture.sql(&insert).await;
}

async fn wait_until_writable(client: &TestClient) {
    poll::until("the finding about the index directory to clear", TIMEOUT, async || {
        let found = findings::list(client).await;
        let is_reported = found.iter().any(|finding| findings::matches(finding, FINDING, &[NOT_WRITABLE_DETAIL]));

        if is_reported { Err(format!("{found:#?}")) } else { Ok(()) }
    })
    .await;
}
