// The Events page, and the list of events that the Cluster page shares.

import { get, poll } from './api.js';
import { fill, h, patch } from './dom.js';
import { label, preciseTime } from './format.js';
import { badge, card, failure, loading, pageHeader, saveAddress, select } from './ui.js';

const KINDS = ['failover', 'worker', 'group', 'coordinator', 'move', 'collection', 'cluster'];
const TONES = { error: 'bad', warning: 'warn', info: 'plain' };

export function eventsPage({ root, signal, params }) {
  const errorView = h('div.stack');
  const list = h('div', loading());
  const kind = select({ '': 'All kinds', ...Object.fromEntries(KINDS.map((name) => [name, label(name)])) }, params.kind, () => {
    saveAddress('events', { kind: kind.value });
    render();
  });
  let events = null;

  function render() {
    if (events) patch(list, eventList(events.filter((event) => !kind.value || event.kind === kind.value)));
  }

  kind.setAttribute('aria-label', 'Kind');
  fill(root, pageHeader('Events', 'The cluster retains the last 50 events of each kind.'), errorView,
    card('Recent events', [h('code', 'atoll events'), kind], list));

  poll(signal, async () => {
    try {
      ({ events } = await get('/v1/admin/events'));
      patch(errorView);
      render();
    } catch (error) {
      patch(errorView, failure(error));
    }
  });
}

export function eventList(events) {
  if (!events.length) return h('p.body.muted', 'No events.');
  return h('ul.list', events.map(({ time, kind, severity, detail }) => h('li.event', { 'data-key': `${time} ${detail}` },
    badge(TONES[severity], label(kind)),
    h('span', severity !== 'info' && h('span.visually-hidden', `${label(severity)}: `), detail),
    h('time.muted.small.nowrap', { datetime: time }, preciseTime(time)))));
}
