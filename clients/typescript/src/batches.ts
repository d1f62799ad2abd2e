// Splits a large call into requests.

import { requireString } from "./arguments.ts";
import { describe, encodeFields, invalid } from "./encode.ts";
import { type AtollError, BatchError } from "./errors.ts";
import type { NewEntry } from "./inputs.ts";
import type { FailedWrite, WriteResult } from "./results.ts";

export const MAX_ITEMS_PER_REQUEST = 1000;

export type Entries<M> = Iterable<NewEntry<M>> | AsyncIterable<NewEntry<M>>;

export interface EncodedEntry {
  namespace: string;
  key: string;
  json: string;
}

/** Encodes an array at once, so that an invalid value writes nothing, and other sources lazily. */
export async function* encodeEntries<M>(
  entries: Entries<M>,
  namespace: string | undefined,
): AsyncGenerator<EncodedEntry> {
  if (Array.isArray(entries)) {
    yield* Array.from(entries, (entry, index) => encodeEntry(entry, index, namespace));
    return;
  }

  if (!(Symbol.iterator in Object(entries) || Symbol.asyncIterator in Object(entries))) {
    throw invalid("entries", `is ${describe(entries)}`, "pass an array or another iterable");
  }

  let index = 0;
  for await (const entry of entries) {
    yield encodeEntry(entry, index++, namespace);
  }
}

function encodeEntry<M>(entry: NewEntry<M>, index: number, shared?: string): EncodedEntry {
  const key = requireString(entry?.key, `entries[${index}].key`);
  const location = `entries[${index}] (key ${JSON.stringify(key)})`;

  const namespace = entry.namespace ?? shared;
  if (namespace === undefined) {
    throw invalid(location, "has no namespace", "set it in the entry or in the options");
  }
  if (shared !== undefined && namespace !== shared) {
    throw invalid(location, "has another namespace than the options", "remove one of them");
  }

  return { namespace, key, json: encodeFields({ ...entry, namespace }, location) };
}

/** Yields the items of `source`, and throws once `signal` aborts, even while `source` stalls. */
export async function* untilAborted<T>(
  source: AsyncGenerator<T>,
  signal: AbortSignal | undefined,
): AsyncGenerator<T> {
  let reject: (reason: unknown) => void = () => {};
  const onAbort = () => reject(signal?.reason);
  signal?.addEventListener("abort", onAbort);

  try {
    while (true) {
      signal?.throwIfAborted();
      const next = await new Promise<IteratorResult<T>>((resolve, rejectNext) => {
        reject = rejectNext;
        source.next().then(resolve, rejectNext);
      });
      if (next.done) {
        return;
      }

      yield next.value;
    }
  } finally {
    signal?.removeEventListener("abort", onAbort);
    // A stalled source closes only after its next item, so the call does not wait for that.
    source.return(undefined).catch(() => {});
  }
}

/** Groups entries into batches. An entry larger than `maxBytes` gets a batch of its own. */
export async function* split(
  entries: AsyncIterable<EncodedEntry>,
  maxEntries: number,
  maxBytes: number,
): AsyncGenerator<EncodedEntry[]> {
  const encoder = new TextEncoder();
  let batch: EncodedEntry[] = [];
  let batchBytes = 0;

  for await (const entry of entries) {
    const entryBytes = encoder.encode(entry.json).length + ",".length;
    if (batch.length === maxEntries || (batch.length > 0 && batchBytes + entryBytes > maxBytes)) {
      yield batch;
      batch = [];
      batchBytes = 0;
    }

    batch.push(entry);
    batchBytes += entryBytes;
  }

  if (batch.length > 0) {
    yield batch;
  }
}

/** Adds the key of the entry that an error points at. The pointer counts within one request. */
export function nameRejectedEntry(error: AtollError, batch: EncodedEntry[]): void {
  const pointer = error.problem.errors?.[0]?.pointer ?? "";
  const entry = batch[Number(/^\/entries\/(\d+)/.exec(pointer)?.[1])];

  if (entry) {
    error.message += `; the rejected entry is ${entryName(entry)}`;
  }
}

/** Returns the results if all entries were written. `stoppedBy` failed a request as a whole. */
export function allWritten(
  results: (WriteResult | FailedWrite)[],
  stoppedBy?: AtollError,
): WriteResult[] {
  const failed = results.filter((result) => result.status === "failed");
  const [first] = failed;
  if (!first) {
    return results as WriteResult[];
  }

  const summary = `${failed.length} of ${results.length} entries failed`;
  const message = stoppedBy
    ? `${summary}, and any later entries were not sent: ${stoppedBy.message}`
    : `${summary}. The first is ${entryName(first)}: ${first.error.message}`;
  throw new BatchError(message, results, { cause: first.error });
}

function entryName({ namespace, key }: { namespace: string; key: string }): string {
  return `${JSON.stringify(key)} in the namespace ${JSON.stringify(namespace)}`;
}

/** Returns the IDs of the distinct keys, in lists that fit into a request. */
export function idChunks(namespace: string, keys: Iterable<string>) {
  if (typeof keys !== "object" || keys === null) {
    throw invalid("keys", `is ${describe(keys)}`, "pass an array of keys");
  }

  requireString(namespace, "namespace");
  const distinct = new Set(Array.from(keys, (key, index) => requireString(key, `keys[${index}]`)));
  const ids = Array.from(distinct, (key) => ({ namespace, key }));
  return chunks(ids, MAX_ITEMS_PER_REQUEST);
}

export function chunks<T>(items: readonly T[], size: number): T[][] {
  const length = Math.ceil(items.length / size);
  return Array.from({ length }, (_, index) => items.slice(index * size, (index + 1) * size));
}
