//! Freezes the files that stand for data on users' disks. See ADR 0040.

use crate::assert_no_violations;
use crate::source::workspace_root;
use xxhash_rust::xxh3::xxh3_64;

/// **Never change a line.** Add a migration or a format instead, and append its files at its release.
const RELEASED_FILES: &[(&str, u64)] = &[
    ("coordinator/core/src/catalog/formats/1.catalog.json", 0xd70a_cf45_b5b7_2aaf),
    ("coordinator/core/src/catalog/formats/1.commands.jsonl", 0x8283_3f3d_4df3_6cf9),
    ("tests/data/releases/0.1.0/backup.jsonl", 0x11aa_3aba_235f_1601),
    ("worker-agent/src/server/migrations/0001_bookkeeping.sql", 0x44a5_6086_2e9d_4c9a),
];

#[test]
fn released_fixtures_and_migrations_are_unchanged() {
    let mut violations = Vec::new();
    for (path, expected) in RELEASED_FILES {
        let checksum = xxh3_64(&std::fs::read(workspace_root().join(path)).unwrap());
        if checksum != *expected {
            violations.push(format!("{path} has the checksum {checksum:#018x}"));
        }
    }

    assert_no_violations("a released file must not change, because existing clusters would not follow", &violations);
}
