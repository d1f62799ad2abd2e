// The panels that add, show, edit and delete one entry. Every write is conditional, so none overwrites another.

import { namespacePath, request } from './api.js';
import { fill, h } from './dom.js';
import { openForm } from './form.js';
import { time } from './format.js';
import { isObject, parseExactJson, preservesNumbers } from './json.js';
import { button, confirmAction, failure, field, href, loading, notice, openDialog, toast } from './ui.js';

const VECTOR_PREVIEW_LENGTH = 4;

const entryPath = (collection, namespace, key) =>
  `${namespacePath(collection.name, namespace)}/entries/${encodeURIComponent(key)}`;

/** Opens the form for a new entry. `oncreate` is called after the write. */
export function openNewEntry(collection, selectedNamespace, oncreate) {
  const namespace = h('input', { required: true, value: selectedNamespace || 'default' });
  const key = h('input', { required: true, autocomplete: 'off' });
  const value = h('textarea', { rows: 5 });
  const vector = h('textarea.mono', { rows: 2, spellcheck: 'false', placeholder: '[0.1, 0.2, …]' });
  const metadata = h('textarea.mono', { rows: 3, spellcheck: 'false', placeholder: '{"source": "notes.md"}' });
  const tags = h('input.mono', { spellcheck: 'false', placeholder: '["draft"]' });
  const withoutVector = collection.embedder ? `${collection.embedder} computes it from the value` : 'vector searches cannot find the entry';

  async function submit(dialog) {
    // A browser would resolve these as segments of the path.
    if ([namespace, key].some((input) => ['.', '..'].includes(input.value))) throw new Error('A namespace or key cannot be . or ..');

    const noVector = collection.dimensions && !collection.embedder ? null : undefined;
    const body = {
      value: value.value || undefined,
      vector: vector.value.trim() ? parseField(vector.value, Array.isArray, 'The vector must be a JSON array of numbers') : noVector,
      ...parseAttributes(metadata, tags),
    };
    await request('PUT', entryPath(collection, namespace.value, key.value), { body, isNew: true }).catch((error) => {
      throw error.status === 412 ? new Error(`The namespace already has the key ${key.value}. Choose another key.`) : error;
    });
    dialog.close();
    toast('Entry added');
    oncreate();
  }

  openForm({
    title: 'New entry',
    action: 'Add entry',
    width: 'drawer',
    submit,
    fields: [
      h('div.fields', field('Namespace', namespace), field('Key', key)),
      field('Value', value),
      collection.dimensions && field(`Vector (${collection.dimensions} numbers)`, vector, `If you leave it empty, ${withoutVector}.`),
      field('Metadata (JSON object)', metadata),
      field('Tags (JSON array)', tags),
    ],
  });
}

/** Opens the panel of a stored entry. `onchange` receives `{deleted}` after a successful write. */
export function openEntry(collection, { namespace, key }, access, onchange) {
  const path = entryPath(collection, namespace, key);
  const content = h('div.body.stack', { tabindex: -1 });
  const errorView = h('div.stack');
  const dialog = openDialog('drawer', key, content);
  let isWriting = false;

  async function load() {
    fill(errorView);
    fill(content, loading()).focus();
    try {
      fill(content, editor(await request('GET', path, { parse: parseExactJson })));
    } catch (error) {
      fill(content, failure(error, load));
    }
  }

  async function write(method, etag, makeBody) {
    if (isWriting) return;
    isWriting = true;
    try {
      await request(method, path, { etag, body: makeBody?.() });
      dialog.close();
      toast(method === 'DELETE' ? 'Entry deleted' : 'Entry saved');
      onchange({ deleted: method === 'DELETE' });
    } catch (error) {
      fill(errorView, error.status !== 412 ? failure(error) : notice('bad', 'The entry changed after you opened it',
        h('p', 'Nothing was written. Loading the current version discards your edits.'),
        button('Load current version', load)));
    }
    isWriting = false;
  }

  function editor(entry) {
    const metadataText = JSON.stringify(entry.metadata ?? {}, null, 2);
    const wouldRound = !preservesNumbers && /\d{16}/.test(metadataText);
    const readonly = !access.write || wouldRound;
    const value = h('textarea', { rows: 6, readonly });
    const metadata = h('textarea.mono', { rows: 8, readonly, spellcheck: 'false' });
    const tags = h('input.mono', { readonly, spellcheck: 'false', value: JSON.stringify(entry.tags ?? []) });
    const embed = h('input', { type: 'checkbox', checked: true });
    value.value = entry.value ?? '';
    metadata.value = metadataText;
    // A textarea normalizes line endings, so an unedited value is taken from the entry.
    const initialValue = value.value;

    // PUT is used because a merge patch cannot store null in metadata.
    function replacement() {
      const isEdited = value.value !== initialValue;
      // An omitted vector is preserved, unless the collection has an embedder, which replaces it.
      const sendsVector = collection.embedder && !(isEdited && embed.checked && value.value.trim());
      return {
        value: (isEdited ? value.value : entry.value) ?? undefined,
        ...parseAttributes(metadata, tags),
        ttl_seconds: entry.ttl_seconds ?? undefined,
        vector: sendsVector ? entry.vector : undefined,
      };
    }

    async function remove() {
      const text = `This permanently deletes ${key} from the namespace ${namespace}.`;
      if (await confirmAction('Delete this entry?', text, 'Delete entry')) write('DELETE', entry.etag);
    }

    function onsubmit(event) {
      event.preventDefault();
      if (!readonly) write('PUT', entry.etag, replacement);
    }

    return h('form.stack', { onsubmit },
      properties(collection, entry),
      !access.write && notice('info', 'Your key is read-only', h('p', 'Sign in with a write key to edit entries.')),
      wouldRound && notice('warn', 'This browser may round large numbers', h('p', 'Update it to edit this entry.')),
      field('Value', value),
      !readonly && collection.embedder && h('label.row', embed, 'Compute a new vector if the value changes'),
      field('Metadata (JSON object)', metadata),
      field('Tags (JSON array)', tags),
      errorView,
      !readonly && h('div.row', h('button.primary', 'Save'), button('Cancel', () => dialog.close()),
        h('span.grow'), button('Delete', remove, 'danger')));
  }

  load();
}

function parseAttributes(metadata, tags) {
  return {
    metadata: parseField(metadata.value || '{}', isObject, 'Metadata must be a JSON object'),
    tags: parseField(tags.value || '[]', Array.isArray, 'Tags must be a JSON array of strings'),
  };
}

function parseField(text, isValid, rule) {
  let parsed;
  try {
    parsed = parseExactJson(text);
  } catch (error) {
    throw new Error(`${rule}: ${error.message}`);
  }
  if (!isValid(parsed)) throw new Error(`${rule}.`);
  return parsed;
}

/** Returns the address of a search for the entry's nearest neighbours. */
export const similarHref = (collection, { namespace, key }) =>
  href('search', { collection: collection.name, mode: 'vector', like_namespace: namespace, like_key: key });

function properties(collection, entry) {
  const preview = entry.vector?.slice(0, VECTOR_PREVIEW_LENGTH).map((part) => Number(JSON.stringify(part)).toFixed(3));
  const rows = {
    Namespace: entry.namespace,
    Version: entry.version,
    Created: time(entry.created_at),
    Updated: time(entry.updated_at),
    Expires: entry.expires_at ? time(entry.expires_at) : 'Never',
    Vector: !preview ? 'None' : h('div.row',
      h('code', `[${preview.join(', ')}${entry.vector.length > preview.length ? ', …' : ''}]`),
      h('a', { href: similarHref(collection, entry) }, 'Find similar')),
  };
  return h('dl.properties', Object.entries(rows).map(([name, value]) => [h('dt.muted', name), h('dd', value)]));
}
