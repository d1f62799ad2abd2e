//! Benchmarks of scanning, writing, flushing and merging, on random 384-dimensional vectors with
//! attributes.
//!
//! `scan/exact-f32` is the baseline: a brute-force scan of the uncompressed vectors. `text/top-11`
//! is a keyword search of 10,000 short rows.

#![allow(missing_docs, clippy::unwrap_used)]

use atoll_index::{Activity, NewRow, Quantizer, Scope, Search, SearchParams, Selection, Store, TableIndex, TextSearch};
use atoll_proto::Metric;
use atoll_proto::api::text::TextIndexSettings;
use atoll_proto::internal::index::attribute::{Field, TermRange, ValueType, encode_number};
use atoll_proto::internal::index::{Attributes, Condition, FilterableRow, KeywordQuery, WeightedTerm};
use atoll_text::{Analyzer, Document};
use criterion::{BatchSize, Criterion, Throughput, criterion_group, criterion_main};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use std::hint::black_box;
use std::time::SystemTime;

const DIMENSIONS: usize = 384;
const ROWS: usize = 100_000;
const ROWS_PER_SEGMENT: usize = 10_000;
/// The rows of a full buffer.
const BUFFERED_ROWS: usize = 256;
const TAGS: usize = 100;

struct Row {
    namespace: String,
    key: String,
    vector: Vec<f32>,
    document: Document,
    attributes: Attributes,
}

fn benchmarks(criterion: &mut Criterion) {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().to_owned(), |_| true);
    let rows = rows(ROWS, 1);
    let index = build(&rows, &store);

    scan_benchmarks(criterion, &index, &rows);
    write_benchmarks(criterion, index, &rows, &store);
    text_benchmark(criterion, &store);
}

fn scan_benchmarks(criterion: &mut Criterion, index: &TableIndex, indexed: &[Row]) {
    let queries = rows(100, 2);
    let mut queries = queries.iter().map(|query| query.vector.as_slice()).cycle();

    // A segment evaluates the tag from its postings, and the range from its attribute column.
    let tag = Condition::Terms(vec![Field::TAGS.string_term("tag7")]);
    let rank =
        |value: usize| Field::METADATA.member("rank").term(ValueType::Number, &encode_number(&value.to_string()));
    let range = Condition::Range(TermRange { start: rank(0), end: rank(ROWS / 10) });

    let selections = [
        ("all", Selection::of(Scope::All)),
        ("prefix", Selection::of(Scope::Prefix("org3:"))),
        ("10-rows", Selection::of(Scope::Namespaces(&[indexed[0].namespace.as_str()]))),
        ("tag-1-percent", Selection::new(Scope::All, &[], Some(&tag))),
        ("range-10-percent", Selection::new(Scope::All, &[], Some(&range))),
    ];

    let mut group = criterion.benchmark_group("scan");
    for (name, selection) in selections {
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let mut search = Search::new(Metric::Dot, queries.next().unwrap(), SearchParams::new(10)).unwrap();
                search.scan(index, &selection).unwrap();
                search.finish().unwrap()
            });
        });
    }

    group.bench_function("exact-f32", |bencher| {
        bencher.iter(|| {
            let query = queries.next().unwrap();
            indexed.iter().map(|row| inner_product(query, &row.vector)).fold(f32::MIN, f32::max)
        });
    });
    group.finish();
}

fn write_benchmarks(criterion: &mut Criterion, mut index: TableIndex, rows: &[Row], store: &Store) {
    let mut group = criterion.benchmark_group("write");
    group.sample_size(10);
    group.throughput(Throughput::Elements(ROWS as u64));
    group.bench_function("build", |bencher| bencher.iter(|| build(rows, store)));

    let mut buffered = empty_index(rows);
    upsert(&mut buffered, &rows[..BUFFERED_ROWS]);
    group.throughput(Throughput::Elements(BUFFERED_ROWS as u64)).bench_function("flush", |bencher| {
        let remove_files = || store.remove_unused([]);
        bencher.iter_batched(remove_files, |()| buffered.clone().flush(store).unwrap(), BatchSize::PerIteration);
    });

    let unmerged = build_segments(&rows[..2 * ROWS_PER_SEGMENT], store);
    group.throughput(Throughput::Elements(2 * ROWS_PER_SEGMENT as u64)).bench_function("merge", |bencher| {
        let plan = || {
            store.remove_unused([]);
            unmerged.plan_merge(Activity::Quiet, SystemTime::now()).unwrap()
        };
        bencher.iter_batched(plan, |merge| merge.run(store).unwrap(), BatchSize::PerIteration);
    });

    // This includes the flushes and merges that the writes cause.
    let mut batches = rows.chunks(50).cycle();
    group.throughput(Throughput::Elements(50)).bench_function("replace-50-and-snapshot", |bencher| {
        bencher.iter(|| {
            // The previous snapshot is still in use, as it is in the agent.
            let snapshot = index.clone();
            upsert(&mut index, batches.next().unwrap());
            if index.is_buffer_full() {
                index.flush(store).unwrap();
                merge_segments(&mut index, Activity::Busy, store);
            }
            black_box(snapshot);
        });
    });
    group.finish();
}

fn text_benchmark(criterion: &mut Criterion, store: &Store) {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(3);
    let analyzer = Analyzer::new(&TextIndexSettings::default());

    let mut rows = rows(ROWS_PER_SEGMENT, 3);
    for row in &mut rows {
        // The words follow Zipf's law.
        let length: usize = rng.random_range(4..20);
        let word = |_| (20_000_f64.powf(rng.random_range(0.0..1.0)) as u32).to_string();
        let words: Vec<String> = (0..length).map(word).collect();
        row.document = analyzer.analyze_entry(Some(&words.join(" ")), None);
    }
    let index = build(&rows, store);

    let terms = [("2", 1.0), ("30", 3.3), ("400", 5.8)].map(|(term, idf)| WeightedTerm { term: term.to_owned(), idf });
    let query = KeywordQuery { terms: terms.into(), required: Vec::new(), average_length: 11.0 };
    criterion.bench_function("text/top-11", |bencher| {
        bencher.iter(|| {
            let mut search = TextSearch::new(&query, 11);
            search.scan(&index, &Selection::of(Scope::All)).unwrap();
            search.finish()
        });
    });
}

/// Returns rows without text in namespaces of 10 rows, in random order.
fn rows(count: usize, seed: u64) -> Vec<Row> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);

    let mut rows = Vec::new();
    for number in 0..count {
        let key = format!("key-{number}");
        let tag = format!("tag{}", rng.random_range(0..TAGS));
        let metadata = format!(r#"{{"rank": {}}}"#, rng.random_range(0..ROWS));
        let tags = [tag.as_str()];
        let columns =
            FilterableRow { key: &key, metadata: Some(&metadata), tags: Some(&tags), ..FilterableRow::default() };
        let attributes = Attributes::of_row(&columns);

        rows.push(Row {
            namespace: format!("org{}:user{}", number % 10, number * 7_919 % (ROWS / 10)),
            key,
            vector: (0..DIMENSIONS).map(|_| rng.random_range(-1.0..1.0)).collect(),
            document: Document::default(),
            attributes,
        });
    }

    rows
}

fn build(rows: &[Row], store: &Store) -> TableIndex {
    let mut index = build_segments(rows, store);
    merge_segments(&mut index, Activity::Quiet, store);

    index
}

fn build_segments(rows: &[Row], store: &Store) -> TableIndex {
    let mut index = empty_index(rows);
    for batch in rows.chunks(ROWS_PER_SEGMENT) {
        upsert(&mut index, batch);
        index.flush(store).unwrap();
    }

    index
}

fn empty_index(rows: &[Row]) -> TableIndex {
    let sample = rows.iter().take(1_000).map(|row| row.vector.as_slice());

    TableIndex::new(Some(Quantizer::train(Metric::Dot, DIMENSIONS, sample).unwrap()))
}

fn upsert(index: &mut TableIndex, rows: &[Row]) {
    for row in rows {
        let new_row = NewRow {
            namespace: &row.namespace,
            key: &row.key,
            vector: Some(row.vector.as_slice()),
            document: row.document.clone(),
            attributes: row.attributes.clone(),
        };
        index.upsert(new_row).unwrap();
    }
}

/// Runs all merges that are due, and removes the files that no index uses.
fn merge_segments(index: &mut TableIndex, activity: Activity, store: &Store) {
    while let Some(merge) = index.plan_merge(activity, SystemTime::now()) {
        index.finish_merge(merge.run(store).unwrap()).unwrap();
        store.remove_unused([]);
    }
}

fn inner_product(a: &[f32], b: &[f32]) -> f32 {
    let mut sums = [0.0; 32];
    for (a, b) in a.as_chunks::<32>().0.iter().zip(b.as_chunks::<32>().0) {
        (0..32).for_each(|lane| sums[lane] += a[lane] * b[lane]);
    }

    sums.iter().sum()
}

criterion_group!(benches, benchmarks);
criterion_main!(benches);
