// The forms that create and drop a collection.

import { collectionPath, get, request } from './api.js';
import { h } from './dom.js';
import { openForm, showField } from './form.js';
import { label } from './format.js';
import { field, href, notice, select, toast } from './ui.js';

const OWN_VECTORS = ':own';
const NO_VECTORS = ':none';
const METRICS = { cosine: 'Cosine', l2: 'Euclidean (l2)', dot: 'Inner product (dot)' };

/** Returns the choices that depend on the coordinator. A failed request only removes its choices. */
async function loadChoices() {
  const [embedders, languages] = await Promise.all([
    get('/v1/admin/embedders').then((list) => list.embedders, () => []),
    get('/openapi.json').then((api) => api.components.schemas.TextLanguage.enum, () => ['english', 'simple']),
  ]);
  return { embedders, languages };
}

export async function openNewCollection(signal) {
  const { embedders, languages } = await loadChoices();
  if (signal.aborted || document.querySelector('dialog')) return;

  const name = h('input', { required: true, pattern: '[a-z][a-z0-9_]{0,47}', autocomplete: 'off', spellcheck: 'false' });
  const vectors = select({
    ...Object.fromEntries(embedders.map(({ name }) => [name, `Computed from text by the embedder ${name}`])),
    [OWN_VECTORS]: 'Provided by my application',
    [NO_VECTORS]: 'None',
  }, null, update);
  const dimensions = h('input', { type: 'number', min: 1, max: 16000, required: true });
  const metric = select(METRICS);
  const language = select({ '': 'Off', ...Object.fromEntries(languages.map((name) => [name, label(name)])) }, 'english');
  const dimensionsField = field('Dimensions', dimensions);
  const metricField = field('Metric', metric);

  function update() {
    showField(dimensionsField, vectors.value === OWN_VECTORS);
    showField(metricField, vectors.value !== NO_VECTORS);
  }

  async function submit(dialog) {
    // `create_only` covers a concurrent creation, but accepts an existing collection with equal settings.
    const { collections } = await get('/v1/collections');
    if (collections.some((collection) => collection.name === name.value)) {
      throw new Error(`The collection ${name.value} already exists. Choose another name.`);
    }

    const body = {
      dimensions: dimensions.disabled ? undefined : Number(dimensions.value),
      metric: metric.disabled ? undefined : metric.value,
      embedder: [OWN_VECTORS, NO_VECTORS].includes(vectors.value) ? undefined : vectors.value,
      text_index: language.value ? { language: language.value } : undefined,
    };
    await request('PUT', `${collectionPath(name.value)}?create_only=true`, { body });
    dialog.close();
    toast('Collection created');
    location.hash = href('data', { collection: name.value });
  }

  update();
  openForm({
    title: 'New collection',
    action: 'Create collection',
    submit,
    fields: [
      field('Name', name, 'Up to 48 lowercase letters, digits and underscores, starting with a letter.'),
      field('Vectors', vectors, !embedders.length && 'To compute vectors from text, configure an embedder on the coordinators.'),
      h('div.fields', dimensionsField, metricField),
      field('Keyword search', language, 'The language selects the stemmer and the stop words. Simple has neither.'),
    ],
  });
}

export function openDropCollection(collection) {
  const name = h('input', { required: true, autocomplete: 'off', spellcheck: 'false' });

  async function submit(dialog) {
    if (name.value !== collection.name) throw new Error(`Type ${collection.name} to drop this collection.`);
    await request('DELETE', collectionPath(collection.name));
    dialog.close();
    toast('Collection dropped');
    location.hash = href('data');
  }

  openForm({
    title: `Drop ${collection.name}?`,
    action: 'Drop collection',
    style: 'danger',
    submit,
    fields: [
      notice('warn', 'This cannot be undone', h('p', 'All entries in all of its namespaces are deleted.')),
      field('Type its name to confirm', name),
    ],
  });
}
