//! Benchmarks of encoding, scanning and updating, on random 384-dimensional vectors.
//!
//! `scan/exact-f32` is the baseline: a brute-force scan of the uncompressed vectors. `text/top-11`
//! is a keyword search of 10,000 short rows.

#![allow(missing_docs, clippy::unwrap_used)]

use atoll_index::{Index, Quantizer, Scope, Search, SearchParams, TextIndex, TextSearch};
use atoll_proto::Metric;
use atoll_proto::api::text::TextLanguage;
use atoll_proto::internal::index::{KeywordQuery, Signature, WeightedTerm};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use rand::rngs::Xoshiro256PlusPlus;
use rand::{RngExt, SeedableRng};
use std::collections::BTreeSet;
use std::hint::black_box;

const DIMENSIONS: usize = 384;
const ROWS: usize = 100_000;

struct Row {
    namespace: String,
    key: String,
    vector: Vec<f32>,
}

/// Returns rows in namespaces of 10 rows, in random order.
fn rows(count: usize, seed: u64) -> Vec<Row> {
    let mut rng = Xoshiro256PlusPlus::seed_from_u64(seed);
    let row = |number: usize| Row {
        namespace: format!("org{}:user{}", number % 10, number * 7_919 % (ROWS / 10)),
        key: format!("key-{number}"),
        vector: (0..DIMENSIONS).map(|_| rng.random_range(-1.0..1.0)).collect(),
    };
    (0..count).map(row).collect()
}

fn build(rows: &[Row]) -> Index {
    let sample = rows.iter().take(1_000).map(|row| row.vector.as_slice());
    let mut index = Index::new(Quantizer::train(Metric::Dot, DIMENSIONS, sample).unwrap());
    for batch in rows.chunks(10_000) {
        let mut writer = index.writer();
        batch.iter().for_each(|row| writer.upsert(&row.namespace, &row.key, &row.vector, Signature::FULL).unwrap());
        writer.commit();
    }
    index
}

fn inner_product(a: &[f32], b: &[f32]) -> f32 {
    let mut sums = [0.0; 32];
    for (a, b) in a.as_chunks::<32>().0.iter().zip(b.as_chunks::<32>().0) {
        (0..32).for_each(|lane| sums[lane] += a[lane] * b[lane]);
    }
    sums.iter().sum()
}

fn benchmarks(criterion: &mut Criterion) {
    let (rows, queries) = (rows(ROWS, 1), rows(100, 2));
    let mut queries = queries.iter().map(|query| query.vector.as_slice()).cycle();
    let index = build(&rows);

    let mut group = criterion.benchmark_group("scan");
    let one = [rows[0].namespace.as_str()];
    for (name, scope) in [("all", Scope::All), ("prefix", Scope::Prefix("org3:")), ("10-rows", Scope::Namespaces(&one))]
    {
        group.bench_function(name, |bencher| {
            bencher.iter(|| {
                let mut search = Search::new(Metric::Dot, queries.next().unwrap(), SearchParams::new(10)).unwrap();
                search.scan(&index, scope).unwrap();
                search.finish()
            });
        });
    }
    group.bench_function("exact-f32", |bencher| {
        bencher.iter(|| {
            let query = queries.next().unwrap();
            rows.iter().map(|row| inner_product(query, &row.vector)).fold(f32::MIN, f32::max)
        });
    });
    group.finish();

    let mut group = criterion.benchmark_group("write");
    group.sample_size(10).throughput(Throughput::Elements(ROWS as u64));
    group.bench_function("build", |bencher| bencher.iter(|| build(&rows)));
    let (mut index, mut batches) = (index, rows.chunks(50).cycle());
    group.throughput(Throughput::Elements(50)).bench_function("replace-50-and-snapshot", |bencher| {
        bencher.iter(|| {
            // The previous snapshot is still in use, as it is in the agent.
            let snapshot = index.clone();
            let mut writer = index.writer();
            batches
                .next()
                .unwrap()
                .iter()
                .for_each(|row| writer.upsert(&row.namespace, &row.key, &row.vector, Signature::FULL).unwrap());
            writer.commit();
            black_box(snapshot);
        });
    });
    group.finish();
}

fn text_benchmark(criterion: &mut Criterion) {
    let (mut rng, mut index) = (Xoshiro256PlusPlus::seed_from_u64(3), TextIndex::default());
    let mut writer = index.writer();
    for row in 0..10_000 {
        // The terms follow Zipf's law.
        let terms: BTreeSet<_> = (0..rng.random_range(4..20))
            .map(|_| (20_000_f64.powf(rng.random_range(0.0..1.0)) as u32).to_string())
            .collect();
        let terms: Vec<_> = terms.iter().map(|term| (term.as_str(), 1)).collect();
        writer.upsert(&format!("user{}", row % 1_000), &format!("key-{row}"), &terms, Signature::FULL);
    }
    writer.commit();
    let terms = [("2", 1.0), ("30", 3.3), ("400", 5.8)].map(|(term, idf)| WeightedTerm { term: term.to_owned(), idf });
    let query = KeywordQuery { language: TextLanguage::Simple, terms: terms.into(), average_length: 11.0 };
    criterion.bench_function("text/top-11", |bencher| {
        bencher.iter(|| {
            let mut search = TextSearch::new(&query, 11, &[], None);
            search.scan(&index, Scope::All);
            search.finish()
        });
    });
}

criterion_group!(benches, benchmarks, text_benchmark);
criterion_main!(benches);
