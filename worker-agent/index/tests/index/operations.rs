//! Compares an index with its model after sequences of writes, flushes, merges and restarts.

use crate::brute_force::{verify_keyword_search, verify_table};
use crate::random::{Contents, METRICS, Rng, SCOPES, Workload, pick};
use crate::table::{HOUR, Subset, Table, TestStore};
use atoll_index::{Activity, TableIndex};
use proptest::prelude::{Just, ProptestConfig, Strategy, any};
use proptest::sample::select;
use proptest::{prop_oneof, proptest};
use rand::{RngExt, SeedableRng};
use std::time::SystemTime;

const CONTENTS: [Contents; 4] =
    [Contents::All, Contents::WithoutVectors, Contents::WithoutText, Contents::WithoutAttributes];

#[derive(Debug, Clone, Copy)]
enum Step {
    /// This many upserts and deletes, which stay in the buffer.
    Write(usize),
    WriteAndFlush(usize),
    /// Deletes all rows in a random scope.
    DeleteScope,
    /// Keeps a random 80 % of the rows.
    Retain,
    /// The next merge, if one is due, with this many writes both before and after it runs.
    Merge(usize),
    /// Saves the index, and loads it from a new store.
    Restart,
}

struct Simulation {
    rng: Rng,
    workload: Workload,
    disk: TestStore,
    table: Table,
    merges: usize,
}

impl Simulation {
    /// Executes the steps, and verifies the table as it was after each. Returns the number of merges.
    fn run(workload: Workload, steps: &[Step], seed: u64) -> usize {
        let mut rng = Rng::seed_from_u64(seed);
        let table = Table::new(workload.quantizer(&mut rng));
        let mut simulation = Self { rng, workload, disk: TestStore::new(), table, merges: 0 };

        let mut snapshots = Vec::new();
        for step in steps {
            simulation.execute(*step);
            snapshots.push(simulation.table.clone());
        }

        // Later steps must not have changed a snapshot, even if they removed its files.
        let rng = &mut simulation.rng;
        for snapshot in &snapshots {
            verify_table(rng, snapshot, &workload);

            let query = workload.keyword_query(rng);
            verify_keyword_search(&[snapshot, &simulation.table], &query, Subset::all(), pick(rng, &[1, 3, 11, 200]));
        }

        simulation.merges
    }

    fn execute(&mut self, step: Step) {
        match step {
            Step::Write(writes) => self.write(writes),
            Step::WriteAndFlush(writes) => {
                self.write(writes);
                self.table.index.flush(&self.disk.store).unwrap();
                assert_eq!(self.table.index.buffered_bytes(), 0);
            }
            Step::DeleteScope => self.table.delete_scope(pick(&mut self.rng, &SCOPES[..4])),
            Step::Retain => self.table.retain(|_| self.rng.random_bool(0.8)),
            Step::Merge(writes) => self.merge(writes),
            Step::Restart => self.restart(),
        }
    }

    fn write(&mut self, writes: usize) {
        self.workload.write(&mut self.rng, &mut self.table, writes);
    }

    fn merge(&mut self, writes: usize) {
        // At this time, a segment with any deleted row is due.
        let now = SystemTime::now() + 25 * HOUR;
        let Some(merge) = self.table.index.plan_merge(Activity::Quiet, now) else { return };

        self.write(writes);
        let merged = merge.run(&self.disk.store).unwrap();

        self.write(writes);
        if self.rng.random_bool(0.3) {
            self.table.index.flush(&self.disk.store).unwrap();
        }

        self.table.index.finish_merge(merged).unwrap();
        self.merges += 1;
    }

    fn restart(&mut self) {
        let size = self.table.index.size();
        let saved = self.table.index.save(&self.disk.store).unwrap();

        self.disk.store = self.disk.reopen();
        self.disk.store.remove_unused(saved.files());
        self.table.index = TableIndex::load(&self.disk.store, &saved).unwrap().unwrap();

        assert_eq!(self.table.index.size(), size);
    }
}

fn any_step() -> impl Strategy<Value = Step> {
    let writes = || prop_oneof![0_usize..4, 0_usize..150];

    prop_oneof![
        3 => writes().prop_map(Step::Write),
        6 => writes().prop_map(Step::WriteAndFlush),
        1 => Just(Step::DeleteScope),
        1 => Just(Step::Retain),
        4 => writes().prop_map(Step::Merge),
        2 => Just(Step::Restart),
    ]
}

/// Returns steps that merge flushed segments, and then a merged one, before and after a restart.
fn merging_steps(writes: usize) -> [Step; 7] {
    [
        Step::WriteAndFlush(writes),
        Step::WriteAndFlush(writes),
        Step::Merge(writes / 20),
        Step::WriteAndFlush(writes / 2),
        Step::Write(writes / 20),
        Step::Restart,
        Step::Merge(writes / 20),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(60))]

    #[test]
    fn index_agrees_with_brute_force_after_random_steps(
        contents in prop_oneof![Just(Contents::All), select(&CONTENTS)],
        metric in select(&METRICS),
        dimensions in select(&[1_usize, 2, 3, 63, 64, 65, 200]),
        scale in select(&[1e-25_f32, 1.0, 1.0, 1e17]),
        vocabulary in select(&[1_u32, 4, 40]),
        steps in proptest::collection::vec(any_step(), 1..12),
        seed in any::<u64>(),
    ) {
        Simulation::run(Workload { contents, metric, dimensions, scale, vocabulary, keys: 40 }, &steps, seed);
    }
}

#[test]
fn indexes_without_vectors_text_or_attributes_are_merged_and_saved() {
    for contents in CONTENTS {
        let merges = Simulation::run(Workload { contents, ..Workload::DEFAULT }, &merging_steps(100), 1);

        assert_eq!(merges, 2, "{contents:?}");
    }
}

/// Posting lists then have many blocks of 128 rows, and a keyword search scores several windows.
#[test]
fn segments_of_thousands_of_rows_agree_with_brute_force() {
    for (vocabulary, metric) in [1, 4, 40].into_iter().zip(METRICS) {
        let workload = Workload { metric, vocabulary, keys: 1_000, ..Workload::DEFAULT };
        let merges = Simulation::run(workload, &merging_steps(3_000), vocabulary.into());

        assert_eq!(merges, 2, "{workload:?}");
    }
}
