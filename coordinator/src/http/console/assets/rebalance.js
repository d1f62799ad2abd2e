// The Rebalance page: previews a plan, applies it and controls the run.

import { get, latestOnly, poll, post } from './api.js';
import { fill, h, patch } from './dom.js';
import { bytes, count, label, percent, plural } from './format.js';
import { direction, moveFraction, moveProgress } from './moves.js';
import { shardMap } from './shard-map.js';
import {
  badge, button, card, confirmAction, empty, failure, field, loading, notice, pageHeader, progress, select, stat, table,
} from './ui.js';

const PATH = '/v1/admin/rebalance';
const TONES = {
  running: 'info', 'in-progress': 'info', paused: 'warn', cancelling: 'warn', done: 'good', moved: 'good', failed: 'bad',
};

export function rebalancePage({ root, signal }) {
  const by = select({ bytes: 'Size on disk', rows: 'Entries', count: 'Number of shards', load: 'Query load' });
  const threshold = h('input', { type: 'number', min: 1, max: 100, value: 20, required: true });
  const runView = h('div.stack', { tabindex: -1 });
  const errorView = h('div.stack');
  const planView = h('div.stack');
  const latestPlan = latestOnly();
  const latestStatus = latestOnly();
  let status = null;

  function showRun(next, error) {
    status = next;
    patch(runView, error && failure(error), status && status.state !== 'none' && runCard(status, control));
  }

  /** Sends a command, and returns whether it succeeded. */
  async function send(command, body) {
    fill(errorView);
    try {
      const next = await post(`${PATH}/${command}`, body);
      await latestStatus(Promise.resolve(next), showRun);
      return true;
    } catch (error) {
      fill(errorView, failure(error));
      errorView.scrollIntoView({ block: 'nearest' });
      return false;
    }
  }

  async function control(command) {
    const text = 'Moves in progress are rolled back. Shards that have already moved stay on their new group.';
    if (command !== 'cancel' || await confirmAction('Cancel this run?', text, 'Cancel run')) await send(command);
  }

  async function apply({ plan_id }) {
    if (!await send('apply', { plan_id })) return;
    fill(planView);
    runView.focus();
  }

  function preview(event) {
    event.preventDefault();
    fill(errorView);
    fill(planView, loading());
    const pending = Promise.all([
      post(`${PATH}/plan`, { by: by.value, threshold: threshold.value / 100 }),
      get('/v1/admin/shards'),
    ]);
    latestPlan(pending,
      ([plan, { shards }]) => fill(planView, planCards(plan.report, shards, () => apply(plan))),
      (error) => fill(planView, failure(error)));
  }

  fill(planView, h('div.card', empty('rebalance', 'Preview a plan',
    'A preview shows which shards would move, and at what cost. Nothing moves until you apply it.')));
  fill(root,
    pageHeader('Rebalance', 'Move shards between groups while searches and writes continue.'),
    runView,
    h('form.card.body.toolbar', { onsubmit: preview },
      field('Balance by', by), field('Tolerated deviation (%)', threshold), h('button.primary', 'Preview plan')),
    errorView, planView);
  poll(signal, () => latestStatus(get(`${PATH}/status`), showRun, (error) => showRun(status, error)));
}

function planCards(report, shards, apply) {
  const { cost, moves } = report;
  const targets = new Map(moves.map((move) => [move.shard, move.to]));
  const rows = (side, owner) => report.groups.map((group) => ({
    group: group.group,
    shards: shards.filter((shard) => owner(shard) === group.group),
    status: group.state === 'active'
      ? h('span.muted.small', `${percent(group[side].utilization)} of mean`)
      : badge(group.state === 'draining' ? 'info' : 'warn', label(group.state)),
  }));
  const before = rows('before', (shard) => shard.group);
  const after = rows('after', (shard) => targets.get(shard.shard) ?? shard.group);
  const options = { by: report.by, scaleRows: [...before, ...after], highlighted: new Set(targets.keys()) };
  const obstacles = report.groups.filter((group) => group.obstacle).map(({ group, obstacle }) =>
    notice('warn', `Group ${group}`, h('p', obstacle)));
  const suggestions = suggestionsCard(report.suggestions);
  if (!moves.length) {
    const title = obstacles.length ? 'No move is possible' : 'Nothing to move';
    const text = `The imbalance is ${percent(report.imbalance_before)}, and ${percent(report.threshold)} is tolerated.`;
    return [obstacles, suggestions, card('Current placement', null,
      empty(obstacles.length ? 'alert' : 'check', title, text), h('div.body', shardMap(before, options)))];
  }
  return [
    obstacles,
    h('dl.stats',
      stat('Imbalance', `${percent(report.imbalance_before)} → ${percent(report.imbalance_after)}`, 'Largest deviation from the mean'),
      stat('Moves', count(cost.moves), `of ${plural(shards.length, 'shard')}`),
      stat('Data to copy', bytes(cost.bytes), plural(cost.rows, 'entry', 'entries')),
      stat('Estimated time', cost.minutes < 2 ? `${Math.ceil(cost.minutes * 60)} s` : `${Math.round(cost.minutes)} min`,
        `${cost.write_pause_ms} ms write pause per move`)),
    h('div.columns',
      card('Before', 'Outlined shards move', h('div.body', shardMap(before, options))),
      card('After', 'Color shows the current group', h('div.body', shardMap(after, options)))),
    card('Planned moves', button('Apply plan', apply, 'primary'), table('Planned moves', {
      Shard: (move) => h('strong.nowrap', `Shard ${move.shard}`),
      Groups: direction,
      Reason: (move) => move.detail,
      '#Entries': (move) => count(move.rows),
      '#Size': (move) => bytes(move.bytes),
    }, moves)),
    suggestions,
  ];
}

function suggestionsCard(suggestions) {
  if (!suggestions?.length) return null;
  return card('Suggestions', 'Applying the plan does not run these commands', table('Suggestions', {
    Action: ({ kind, shard, namespace }) =>
      h('strong', kind === 'split' ? `Split shard ${shard}` : `${label(kind)} namespace ${namespace}`),
    Reason: ({ reason }) => reason,
    Command: ({ command }) => h('code', command),
  }, suggestions));
}

function runCard({ state, counts, moves, note }, control) {
  const isOpen = state === 'running' || state === 'paused';
  const partial = moves.reduce((sum, move) => sum + (move.progress ? moveFraction(move.progress) : 0), 0);
  const fraction = (counts.total - counts.waiting - counts.in_progress + partial) / Math.max(1, counts.total);
  const toggle = state === 'paused' ? 'resume' : 'pause';
  const stateBadge = state === 'done' && counts.moved < counts.total
    ? badge('warn', 'Ended with moves left')
    : badge(TONES[state] ?? 'plain', label(state));
  return card('Latest run',
    isOpen && [button(label(toggle), () => control(toggle)), button('Cancel run', () => control('cancel'))],
    h('div.body.stack',
      h('p.row', { role: 'status' }, stateBadge, h('strong', `${counts.moved} of ${plural(counts.total, 'shard')} moved`),
        state === 'paused' && counts.in_progress > 0 && h('span.muted', 'Moves in progress will finish.')),
      progress('Rebalance run', fraction),
      note && notice('warn', 'Paused automatically', h('p', note))),
    table('Run', {
      Shard: (move) => h('strong', `Shard ${move.shard}`),
      Groups: direction,
      State: (move) => badge(TONES[move.state] ?? 'plain', label(move.state)),
      Progress: (move) => (move.progress ? moveProgress(move.progress) : move.error ?? '–'),
    }, moves));
}
