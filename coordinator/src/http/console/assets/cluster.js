// The Cluster page: health, findings, traffic, the shard map, moves, workers, events and coordinators.

import { get, poll } from './api.js';
import { fill, h, patch } from './dom.js';
import { eventList } from './events.js';
import { bytes, count, label, milliseconds, plural, total } from './format.js';
import { incomingShards, isActive, jobDirection, jobTitle, moveProgress } from './moves.js';
import { shardMap } from './shard-map.js';
import { trafficCard } from './traffic.js';
import { badge, card, empty, failure, href, loading, pageHeader, progress, stat, table } from './ui.js';

const RESOURCES = ['cluster', 'groups', 'workers', 'shards', 'moves', 'findings', 'events?limit=6'];
const MAX_FINISHED_MOVES = 5;
/** The finding `disk-filling` uses the same threshold. */
const MIN_FREE_DISK = 0.1;
const SEVERITY_TONES = { error: 'bad', warning: 'warn', info: 'info' };

export function clusterPage({ root, signal }) {
  const indicator = h('span');
  const content = h('div.stack', loading());
  fill(root, pageHeader('Cluster', 'Health, traffic, data placement and replication.', indicator), content);
  let state = null;

  poll(signal, async () => {
    // One failing endpoint must not hide the others during an outage.
    const results = await Promise.allSettled([
      ...RESOURCES.map((name) => get(`/v1/admin/${name}`)),
      get('/v1/admin/traffic').then((traffic) => ({ traffic })),
    ]);
    const error = results.find(({ reason }) => reason)?.reason;
    const next = Object.assign({}, state, ...results.map(({ value }) => value));
    if (next.coordinators && next.groups && next.shards) state = next;
    patch(indicator, error ? badge('warn', 'Out of date') : badge('good', 'Live'));
    patch(content, error && failure(error), state && [
      summary(state),
      state.findings?.length > 0 && findingsCard(state.findings),
      state.traffic && trafficCard(state.traffic),
      mapCard(state),
      state.moves?.length > 0 && movesCard(state.moves),
      workersCard(state),
      state.events && eventsCard(state.events),
      coordinatorsCard(state),
    ]);
  });
}

const byName = (a, b) => a.worker.localeCompare(b.worker, 'en', { numeric: true });
const members = (state) =>
  state.groups.flatMap((group) => group.members.map((member) => ({ ...member, group })).sort(byName));

function health(findings) {
  if (!findings) return stat('Status', 'Unknown', 'Failed to load the findings');
  const has = (severity) => findings.some((finding) => finding.severity === severity);
  const [tone, text] = has('error') ? ['bad', 'Unhealthy'] : has('warning') ? ['warn', 'Degraded'] : ['good', 'Healthy'];
  return stat('Status', h(`span.tinted.${tone}`, text), findings.length ? plural(findings.length, 'finding') : 'No findings');
}

function summary(state) {
  const up = (items) => `${items.filter((item) => item.up).length} of ${items.length} up`;
  const moving = state.shards.filter(({ move }) => move !== null).length;
  return h('dl.stats',
    health(state.findings),
    stat('Workers', up(members(state)), `in ${plural(state.groups.length, 'group')}`),
    stat('Coordinators', up(state.coordinators), state.leader ? `Coordinator ${state.leader} leads` : 'No leader'),
    stat('Shards', count(state.shards.length || state.shard_count), moving ? `${moving} moving` : 'None moving'),
    stat('Entries', count(total(state.shards, 'rows')), `${bytes(total(state.shards, 'bytes'))} on disk`));
}

/** Renders the parts of a text that are in backticks as code. */
const withCode = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', part) : part));

function findingsCard(findings) {
  return card('Findings', h('code', 'atoll doctor'), h('ul.list', findings.map((finding) =>
    h('li.finding', badge(SEVERITY_TONES[finding.severity], label(finding.severity)),
      h('div', h('p', h('strong', finding.subject), ' ', h('code.muted', finding.code)),
        h('p', withCode(finding.detail)), h('p.muted', 'Action: ', withCode(finding.action)))))));
}

const isPrimaryUp = (group) => group.members.some(({ worker, up }) => up && worker === group.primary);

function groupStatus(group) {
  if (group.phase && group.phase !== 'steady') return badge('warn', `Failover: ${label(group.phase).toLowerCase()}`);
  if (!isPrimaryUp(group)) return badge('bad', 'Down');
  if (group.members.some(({ up }) => !up)) return badge('warn', 'Degraded');
  return group.state === 'draining' && badge('info', 'Draining');
}

function mapCard({ groups, shards, moves = [] }) {
  if (!shards.length) {
    return card('Shard map', null, empty('cluster', 'No shards are placed yet', 'Start the agents of the initial groups.'));
  }
  const highlighted = new Set(moves.filter(isActive).flatMap((move) => [...move.sources, ...move.targets]).map(({ shard }) => shard));
  const rows = groups.map((group) => ({
    group: group.group,
    status: groupStatus(group),
    down: !isPrimaryUp(group),
    shards: shards.filter((shard) => shard.group === group.group),
    incoming: incomingShards(group.group, shards, moves),
  }));
  const legend = `Width shows size on disk${shards.some(({ namespace }) => namespace) ? ' · A dot marks a dedicated shard' : ''}`;
  return card('Shard map', [h('span', legend), h('a', { href: href('rebalance') }, 'Plan a rebalance')],
    h('div.body', shardMap(rows, { highlighted })));
}

function movesCard(moves) {
  const tones = { done: 'good', failed: 'bad', cancelled: 'plain' };
  const finished = moves.filter((move) => !isActive(move)).slice(0, MAX_FINISHED_MOVES);
  return card('Moves', null, table('Moves', {
    Job: (move) => h('strong', jobTitle(move)),
    Placement: jobDirection,
    Progress: (move) => (isActive(move) ? moveProgress(move) : [badge(tones[move.phase], label(move.phase)), ' ', move.error]),
    '#Size': (move) => bytes(move.bytes_total),
    '#Write pause': (move) => milliseconds(move.write_pause_ms),
  }, [...moves.filter(isActive), ...finished]));
}

function lag(member) {
  if (member.worker === member.group.primary || member.lag_bytes === null) return '–';
  return `${bytes(member.lag_bytes)} · ${member.lag_seconds?.toFixed(1) ?? '–'} s`;
}

function replication({ worker, up, restored, group }) {
  if (restored) return badge('warn', 'Restored from a snapshot');
  if (group.members.length === 1) return h('span.muted', 'No standby');
  if (!up) return '–';
  return group.in_sync.includes(worker) ? 'In sync' : badge('warn', 'Not in sync');
}

const upBadge = ({ up }) => (up ? badge('good', 'Up') : badge('bad', 'Down'));

/** Returns a bar for `used` of `limit`, with `text` below it. */
function usage(name, used, limit, tone, text) {
  return h(`div.usage.${tone}`, progress(name, used / limit), h('p.muted.small.nowrap', text));
}

function disk({ worker, disk_bytes: size, disk_free_bytes: free }) {
  if (!size || free === null) return '–';
  const tone = free / size < MIN_FREE_DISK ? 'bad' : 'normal';
  return usage(`Used disk space of ${worker}`, size - free, size, tone, `${bytes(free)} free of ${bytes(size)}`);
}

function indexMemory({ worker, index_bytes: size = null, memory_bytes: memory }) {
  if (size === null || !memory) return bytes(size);
  const tone = size > memory ? 'warn' : 'normal';
  return usage(`Index size of ${worker}, relative to its memory`, size, memory, tone, `${bytes(size)} of ${bytes(memory)}`);
}

function workersCard(state) {
  if (!state.groups.length) return null;
  const details = (member) => state.workers?.find(({ worker }) => worker === member.worker) ?? {};
  const withNote = (text, note) => [h('p', text), h('p.muted.small.nowrap', note)];
  return card('Workers', null, table('Workers', {
    Worker: (member) => withNote(h('strong', member.worker), `PostgreSQL ${details(member).postgres ?? '–'}`),
    Status: upBadge,
    Group: ({ group }) => withNote(group.group, `generation ${group.generation}`),
    Role: (member) => label(member.role ?? 'unknown'),
    Replication: replication,
    '#Lag': lag,
    '#Size': (member) => bytes(details(member).bytes),
    Disk: (member) => disk(details(member)),
    'Indexes and memory': (member) => indexMemory(details(member)),
  }, members(state)));
}

function coordinatorsCard(state) {
  return card('Coordinators', `Version ${state.build} · term ${state.term}`, table('Coordinators', {
    ID: ({ id }) => h('strong', id),
    Status: upBadge,
    Role: ({ id, role }) => (id === state.leader ? 'Leader' : label(role)),
    Address: ({ http }) => h('code', http),
  }, state.coordinators));
}

function eventsCard(events) {
  return card('Events', h('a', { href: href('events') }, 'Show all'), h('div', { role: 'log' }, eventList(events)));
}
