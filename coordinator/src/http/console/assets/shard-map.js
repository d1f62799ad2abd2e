// The shard map: one row per group, in which each shard's width is proportional to its data.

import { h } from './dom.js';
import { bytes, count, excerpt, plural, total } from './format.js';

const COLOR_COUNT = 5;
// The minimum width of each label size, in percent of the row. The style sheet selects the label.
const SIZES = Object.entries({ wide: 20, medium: 8, numbered: 3, unlabeled: 1, narrow: 0 });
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
    let x = 0;
    const shapes = blocks(row).map((shard, index) => {
      const width = (100 * weigh(shard)) / widest;
      const isIncoming = index >= row.shards.length;
      const [sizeClass] = SIZES.find(([, minimum]) => width >= minimum);
      const style = [`shard color-${color(shard)}`, isIncoming && 'incoming', row.down && 'down',
        highlighted.has(shard.shard) && 'moving', shard.namespace && 'dedicated', sizeClass].filter(Boolean).join(' ');
      const size = by === 'rows' ? `${count(shard.rows)} rows` : bytes(shard.bytes);
      const dedication = shard.namespace ? `, dedicated to ${shard.namespace}` : '';
      x += width;
      return h('svg', { class: style, x: `${x - width}%`, width: `${width}%`, 'data-key': shard.shard },
        h('title', `Shard ${shard.shard}${dedication}: ${count(shard.rows)} entries, ${bytes(shard.bytes)}`),
        h('rect', { width: '100%', height: '100%', rx: 7 }),
        shard.namespace && h('circle', { cx: '50%', cy: 48, r: 2.5 }),
        !['unlabeled', 'narrow'].includes(sizeClass) && h('text.short', { x: '50%', y: 32, 'text-anchor': 'middle' }, shard.shard),
        h('g.long',
          h('text.name', { x: 12, y: 24 },
            shard.namespace ? `${shard.shard} · ${excerpt(shard.namespace, 12)}` : `Shard ${shard.shard}`),
          h('text', { x: 12, y: 41 }, isIncoming ? `from ${shard.group}` : size)));
    });
    const description = `Shards of ${row.group}: ${row.shards.map(name).join(', ') || 'none'}`;
    return h('div.shard-row', { 'data-key': row.group },
      h('div', h('div.row', h('strong', row.group), row.status),
        h('p.muted.small', `${plural(row.shards.length, 'shard')} · ${bytes(total(row.shards, 'bytes'))}`)),
      h('svg.track', { role: 'img', 'aria-label': description }, shapes));
  }));
}
