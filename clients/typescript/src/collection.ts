// Writes to one collection. Each request has an idempotency key.

import { query, rejectUnknown, requireHeaderValue, requireInteger } from "./arguments.ts";
import {
  allWritten,
  encodeEntries,
  type Entries,
  idChunks,
  MAX_ITEMS_PER_REQUEST,
  nameRejectedEntry,
  split,
  untilAborted,
} from "./batches.ts";
import { encodeFields } from "./encode.ts";
import { AtollError, hasCode, unlessMissing } from "./errors.ts";
import type { Filter } from "./filters.ts";
import type {
  BulkWriteOptions,
  ConditionalWriteOptions,
  EntryFields,
  EntryPatch,
  Metadata,
  PutOptions,
  UpsertOptions,
  WriteOptions,
} from "./inputs.ts";
import { CollectionReader } from "./reader.ts";
import type { FailedWrite, WriteResult } from "./results.ts";
import { DELETE_INCOMPLETE, keyOrRandom, type Request } from "./session.ts";

const DEFAULT_BATCH_SIZE = 256;
const DEFAULT_BATCH_BYTES = 4 * 1024 * 1024;

interface DeleteResponse {
  deleted: number;
}

/** The entries of a collection or an alias. `M` is their metadata, which is not checked. */
export class Collection<M extends object = Metadata> extends CollectionReader<M> {
  /** Creates or replaces an entry. An omitted `value`, `metadata` or `tags` is cleared. */
  async put(
    namespace: string,
    key: string,
    entry: EntryFields<M>,
    { ifAbsent, ...options }: PutOptions = {},
  ): Promise<WriteResult> {
    const request = this.#entryRequest("PUT", namespace, key, options);
    const headers = { ...request.headers, ...(ifAbsent && { "If-None-Match": "*" }) };

    return this.#writeOne({ ...request, headers, body: encodeFields(entry, "entry") });
  }

  /** Changes the given fields of an entry. `metadata` is merged, and null removes a field. */
  async patch(
    namespace: string,
    key: string,
    patch: EntryPatch<M>,
    options: ConditionalWriteOptions = {},
  ): Promise<WriteResult> {
    const request = this.#entryRequest("PATCH", namespace, key, options);

    return this.#writeOne({ ...request, body: encodeFields(patch, "patch") });
  }

  /**
   * Creates or replaces any number of entries, and returns their results in order. Throws a
   * `BatchError` if only some are written.
   */
  async upsert(entries: Entries<M>, options: UpsertOptions = {}): Promise<WriteResult[]> {
    const {
      namespace,
      mode = "upsert",
      batchSize = DEFAULT_BATCH_SIZE,
      batchBytes = DEFAULT_BATCH_BYTES,
      onProgress,
      ...writeOptions
    } = options;
    requireInteger(batchSize, "batchSize", 1, MAX_ITEMS_PER_REQUEST);
    requireInteger(batchBytes, "batchBytes", 1);

    const request = writeRequest("POST", `${this.path}/entries`, writeOptions);
    const results: (WriteResult | FailedWrite)[] = [];
    let part = 0;

    const batches = split(encodeEntries(entries, namespace), batchSize, batchBytes);
    for await (const batch of untilAborted(batches, options.signal)) {
      const items = batch.map((entry) => entry.json).join(",");
      const body = `{"mode":${JSON.stringify(mode)},"entries":[${items}]}`;
      const write = { ...request.write, part: part++ };

      try {
        results.push(...(await this.session.writeBatch({ ...request, body, write })));
      } catch (error) {
        if (!(error instanceof AtollError)) {
          throw error;
        }
        nameRejectedEntry(error, batch);

        // The server responds with one problem if `mode` rejects every entry of a request.
        const isPerEntry = hasCode(error, "already-exists", "entry-not-found");
        if (!isPerEntry && results.length === 0) {
          throw error;
        }

        for (const { namespace, key } of batch) {
          results.push({ namespace, key, status: "failed", error });
        }
        if (!isPerEntry) {
          return allWritten(results, error);
        }
      }

      onProgress?.(results.length);
    }

    return allWritten(results);
  }

  /** Creates up to 1,000 entries with generated, time-ordered keys, and returns their results. */
  async append(
    namespace: string,
    entries: readonly EntryFields<M>[],
    options: WriteOptions = {},
  ): Promise<WriteResult[]> {
    const request = writeRequest("POST", `${this.path}/entries/append`, options);
    const body = encodeFields({ namespace, entries });

    return allWritten(await this.session.writeBatch({ ...request, body }));
  }

  /** Merges `metadata` and replaces `tags` in the matching entries. Returns how many changed. */
  async updateWhere(
    namespace: string,
    filter: Filter,
    patch: Pick<EntryPatch<M>, "metadata" | "tags">,
    options: WriteOptions = {},
  ): Promise<number> {
    const request = writeRequest("POST", `${this.path}/entries/update`, options);
    const body = encodeFields({ namespace, filter, patch });

    const response = await this.session.request<{ updated: number }>({ ...request, body });
    return response.updated;
  }

  /** Deletes an entry, and returns whether it existed. */
  async delete(
    namespace: string,
    key: string,
    options: ConditionalWriteOptions = {},
  ): Promise<boolean> {
    const request = this.#entryRequest("DELETE", namespace, key, options);

    return (await unlessMissing(this.session.request(request), "entry-not-found")) !== null;
  }

  /** Deletes any number of entries by key, and returns how many existed. */
  async deleteMany(
    namespace: string,
    keys: Iterable<string> & object,
    options: WriteOptions = {},
  ): Promise<number> {
    const request = writeRequest("POST", `${this.path}/entries/delete`, options);

    let deleted = 0;
    for (const [part, ids] of idChunks(namespace, keys).entries()) {
      const body = encodeFields({ ids });
      const write = { ...request.write, part };
      const response = await this.session.request<DeleteResponse>({ ...request, body, write });
      deleted += response.deleted;
    }

    return deleted;
  }

  /** Deletes all matching entries, and returns their number. After an error, some may be gone. */
  async deleteWhere(
    namespace: string,
    filter: Filter,
    { onProgress, ...options }: BulkWriteOptions = {},
  ): Promise<number> {
    const request = writeRequest("POST", `${this.path}/entries/delete`, options);

    return this.#deleteAll({ ...request, body: encodeFields({ namespace, filter }) }, onProgress);
  }

  /** Deletes a namespace's entries, and returns their number. After an error, some may be gone. */
  async deleteNamespace(
    namespace: string,
    { onProgress, ...options }: BulkWriteOptions = {},
  ): Promise<number> {
    const request = writeRequest("DELETE", this.namespacePath(namespace), options);

    return this.#deleteAll(request, onProgress);
  }

  /** Repeats a delete until it is complete. */
  async #deleteAll(request: Request, onProgress: BulkWriteOptions["onProgress"]): Promise<number> {
    let path = request.path;
    let deleted = 0;
    let isComplete = false;

    while (!isComplete) {
      try {
        const response = await this.session.request<DeleteResponse>({ ...request, path });
        deleted += response.deleted;
        isComplete = true;
      } catch (error) {
        if (!hasCode(error, DELETE_INCOMPLETE)) {
          throw error;
        }

        const { resumeAfter } = error.problem;
        deleted += error.problem.deleted ?? 0;
        path = resumeAfter ? request.path + query({ resume_after: resumeAfter }) : path;
      }

      onProgress?.(deleted);
    }

    return deleted;
  }

  async #writeOne(request: Request): Promise<WriteResult> {
    const response = await this.session.request<{ results: [WriteResult] }>(request);

    const { namespace, key, status, version, etag } = response.results[0];
    return { namespace, key, status, version, etag };
  }

  #entryRequest(
    method: Request["method"],
    namespace: string,
    key: string,
    { ifMatch, ...options }: ConditionalWriteOptions,
  ): Request {
    const request = writeRequest(method, this.entryPath(namespace, key), options);
    if (ifMatch === undefined) {
      return request;
    }

    const etag = requireHeaderValue(ifMatch, "ifMatch");
    const needsQuotes = etag !== "*" && !etag.startsWith('"');
    return { ...request, headers: { "If-Match": needsQuotes ? `"${etag}"` : etag } };
  }
}

function writeRequest(method: Request["method"], path: string, options: WriteOptions): Request {
  const { idempotencyKey, signal, ...rest } = options;
  rejectUnknown(rest);

  return { method, path, signal, write: { idempotencyKey: keyOrRandom(idempotencyKey) } };
}
