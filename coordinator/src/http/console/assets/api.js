// The client of the public HTTP API. The API key is held in sessionStorage, so it ends with the tab.

import { parseJson } from './json.js';

const KEY_ITEM = 'atoll.key';
const REQUEST_TIMEOUT_MS = 70_000;
const POLL_INTERVAL_MS = 1500;

let sessionToken = null;

export const apiKey = () => sessionStorage.getItem(KEY_ITEM);

/** Stores the API key, or removes it if `key` is null. Fires `keychange` on the window. */
export function setApiKey(key) {
  if (key) sessionStorage.setItem(KEY_ITEM, key);
  else sessionStorage.removeItem(KEY_ITEM);
  dispatchEvent(new Event('keychange'));
}

/** A failed request. `status` is 0 if there was no response. */
export class ApiError extends Error {
  constructor(status, problem) {
    super(problem.detail);
    this.status = status;
    this.problem = problem;
  }
}

/**
 * Sends a request with a JSON `body` or the text `ndjson`, and returns its JSON. Status 401 also fires
 * `unauthenticated` on the window.
 */
export async function request(method, path, { body, ndjson, etag, isNew, parse = parseJson } = {}) {
  const key = apiKey();
  const headers = {};
  if (key) headers.Authorization = `Bearer ${key}`;
  if (sessionToken) headers['X-Session-Token'] = sessionToken;
  if (etag) headers['If-Match'] = `"${etag}"`;
  if (isNew) headers['If-None-Match'] = '*';
  if (body || ndjson) headers['Content-Type'] = ndjson ? 'application/x-ndjson' : 'application/json';
  let response, text;
  try {
    // An import has no deadline, because it may wait for an embedder.
    const signal = ndjson ? null : AbortSignal.timeout(REQUEST_TIMEOUT_MS);
    response = await fetch(path, { method, headers, body: ndjson ?? JSON.stringify(body), cache: 'no-store', signal });
    text = await response.text();
  } catch {
    const detail = 'The coordinator did not respond. Check that it is running and reachable.';
    throw new ApiError(0, { title: 'No connection', detail });
  }
  sessionToken = response.headers.get('X-Session-Token') ?? sessionToken;
  if (response.ok) return parse(text);
  if (response.status === 401 && key === apiKey()) dispatchEvent(new Event('unauthenticated'));
  const isProblem = response.headers.get('Content-Type')?.includes('problem+json');
  const fallback = { title: 'Request failed', detail: `The response had status ${response.status}.` };
  throw new ApiError(response.status, isProblem ? JSON.parse(text) : fallback);
}

export const get = (path) => request('GET', path);
export const post = (path, body) => request('POST', path, { body });

export const collectionPath = (name) => `/v1/collections/${encodeURIComponent(name)}`;
export const namespacePath = (collection, namespace) =>
  `${collectionPath(collection)}/namespaces/${encodeURIComponent(namespace)}`;

/** Returns false if the request is forbidden. Errors other than 401 come after authorization. */
async function isAllowed(pending) {
  try {
    await pending;
    return true;
  } catch (error) {
    if (error.status === 0 || error.status === 401) throw error;
    return error.status !== 403;
  }
}

/** Returns the API key's privileges. No endpoint reports them, so this sends requests without effect. */
export async function detectAccess() {
  const admin = await isAllowed(get('/v1/admin/cluster'));
  const [collection] = admin ? [] : (await get('/v1/collections')).collections;
  if (!collection) return { admin, write: admin, allNamespaces: true };
  const path = collectionPath(collection.name);
  const [write, allNamespaces] = await Promise.all([
    isAllowed(post(`${path}/entries`, { entries: [] })),
    isAllowed(get(`${path}/recall`)),
  ]);
  return { admin, write, allNamespaces };
}

/** Returns the scope fields for everything that the key can read: at most 1,000 namespaces if limited. */
export async function widestScope(collection, access) {
  if (access.allNamespaces) return { all: true };
  const { namespaces } = await get(`${collectionPath(collection)}/namespaces?limit=1000`);
  return { namespaces };
}

/** Calls `refresh` repeatedly while the tab is visible, until `signal` aborts. Calls never overlap. */
export async function poll(signal, refresh) {
  for (let first = true; !signal.aborted; first = false) {
    if (first || !document.hidden) await refresh();
    await new Promise((resolve) => setTimeout(resolve, POLL_INTERVAL_MS));
  }
}

/** Returns a runner that calls back only for its most recent request, so a slow response is dropped. */
export function latestOnly() {
  let latest = null;
  return async (pending, onResult, onError) => {
    latest = pending;
    try {
      const result = await pending;
      if (latest === pending) onResult(result);
    } catch (error) {
      if (latest === pending) onError(error);
    }
  };
}
