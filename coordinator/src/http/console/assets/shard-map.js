// The shard map: one row per group, in which each shard's width is proportional to its data.

import { h } from './dom.js';
import { bytes, count, plural, total } from './format.js';

const COLOR_COUNT = 5;
// Empty shards stay visible with this fraction of the largest shard's width.
const MIN_WEIGHT = 0.04;

/** Returns a shard's width as a function of `by`, which is `bytes`, `rows` or `count`. */
function weigher(shards, by) {
  const largest = Math.max(1, ...shards.map((shard) => shard[by] ?? 0));
  return (shard) => Math.max((shard[by] ?? 0) / largest, MIN_WEIGHT);
}

/**
 * Returns the map. `rows` are `{group, shards, incoming, status, down}`. A shard has the color of its
 * `group` field. `scaleRows` share the scale, which makes two maps comparable.
 */
export function shardMap(rows, { by = 'bytes', scaleRows = [], highlighted = new Set() } = {}) {
  const blocks = (row) => [...row.shards, ...(row.incoming ?? [])];
  const weigh = weigher(rows.flatMap(blocks), by);
  const weighRow = (row) => blocks(row).reduce((sum, shard) => sum + weigh(shard), 0);
  const widest = Math.max(...[...rows, ...scaleRows].map(weighRow));
  const color = (shard) => rows.findIndex((row) => row.group === shard.group) % COLOR_COUNT;
  const name = ({ shard, namespace }) => (namespace ? `${shard} (${namespace})` : shard);

  return h('div.shard-map', rows.map((row) => {
    const shapes = blocks(row).map((shard, index) => {
      const isIncoming = index >= row.shards.length;
      const classes = [`shard color-${color(shard)}`, isIncoming && 'incoming', row.down && 'down',
        highlighted.has(shard.shard) && 'moving', shard.namespace && 'dedicated'].filter(Boolean).join(' ');
      const size = by === 'rows' ? `${count(shard.rows)} rows` : bytes(shard.bytes);
      const dedication = shard.namespace ? `, dedicated to ${shard.namespace}` : '';
      const title = `Shard ${shard.shard}${dedication}: ${count(shard.rows)} entries, ${bytes(shard.bytes)}`;
      // The style sheet selects the label that fits.
      return h('div', { class: classes, style: `width: ${(100 * weigh(shard)) / widest}%`, title, 'data-key': shard.shard },
        h('div',
          h('p.short', shard.shard),
          h('p.long.name', shard.namespace ? `${shard.shard} · ${shard.namespace}` : `Shard ${shard.shard}`),
          h('p.long', isIncoming ? `from ${shard.group}` : size)));
    });
    const description = `Shards of ${row.group}: ${row.shards.map(name).join(', ') || 'none'}`;
    return h('div.shard-row', { 'data-key': row.group },
      h('div', h('div.row', h('strong', row.group), row.status),
        h('p.muted.small', `${plural(row.shards.length, 'shard')} · ${bytes(total(row.shards, 'bytes'))}`)),
      h('div.track', { role: 'img', 'aria-label': description }, shapes));
  }));
}
