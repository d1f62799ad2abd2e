// The Data page: the list of collections, and a browser for one collection's namespaces and entries.

import { collectionPath, get, latestOnly, namespacePath, post, widestScope } from './api.js';
import { openDropCollection, openNewCollection } from './collection.js';
import { fill, h, patch } from './dom.js';
import { openEntry, openNewEntry } from './entry.js';
import { filterBuilder } from './filter.js';
import { bytes, count, excerpt, label, plural } from './format.js';
import { openImport } from './import.js';
import { openRecall } from './recall.js';
import {
  attributes, badge, button, card, empty, failure, href, loading, pageHeader, saveAddress, select, table,
} from './ui.js';

const ENTRIES_PER_PAGE = 25;
const NAMESPACES_PER_PAGE = 50;
const CONCURRENT_COUNTS = 3;
const INDEX_TONES = { ready: 'good', building: 'info', unavailable: 'bad' };
const ORDERS = { 'key:asc': 'By key', 'updated_at:desc': 'Recently updated', 'created_at:desc': 'Recently created' };

export const noCollections = () => h('div.card', empty('data', 'No collections yet',
  ['An admin can create one on the Data page, or with ', h('code', 'atoll collection create'), '.']));

export async function dataPage(context) {
  const { root, params, access, signal } = context;
  if (params.collection) return collectionPage(context, await get(collectionPath(params.collection)));
  const { collections } = await get('/v1/collections');
  fill(root, pageHeader('Data', 'Browse, filter, import and edit entries.',
    access.admin && button('New collection', () => openNewCollection(signal), 'primary')),
    collections.length ? collectionsCard(collections) : noCollections());
}

const describeVectors = ({ dimensions, metric }) => (dimensions ? `${dimensions} dimensions, ${metric}` : 'No vectors');

function collectionStatus({ state, reembed, index_status: index }) {
  if (state !== 'active') return badge('warn', label(state));
  if (reembed) return badge('info', `Re-embedding with ${reembed.embedder}`);
  return badge(INDEX_TONES[index?.state ?? 'ready'], `Index ${index?.state ?? 'ready'}`);
}

function collectionsCard(collections) {
  return card('Collections', plural(collections.length, 'collection'), table('Collections', {
    Name: ({ name }) => h('a', { href: href('data', { collection: name }) }, name),
    Status: collectionStatus,
    Vectors: describeVectors,
    'Text index': (collection) => collection.text_index?.language ?? '–',
    Embedder: (collection) => collection.embedder ?? '–',
    Durability: (collection) => collection.durability,
    '#Entries': (collection) => count(collection.entries),
    '#Size': (collection) => bytes(collection.bytes),
  }, collections));
}

function collectionPage({ root, params, access, signal }, collection) {
  const path = collectionPath(collection.name);
  const filter = filterBuilder(params.filter, () => showPage([null]));
  const order = select(ORDERS, params.order, () => showPage([null]));
  const matches = h('span', { role: 'status' });
  const entriesView = h('div', { tabindex: -1 }, loading());
  const latestPage = latestOnly();
  const latestCount = latestOnly();
  let namespace = params.namespace ?? '';
  const namespaces = namespaceList(collection.name, signal, namespace, (selected) => {
    namespace = selected;
    showPage([null]);
  });

  /** `cursors` has the cursor of every page up to the one to show. */
  function showPage(cursors) {
    const state = { namespace, filter: filter.text(), order: order.selectedIndex ? order.value : '' };
    if (!signal.aborted) saveAddress('data', { collection: collection.name, ...state });
    const selection = Promise.resolve(namespace ? { namespace } : widestScope(collection.name, access))
      .then((scope) => ({ ...scope, filter: filter.filter() }));
    const paging = { order: order.value, limit: ENTRIES_PER_PAGE, cursor: cursors.at(-1) };
    entriesView.setAttribute('aria-busy', 'true');
    const show = (...content) => {
      entriesView.removeAttribute('aria-busy');
      patch(entriesView, content);
    };
    latestCount(selection.then((body) => post(`${path}/entries/count`, body)),
      (result) => fill(matches, plural(result.count, 'entry', 'entries')), () => fill(matches));
    latestPage(selection.then((body) => post(`${path}/entries/list`, { ...body, ...paging })),
      (page) => show(entriesTable(page, cursors)),
      (error) => show(h('div.body', failure(error, () => showPage(cursors)))));
  }

  function entriesTable({ entries, next_cursor: next }, cursors) {
    if (!entries.length && !next && cursors.length === 1) {
      return filter.filter()
        ? empty('search', 'No entries match', 'Remove a filter, or select another namespace.')
        : empty('data', 'No entries yet', ['Add an entry or import a file, here or with ', h('code', 'atoll import'), '.']);
    }
    const open = (entry) => openEntry(collection, entry, access, ({ deleted }) => {
      if (deleted) entriesView.focus();
      namespaces.recount(entry.namespace);
      showPage(cursors);
    });
    // `aria-disabled` keeps the focus on a button that reaches the last page.
    const pageButton = (text, target) =>
      h('button', { type: 'button', 'aria-disabled': String(!target), onclick: () => target && showPage(target) }, text);
    return [
      table('Entries', {
        Key: (entry) => h('div.key', button(entry.key, () => open(entry), 'link'), h('p.muted.small', entry.namespace)),
        'Value, tags and metadata': (entry) => [
          h('p.value', entry.value === null ? h('span.muted', 'No value') : excerpt(entry.value, 200)),
          attributes(entry),
        ],
      }, entries),
      h('div.card-footer', { 'data-key': 'pages' }, h('span.muted.grow', `Page ${cursors.length}`),
        pageButton('Previous', cursors.length > 1 && cursors.slice(0, -1)), pageButton('Next', next && [...cursors, next])),
    ];
  }

  function reload() {
    if (signal.aborted) return;
    namespaces.reload();
    showPage([null]);
  }

  order.setAttribute('aria-label', 'Order');
  const subtitle = [describeVectors(collection), collection.bytes !== null && `${bytes(collection.bytes)} on disk`];
  fill(root,
    pageHeader([h('a', { href: href('data') }, 'Data'), h('span.muted', ' / '), collection.name],
      subtitle.filter(Boolean).join(' · '),
      !access.write && badge('plain', 'Read-only'),
      access.admin && button('Drop', () => openDropCollection(collection), 'danger'),
      h('a.button', { href: href('search', { collection: collection.name }) }, 'Search this collection'),
      collection.dimensions && button('Measure recall', () => openRecall(collection, access)),
      access.write && button('Import a file', () => openImport(collection, namespace, reload)),
      access.write && button('New entry', () => openNewEntry(collection, namespace, reload), 'primary')),
    h('div.browser', namespaces.element, card('Entries', [matches, order], h('div.body', filter.element), entriesView)));
  showPage([null]);
}

/** Returns the card that lists namespaces, and the functions that refresh one namespace's count or the whole list. */
function namespaceList(collection, signal, selected, onselect) {
  const list = h('div.namespaces', loading());
  const prefix = h('input', { type: 'search', 'aria-label': 'Namespace prefix', placeholder: 'Find by prefix', oninput: () => load() });
  const latest = latestOnly();
  const counts = new Map();
  let names = [];
  let cursor = null;

  function render() {
    const item = (name) => {
      const onclick = () => {
        selected = name;
        render();
        onselect(name);
      };
      return h('button', { type: 'button', 'data-key': `/${name}`, 'aria-pressed': String(name === selected), onclick },
        h('span.grow', name || 'All namespaces'), name && h('span.muted.small', count(counts.get(name))));
    };
    patch(list, ['', ...names].map(item),
      !names.length && h('p.muted', 'No namespaces found.'), cursor && button('Show more', () => load(cursor), 'link'));
  }

  async function recount(name) {
    // A failed count is shown as unknown. The list of entries reports the cause.
    counts.set(name, await get(namespacePath(collection, name)).then((result) => result.count, () => null));
    render();
  }

  function load(after) {
    const query = new URLSearchParams({ limit: NAMESPACES_PER_PAGE });
    if (prefix.value) query.set('prefix', prefix.value);
    if (after) query.set('cursor', after);
    latest(get(`${collectionPath(collection)}/namespaces?${query}`), (page) => {
      names = after ? [...names, ...page.namespaces] : page.namespaces;
      cursor = page.next_cursor;
      render();
      const queue = page.namespaces.filter((name) => !counts.has(name));
      Array.from({ length: CONCURRENT_COUNTS }, async () => {
        while (queue.length && !signal.aborted) {
          const name = queue.shift();
          if (names.includes(name)) await recount(name);
        }
      });
    }, (error) => patch(list, failure(error, () => load(after))));
  }

  function reload() {
    counts.clear();
    load();
  }

  load();
  return { element: card('Namespaces', null, h('div.namespace-prefix', prefix), list), recount, reload };
}
