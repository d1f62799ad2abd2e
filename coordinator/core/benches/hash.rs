//! Benchmarks the namespace-to-shard lookup, which runs for every namespace in a request.

#![allow(missing_docs, reason = "criterion's macros generate undocumented public items")]

use atoll_proto::types::ring::ShardRing;
use atoll_proto::types::shard_map::{ShardMap, ShardRange};
use atoll_proto::{Namespace, ShardId};
use criterion::{Criterion, criterion_group, criterion_main};
use std::hint::black_box;

fn namespace_to_shard(c: &mut Criterion) {
    let namespaces: Vec<Namespace> = (0..1_000)
        .map(|i| Namespace::parse(&format!("team-{}:agent-{i}", i % 7)).expect("the generated namespace is valid"))
        .collect();
    let mut group = c.benchmark_group("namespace to shard");
    for shards in [12, 128] {
        let ranges = (0..shards).map(ShardId).map(|shard| (shard, ShardRange::initial(shard)));
        let map = ShardMap::new(ShardRing::new(shards).into(), ranges);
        let mut index = 0;
        group.bench_function(format!("{shards} shards"), |b| {
            b.iter(|| {
                index = (index + 1) % namespaces.len();
                black_box(map.shard_of(black_box(namespaces[index].as_str()), "key"))
            });
        });
    }
    group.finish();
}

criterion_group!(benches, namespace_to_shard);
criterion_main!(benches);
