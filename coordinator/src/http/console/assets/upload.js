// Converts a file's rows to entries, and sends them to the import endpoint in batches.

import { ApiError, collectionPath, request } from './api.js';
import { isObject, parseExactJson } from './json.js';
import { readRows } from './rows.js';

const BATCH_ROWS = 250;
const BATCH_CHARACTERS = 4 << 20;
const MAX_LISTED_FAILURES = 20;
/** An export has these fields too. The import endpoint restores or ignores them. */
const EXPORT_FIELDS = ['created_at', 'updated_at', 'expires_at', 'ttl_seconds', 'version', 'etag', 'vector_model'];

const asText = (value) => (typeof value === 'string' ? value : JSON.stringify(value ?? undefined));

/** Parses a CSV field that contains JSON. Returns any other value as it is. */
function parseNested(value) {
  try {
    return typeof value === 'string' ? parseExactJson(value) : value;
  } catch {
    return value;
  }
}

/**
 * Returns a row's entry. `mapping` names the columns `key`, `value`, `vector` and `namespace`, each of
 * which may be empty, and has a `defaultNamespace`. All other columns become metadata.
 */
function toEntry(row, defaultKey, mapping, collection) {
  const rest = new Map(Object.entries(row));
  const take = (column) => {
    const value = rest.get(column);
    rest.delete(column);
    return value;
  };
  const takeIf = (column, isValid) => (isValid(parseNested(rest.get(column))) ? parseNested(take(column)) : undefined);
  const required = (column) => {
    take(column);
    if ((row[column] ?? '') === '') throw new Error(`the column ${column} is empty`);
    return asText(row[column]);
  };

  const entry = {
    namespace: mapping.namespace ? required(mapping.namespace) : mapping.defaultNamespace,
    key: mapping.key ? required(mapping.key) : defaultKey,
    value: mapping.value ? asText(row[mapping.value]) : undefined,
    vector: take(mapping.vector),
    tags: takeIf('tags', Array.isArray),
  };
  take(mapping.value);
  // Without an embedder, the API requires an explicit null.
  if (collection.dimensions && !collection.embedder) entry.vector ??= null;

  if ('namespace' in row && 'key' in row) {
    for (const name of EXPORT_FIELDS) entry[name] = take(name);
  }
  const nested = takeIf('metadata', isObject) ?? {};
  const columns = [...rest].filter(([, value]) => value !== null);

  const conflict = columns.find(([name, value]) => Object.hasOwn(nested, name) && asText(nested[name]) !== asText(value));
  if (conflict) throw new Error(`the column ${conflict[0]} differs from the member of metadata with that name`);

  return { ...entry, metadata: { ...nested, ...Object.fromEntries(columns) } };
}

/**
 * Imports `file`, and calls `onprogress` after each batch. `report` is updated in place, so that it is
 * also valid after an error. Returns before the next batch once `signal` aborts.
 */
export async function upload({ collection, file, mapping, report, signal, onprogress }) {
  const firstLines = new Map();
  let batch = [];
  let characters = 0;

  function reject(line, reason) {
    report.failed += 1;
    if (report.failures.length < MAX_LISTED_FAILURES) report.failures.push({ line, reason });
  }

  async function send() {
    const ndjson = batch.map(({ text }) => text).join('\n');
    const parse = (text) => JSON.parse(text.trimEnd().split('\n').at(-1));
    const result = await request('POST', `${collectionPath(collection.name)}/import`, { ndjson, parse });

    const listed = result.first_failures ?? [];
    for (const { line, problem } of listed) reject(batch[line - 1].line, problem.detail);
    report.failed += result.failed - listed.length;
    report.written += result.written;
    if (result.problem) throw new ApiError(result.problem.status, result.problem);
    if (!result.done) throw new Error('The coordinator ended its response early.');

    batch = [];
    characters = 0;
    onprogress();
  }

  function add(line, row) {
    const entry = toEntry(row, `${file.name}:${line}`, mapping, collection);
    const id = JSON.stringify([entry.namespace, entry.key]);
    if (firstLines.has(id)) throw new Error(`the key ${entry.key} is already in line ${firstLines.get(id)}`);
    firstLines.set(id, line);

    batch.push({ line, text: JSON.stringify(entry) });
    characters += batch.at(-1).text.length;
  }

  for await (const { line, row, error } of readRows(file, (bytes) => { report.bytesRead = bytes; })) {
    if (signal.aborted) return;
    try {
      if (error) reject(line, error);
      else add(line, row);
    } catch (invalid) {
      reject(line, invalid.message);
    }
    if (batch.length >= BATCH_ROWS || characters >= BATCH_CHARACTERS) await send();
  }

  if (batch.length) await send();
  report.isComplete = true;
}
