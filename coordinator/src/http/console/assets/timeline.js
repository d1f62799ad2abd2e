// The timeline of a search: the coordinator's phases and each worker's fetch, from `explain`.

import { h } from './dom.js';
import { count, label, milliseconds, plural, total } from './format.js';
import { card, notice, table } from './ui.js';

const PHASE_NAMES = {
  embed: 'Embed query', statistics: 'Term statistics', candidates: 'Index scan', fetch: 'Fetch rows', rerank: 'Re-rank',
};
const GRID_PERCENTS = [25, 50, 75];
const MIN_BAR_PERCENT = 0.8;

const distinct = (values) => [...new Set(values)];

function phaseLanes(phases) {
  return distinct(phases.toSorted((a, b) => a.started_ms - b.started_ms).map(({ phase }) => phase)).map((name) => {
    const spans = phases.filter(({ phase }) => phase === name);
    const bars = spans.map((span) => ({ ...span, style: 'phase' }));
    return { name: PHASE_NAMES[name] ?? label(name), bars, ms: total(spans, 'ms') };
  });
}

/** Returns one lane per worker and ranking. The shards of one statement share their timings. */
function workerLanes(shards) {
  const isHybrid = distinct(shards.map(({ mode }) => mode)).length > 1;
  const laneName = (shard) => `${shard.worker ?? shard.group}${isHybrid ? ` (${shard.mode})` : ''}`;
  return distinct(shards.map(laneName)).sort().map((name) => {
    const own = shards.filter((shard) => laneName(shard) === name);
    const runs = own.map(({ run }) => run).filter(Boolean);
    const scanned = total(runs, 'scanned');
    const work = runs.length
      ? [scanned !== null && `${count(scanned)} scanned`, `${count(total(runs, 'fetched'))} fetched`, plural(total(runs, 'hits'), 'hit')]
      : ['no response'];
    return {
      name,
      note: [plural(own.length, 'shard'), ...work].filter(Boolean).join(' · '),
      ms: runs.length ? Math.max(...runs.map((run) => run.ms)) : null,
      bars: runs.flatMap((run) => [{ ...run, style: 'fetch' }, { ...run, ms: run.queued_ms, style: 'queued' }])
        .filter((bar) => bar.ms > 0),
    };
  });
}

function lane({ name, note, ms, bars }, totalMs) {
  const share = (value) => (100 * value) / totalMs;
  const rect = (bar) => {
    const width = bar.style === 'queued' ? share(bar.ms) : Math.max(share(bar.ms), MIN_BAR_PERCENT);
    const x = Math.min(share(bar.started_ms), 100 - width);
    return h(`rect.${bar.style}`, { x: `${x}%`, width: `${width}%`, y: 4, height: 12, rx: 2 });
  };
  return h('div.lane', h('span', name),
    h('svg', { 'aria-hidden': 'true' },
      GRID_PERCENTS.map((x) => h('line', { x1: `${x}%`, x2: `${x}%`, y2: '100%' })), bars.map(rect)),
    h('span.muted.number', milliseconds(ms)),
    note && h('span.muted.small.lane-note', note));
}

export function timelineCard({ explain, timings, coverage }) {
  const phases = phaseLanes(explain.phases);
  const workers = workerLanes(explain.shards);
  const ends = [...phases, ...workers].flatMap(({ bars }) => bars.map((bar) => bar.started_ms + bar.ms));
  const totalMs = Math.max(timings.total_ms, 0.1, ...ends);
  return card('Timeline', `${coverage.shards.ok} of ${plural(coverage.shards.total, 'shard')} responded`,
    h('div.body.stack',
      h('div',
        h('div.lane', h('h3', 'Coordinator'), h('div.axis.muted.small', h('span', '0'), h('span', milliseconds(totalMs)))),
        phases.map((item) => lane(item, totalMs))),
      h('div',
        h('div.lane', h('h3', 'Workers'),
          h('div.row.muted.small', h('span.legend.queued', 'Connection wait'), h('span.legend.fetch', 'PostgreSQL'))),
        workers.map((item) => lane(item, totalMs))),
      explain.warnings.map(({ code, detail }) => notice('warn', label(code), h('p', detail))),
      h('details', h('summary', 'Strategy of each shard'), table('Strategies', {
        Shard: (shard) => shard.shard ?? '–',
        Worker: (shard) => shard.worker,
        Strategy: (shard) => h('code', shard.strategy),
        Reason: (shard) => [shard.why, shard.run?.fallback && ` (exact scan: ${shard.run.fallback})`],
      }, explain.shards))));
}
