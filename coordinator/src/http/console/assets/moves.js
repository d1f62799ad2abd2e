// Displays of a shard move or resharding job, for the Cluster and Rebalance pages.

import { h } from './dom.js';
import { bytes, count, label, percent } from './format.js';
import { progress } from './ui.js';

const PHASES = [
  'planned', 'preparing', 'copying', 'indexing', 'catching-up', 'verifying', 'fencing', 'switching', 'cleaning', 'done',
];

export const isActive = (move) => !['done', 'cancelled', 'failed'].includes(move.phase);

export const direction = (move) => h('span.nowrap', `${move.from} → ${move.to}`);

/** Returns a job's title, such as `Split of shard 3`. */
export function jobTitle({ kind, shard, namespace }) {
  const noun = { isolate: 'Isolation', compact: 'Compaction' }[kind] ?? label(kind);
  return ['move', 'split', 'compact'].includes(kind) ? `${noun} of shard ${shard}` : `${noun} of namespace ${namespace}`;
}

/** Returns a job's sources and targets, such as `3 (g1) → 3 (g1), 12 (g2)`. */
export function jobDirection(move) {
  const list = (shards) => shards.map(({ shard, group }) => `${shard} (${group})`).join(', ');
  return move.kind === 'move' ? direction(move) : `${list(move.sources)} → ${list(move.targets)}`;
}

/** Returns the shards that active jobs are building on a group, in the format of the shard list. */
export function incomingShards(group, shards, moves) {
  return moves.filter(isActive).flatMap((move) => move.targets.flatMap((target) => {
    const placed = shards.find(({ shard }) => shard === target.shard);
    if (target.group !== group || placed?.group === group) return [];
    const share = (amount) => Math.round(amount / move.targets.length);
    const size = { rows: share(move.rows_total), bytes: share(move.bytes_total) };
    return [placed ?? { shard: target.shard, group: move.from, namespace: move.namespace, ...size }];
  }));
}

/** Returns the completed fraction of a move. Each phase counts equally. */
export function moveFraction(move) {
  const copied = move.phase === 'copying' && move.rows_total ? Math.min(1, move.rows_done / move.rows_total) : 0;
  return (Math.max(0, PHASES.indexOf(move.phase)) + copied) / (PHASES.length - 1);
}

export function moveProgress(move) {
  const detail = {
    copying: `${count(move.rows_done)} of ${count(move.rows_total)} entries`,
    indexing: move.indexes && percent(move.indexes.percent / 100),
    'catching-up': move.lag_bytes !== null && `${bytes(move.lag_bytes)} of lag`,
  }[move.phase];
  return h('div', progress(jobTitle(move), moveFraction(move)),
    h('p.muted.small', [label(move.phase), detail, move.waits].filter(Boolean).join(' · ')));
}
