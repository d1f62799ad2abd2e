// The panel that shows, edits and deletes one entry. Every write is conditional on the entry's ETag.

import { namespacePath, request } from './api.js';
import { fill, h } from './dom.js';
import { time } from './format.js';
import { isObject, parseExactJson, preservesNumbers } from './json.js';
import { button, confirmAction, failure, field, href, loading, notice, openDialog, toast } from './ui.js';

const VECTOR_PREVIEW_LENGTH = 4;

/** Opens the panel. `onchange` receives `{deleted}` after a successful write. */
export function openEntry(collection, { namespace, key }, access, onchange) {
  const path = `${namespacePath(collection.name, namespace)}/entries/${encodeURIComponent(key)}`;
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
        metadata: parseField(metadata.value || '{}', isObject, 'Metadata must be a JSON object'),
        tags: parseField(tags.value || '[]', Array.isArray, 'Tags must be a JSON array of strings'),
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
