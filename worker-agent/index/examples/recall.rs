//! Measures recall@10 and scan time on real embeddings, for several confidence factors.
//!
//! ```text
//! cargo run --release -p atoll-index --example recall -- BASE.f16bin QUERIES.f16bin
//! ```
//!
//! An f16bin file holds the row count and the dimensions as little-endian `u32`, then the rows as
//! half-precision floats. The metric is cosine, and the vectors must have unit length.

use atoll_index::{Activity, NewRow, Quantizer, Scope, Search, SearchParams, Selection, Store, TableIndex};
use atoll_proto::Metric;
use half::f16;
use std::error::Error;
use std::time::{Duration, Instant, SystemTime};

const K: usize = 10;
const MAX_QUERIES: usize = 300;
const ROWS_PER_FLUSH: usize = 10_000;

fn read_f16bin(path: &str) -> Result<Vec<Vec<f32>>, Box<dyn Error>> {
    let bytes = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
    let (header, values) = bytes.split_first_chunk::<8>().ok_or("the file has no f16bin header")?;
    let dimensions = u32::from_le_bytes(header[4..].try_into()?) as usize;
    let widen = |row: &[u8]| row.as_chunks().0.iter().map(|value| f16::from_le_bytes(*value).to_f32()).collect();
    Ok(values.chunks_exact(2 * dimensions.max(1)).map(widen).collect())
}

fn similarity(a: &[f32], b: &[f32]) -> f32 {
    let mut sums = [0.0; 16];
    for (a, b) in a.chunks(16).zip(b.chunks(16)) {
        sums.iter_mut().zip(a.iter().zip(b)).for_each(|(sum, (a, b))| *sum += a * b);
    }
    sums.iter().sum()
}

/// Returns the similarity of the query's `K`-th nearest row.
fn kth_similarity(rows: &[Vec<f32>], query: &[f32]) -> f32 {
    let mut similarities: Vec<f32> = rows.iter().map(|row| similarity(query, row)).collect();
    *similarities.select_nth_unstable_by(K - 1, |a, b| b.total_cmp(a)).1
}

fn build(rows: &[Vec<f32>], store: &Store) -> Result<TableIndex, Box<dyn Error>> {
    let sample = rows.iter().step_by(rows.len().div_ceil(1_000)).map(Vec::as_slice);
    let mut index = TableIndex::new(Some(Quantizer::train(Metric::Cosine, rows[0].len(), sample)?));

    for (number, row) in rows.iter().enumerate() {
        let key = format!("{number:010}");
        index.upsert(NewRow {
            namespace: "namespace",
            key: &key,
            vector: Some(row.as_slice()),
            ..NewRow::default()
        })?;
        if (number + 1).is_multiple_of(ROWS_PER_FLUSH) {
            index.flush(store)?;
        }
    }
    index.flush(store)?;

    while let Some(merge) = index.plan_merge(Activity::Quiet, SystemTime::now()) {
        index.finish_merge(merge.run(store)?)?;
        store.remove_unused([]);
    }
    Ok(index)
}

fn main() -> Result<(), Box<dyn Error>> {
    let [_, base, queries] = &std::env::args().collect::<Vec<_>>()[..] else {
        return Err("usage: recall BASE.f16bin QUERIES.f16bin".into());
    };
    let rows = read_f16bin(base)?;
    let mut queries = read_f16bin(queries)?;
    queries.truncate(MAX_QUERIES);
    if rows.len() < K || queries.is_empty() {
        return Err(format!("the files need at least {K} rows and 1 query").into());
    }

    let directory = tempfile::tempdir()?;
    let store = Store::open(directory.path().to_owned(), |_| true);
    let started = Instant::now();
    let index = build(&rows, &store)?;
    let bytes_per_row = index.size().bytes / rows.len() as u64;
    println!("{} rows: built in {:.2?}, {bytes_per_row} bytes per row", rows.len(), started.elapsed());

    let truth: Vec<f32> = queries.iter().map(|query| kth_similarity(&rows, query)).collect();

    println!("confidence  recall@{K}  refined  candidates  time per search");
    for confidence in [1.0, 1.5, 1.9, 2.5] {
        let mut hits = 0;
        let mut refined = 0;
        let mut candidates = 0;
        let mut elapsed = Duration::ZERO;
        for (query, kth) in queries.iter().zip(&truth) {
            let started = Instant::now();
            let mut search = Search::new(Metric::Cosine, query, SearchParams { confidence, ..SearchParams::new(K) })?;
            search.scan(&index, &Selection::of(Scope::All))?;
            let result = search.finish()?;
            elapsed += started.elapsed();
            let found = result.candidates.iter().filter_map(|candidate| rows.get(candidate.key.parse::<usize>().ok()?));
            hits += found.filter(|row| similarity(query, row) >= *kth).count().min(K);
            refined += result.total_stats().refined;
            candidates += result.candidates.len();
        }
        let mean = |total: usize| total as f64 / queries.len() as f64;
        let recall = mean(hits) / K as f64;
        let time = elapsed / queries.len() as u32;
        println!("{confidence:10.1}  {recall:9.4}  {:7.0}  {:10.1}  {time:15.2?}", mean(refined), mean(candidates));
    }
    Ok(())
}
