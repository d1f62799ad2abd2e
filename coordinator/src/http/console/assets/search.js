// The Search page: a query form, the hits, the timeline and the request as code.

import { collectionPath, get, latestOnly, post, widestScope } from './api.js';
import { noCollections } from './data.js';
import { fill, h } from './dom.js';
import { openEntry, similarHref } from './entry.js';
import { filterBuilder } from './filter.js';
import { label, milliseconds, plural, time } from './format.js';
import { requestCard } from './snippets.js';
import { timelineCard } from './timeline.js';
import {
  attributes, button, card, empty, failure, field, href, icon, loading, notice, pageHeader, saveAddress, select,
} from './ui.js';

/** The value of Automatic is empty, which leaves the choice to the server. */
function modeSelect(collection, selected, onchange) {
  const element = select({ '': 'Automatic', vector: 'Vector', keyword: 'Keyword', hybrid: 'Hybrid' }, selected, onchange);
  const missing = {
    vector: !collection.dimensions && 'vectors',
    keyword: !collection.text_index && 'a text index',
    hybrid: (!collection.text_index && 'a text index') || (!collection.embedder && 'an embedder'),
  };
  for (const option of element.options) {
    option.disabled = Boolean(missing[option.value]);
    if (option.disabled) option.textContent += ` (needs ${missing[option.value]})`;
  }
  return element;
}

/** Returns true if the query must be a vector, because the collection cannot search by text in this mode. */
const needsVector = (collection, mode) => !collection.embedder && (mode ? mode === 'vector' : !collection.text_index);

/** Unless the mode needs words, numbers in square brackets are a vector. */
function queryFields(collection, mode, text) {
  const acceptsVector = collection.dimensions && ['', 'vector'].includes(mode);
  if (acceptsVector && /^\[[-+\d\s.,eE]+\]$/.test(text)) return { vector: JSON.parse(text) };
  if (!acceptsVector || !needsVector(collection, mode)) return { text };
  throw new Error('This collection has no embedder. Enter a vector such as [0.1, 0.2], or use "Find similar" on an entry.');
}

export async function searchPage({ root, params, access, signal }) {
  const header = pageHeader('Search', 'Ask a question, and see how the cluster found the hits.');
  const { collections } = await get('/v1/collections');
  if (!collections.length) return fill(root, header, noCollections());
  const collection = params.collection
    ? collections.find(({ name }) => name === params.collection) ?? await get(collectionPath(params.collection))
    : collections.find(({ entries }) => entries > 0) ?? collections[0];

  let like = params.like_key ? { namespace: params.like_namespace, key: params.like_key } : null;
  const latest = latestOnly();
  const results = h('div.stack');
  const announcement = h('p.visually-hidden', { role: 'status' });
  const query = h('input.grow', { type: 'search', 'aria-label': 'Query', value: params.q, oninput: changeQuery });
  const collectionSelect = select(Object.fromEntries(collections.map(({ name }) => [name, name])), collection.name, () => {
    // The mode and a stored entry depend on the collection.
    location.hash = href('search', { collection: collectionSelect.value, ...question() });
  });
  const mode = modeSelect(collection, params.mode, changeQuery);
  const scopes = { all: access.allNamespaces ? 'All namespaces' : 'My namespaces', namespace: 'One namespace', prefix: 'Prefix' };
  const scope = select(scopes, params.scope, updateForm);
  const scopeValue = h('input', { value: params.in, required: true });
  const scopeField = field('Namespace or prefix', scopeValue);
  const k = h('input', { type: 'number', min: 1, max: 1000, value: params.k ?? 10, required: true });
  const filter = filterBuilder(params.filter, () => (like || query.value) && form.requestSubmit());

  function question() {
    return { q: query.value, scope: scope.value, in: scopeField.hidden ? '' : scopeValue.value, k: k.value, filter: filter.text() };
  }

  function changeQuery() {
    like = null;
    updateForm();
  }

  function updateForm() {
    scopeField.hidden = scopeValue.disabled = scope.value === 'all';
    query.required = !like;
    if (like) query.placeholder = `Entries similar to ${like.key}`;
    else if (needsVector(collection, mode.value)) query.placeholder = 'A vector, such as [0.1, 0.2, …]';
    else query.placeholder = 'Type a question';
  }

  async function scopeFields() {
    if (scope.value === 'all') return widestScope(collection.name, access);
    return scope.value === 'prefix' ? { prefix: scopeValue.value } : { namespaces: [scopeValue.value] };
  }

  async function run() {
    const body = {
      ...(like ? { like } : queryFields(collection, mode.value, query.value.trim())),
      mode: mode.value || undefined,
      k: Number(k.value),
      filter: filter.filter(),
      ...await scopeFields(),
    };
    const display = { explain: true, include: ['metadata', 'tags', 'highlight'] };
    return { body, response: await post(`${collectionPath(collection.name)}/search`, { ...body, ...display }) };
  }

  function search(event) {
    event?.preventDefault();
    if (signal.aborted) return;
    saveAddress('search', {
      collection: collection.name, mode: mode.value, like_namespace: like?.namespace, like_key: like?.key, ...question(),
    });
    fill(results, loading());
    latest(run(), ({ body, response }) => {
      fill(announcement, plural(response.hits.length, 'hit'));
      const open = (hit) => openEntry(collection, hit, access, () => search());
      fill(results,
        !response.complete && notice('warn', 'The hits are incomplete', h('p', 'A shard failed or ran out of time.')),
        h('div.columns', hitsCard(collection, response, open),
          h('div.stack', timelineCard(response), requestCard(collection.name, body))));
    }, (error) => fill(results, failure(error, error.problem?.retryable && search)));
  }

  const form = h('form.stack', { onsubmit: search, role: 'search' },
    h('div.query', query, h('button.primary', icon('search'), 'Search')),
    h('div.toolbar', field('Collection', collectionSelect), field('Mode', mode), field('Scope', scope), scopeField, field('Hits', k)));
  fill(results, h('div.card', empty('search', `Search ${collection.name}`,
    'The hits appear here, with a timeline of each worker and the request as curl or Python.')));
  fill(root, header,
    h('div.card.body.stack', form, h('details', { open: Boolean(filter.filter()) }, h('summary', 'Filters'), filter.element)),
    announcement, results);
  updateForm();
  if (like || query.value) search();
  else query.focus();
}

function hitsCard(collection, { hits, mode, timings }, open) {
  if (!hits.length) {
    return card('Hits', null, empty('search', 'No hits', 'Try other words, a wider scope or fewer filters.'));
  }
  return card('Hits', `${label(mode)} search · ${plural(hits.length, 'hit')} in ${milliseconds(timings.total_ms)}`,
    h('ol.list', hits.map((hit) => h('li.hit',
      h('span.score', { title: 'Score' }, score(hit.score)),
      h('div',
        h('div.row', button(hit.key, () => open(hit), 'link'), h('span.muted.small.grow', hit.namespace),
          collection.dimensions && h('a.small', { href: similarHref(collection, hit) }, 'Find similar')),
        hit.highlight && highlighted(hit.highlight),
        attributes(hit),
        h('div.row.muted.small.hit-details', scoreParts(hit.score_parts ?? {}), h('span', `Updated ${time(hit.updated_at)}`)))))));
}

/** A very large score arrives as a raw JSON value. */
const score = (value) => Number(JSON.stringify(value)).toFixed(3);

/** Returns each ranking's contribution to a fused score. */
function scoreParts(parts) {
  const terms = Object.entries(parts).filter(([, value]) => value !== null).map(([name, value]) => `${name} ${score(value)}`);
  return terms.length > 0 && h('span.nowrap', terms.join(' + '));
}

/** Returns an excerpt with its matching words marked. The offsets count code points. */
function highlighted({ field: source, text, matches, truncated_start: hasMoreBefore, truncated_end: hasMoreAfter }) {
  const characters = Array.from(text);
  const slice = (start, end) => characters.slice(start, end).join('');
  const marked = matches.map(({ start, end }, index) => [slice(matches[index - 1]?.end ?? 0, start), h('mark', slice(start, end))]);
  return h('p.value', source !== 'value' && h('span.muted', `${source}: `),
    hasMoreBefore && '… ', marked, slice(matches.at(-1)?.end ?? 0), hasMoreAfter && ' …');
}
