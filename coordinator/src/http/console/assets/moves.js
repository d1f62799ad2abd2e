// Displays of a shard move, for the Cluster and Rebalance pages.

import { h } from './dom.js';
import { bytes, count, label, percent } from './format.js';
import { progress } from './ui.js';

const PHASES = [
  'planned', 'preparing', 'copying', 'indexing', 'catching-up', 'verifying', 'fencing', 'switching', 'cleaning', 'done',
];

export const isActive = (move) => !['done', 'cancelled', 'failed'].includes(move.phase);

export const direction = (move) => h('span.nowrap', `${move.from} → ${move.to}`);

/** Returns the completed fraction of a move. Each phase counts equally. */
export function moveFraction(move) {
  const copied = move.phase === 'copying' && move.rows_total ? Math.min(1, move.rows_done / move.rows_total) : 0;
  return (Math.max(0, PHASES.indexOf(move.phase)) + copied) / (PHASES.length - 1);
}

export function moveProgress(move) {
  const detail = {
    copying: `${count(move.rows_done)} of ${count(move.rows_total)} entries`,
    indexing: move.indexes && percent(move.indexes.percent / 100),
    'catching-up': `${bytes(move.lag_bytes)} of lag`,
  }[move.phase];
  return h('div', progress(`Move of shard ${move.shard}`, moveFraction(move)),
    h('p.muted.small', [label(move.phase), detail, move.waits].filter(Boolean).join(' · ')));
}
