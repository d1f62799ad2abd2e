// The form that measures a collection's recall against exact searches.

import { collectionPath, post, widestScope } from './api.js';
import { fill, h } from './dom.js';
import { openForm } from './form.js';
import { label, milliseconds, plural } from './format.js';
import { field, loading, notice, select, table } from './ui.js';

const recallPercent = (recall) => (recall === null ? '–' : `${(Math.floor(recall * 1000 + 1e-6) / 10).toFixed(1)}%`);

export function openRecall(collection, access) {
  const sample = h('input', { type: 'number', min: 1, max: 1000, value: 50, required: true });
  const k = h('input', { type: 'number', min: 1, max: 1000, value: 10, required: true });
  const scope = select({ own: 'Its own namespace', ...(access.allNamespaces && { all: 'All namespaces' }) });
  const results = h('div.stack', { role: 'status' });

  async function submit() {
    fill(results, loading());
    try {
      const { namespaces } = await widestScope(collection.name, access);
      const body = { sample: Number(sample.value), k: Number(k.value), scope: scope.value, namespaces };
      fill(results, resultView(await post(`${collectionPath(collection.name)}/recall`, body)));
    } catch (error) {
      fill(results);
      throw error;
    }
  }

  openForm({
    title: `Recall of ${collection.name}`,
    action: 'Measure',
    dismiss: 'Close',
    width: 'modal.wide',
    submit,
    fields: [
      h('p.muted', 'Recall is the share of the true nearest neighbours that a search returns. ',
        'Each query is repeated as an exact search, which adds load to the workers.'),
      h('div.fields', field('Queries', sample), field('Hits per query', k), field('Each query searches', scope)),
      results,
    ],
  });
}

function resultView({ sampled, recent_queries: recent, k, profiles }) {
  if (!sampled) return notice('info', 'Nothing to measure', h('p', 'The collection has no entry with a vector yet.'));
  return [
    h('div.card', table('Recall', {
      Profile: ({ profile }) => h('strong', label(profile)),
      [`#Recall@${k}`]: ({ recall }) => h('strong', recallPercent(recall)),
      '#Worst query': ({ worst }) => recallPercent(worst),
      '#Median': (profile) => milliseconds(profile.p50_ms),
      '#95th percentile': (profile) => milliseconds(profile.p95_ms),
      '#Exact, median': (profile) => milliseconds(profile.exact_p50_ms),
    }, profiles)),
    h('p.muted.small', `Measured with ${plural(recent, 'recent query', 'recent queries')} and ${plural(sampled - recent, 'stored vector')}.`,
      recent < sampled && ' Stored vectors can be easier to search for than real queries.'),
  ];
}
