// Reads and searches of one collection.

import {
  hasScope,
  query,
  rejectUnknown,
  requireInteger,
  requireScope,
  scoped,
  segment,
} from "./arguments.ts";
import { chunks, idChunks } from "./batches.ts";
import { encodeFields, invalid } from "./encode.ts";
import { errorFromProblem, unlessMissing } from "./errors.ts";
import type {
  CallOptions,
  DefaultInclude,
  ExplainOptions,
  GroupField,
  Include,
  ListOptions,
  NamespaceListOptions,
  PageOptions,
  ReadOptions,
  Scope,
  Search,
  SearchInclude,
  Selection,
} from "./inputs.ts";
import type {
  CollectionInfo,
  Entry,
  Explanation,
  ExportedEntry,
  GroupedCount,
  NamespaceCount,
  Problem,
  SearchResult,
} from "./results.ts";
import type { Session } from "./session.ts";

const DEFAULT_ENTRY_PAGE_SIZE = 256;
const DEFAULT_NAMESPACE_PAGE_SIZE = 1000;
/** Counting reads all entries of a page's namespaces. */
const DEFAULT_COUNTED_NAMESPACE_PAGE_SIZE = 100;
const MAX_SEARCHES_PER_REQUEST = 32;

interface EntryPage<E> {
  entries: E[];
  nextCursor: string | null;
}

interface NamespacePage {
  namespaces: string[];
  counts: Record<string, number> | null;
  nextCursor: string | null;
}

interface SearchBatchResponse<R> {
  answers: ({ answer: R; problem: null } | { answer: null; problem: Problem })[];
}

/** The methods of `Collection` that change nothing. */
export class CollectionReader<M> {
  readonly name: string;
  protected readonly session: Session;
  protected readonly path: string;

  constructor(session: Session, name: string) {
    this.name = name;
    this.session = session;
    this.path = collectionPath(name);
  }

  /** Returns the collection's settings and size. */
  async info({ signal }: CallOptions = {}): Promise<CollectionInfo> {
    return this.#get(this.path, signal);
  }

  /** Returns an entry with all its fields, or null if it does not exist. */
  async get(namespace: string, key: string, options: ReadOptions = {}): Promise<Entry<M> | null> {
    const { consistency, maxStalenessMs, signal, ...rest } = options;
    rejectUnknown(rest);

    const parameters = query({ consistency, max_staleness_ms: maxStalenessMs });
    const request = this.#get<Entry<M>>(this.entryPath(namespace, key) + parameters, signal);
    return unlessMissing(request, "entry-not-found");
  }

  /** Returns the entries that exist, in the order of `keys` and once each. */
  async getMany<const I extends Include = DefaultInclude>(
    namespace: string,
    keys: Iterable<string> & object,
    { signal, ...fields }: ReadOptions & { include?: I } = {},
  ): Promise<Entry<M, I>[]> {
    const entries: Entry<M, I>[] = [];
    for (const ids of idChunks(namespace, keys)) {
      const body = encodeFields({ ...fields, ids });
      const page = await this.#post<EntryPage<Entry<M, I>>>("entries/get", body, signal);
      entries.push(...page.entries);
    }

    return entries;
  }

  /** Counts the matching entries. Without a scope, counts in the entire collection. */
  async count(selection: Selection = {}): Promise<number> {
    const { signal, ...fields } = scoped(selection);

    const response = await this.#post<GroupedCount>("entries/count", encodeFields(fields), signal);
    return response.count;
  }

  /** Counts the matching entries for the `limit` (default 20) most frequent values of a field. */
  async countBy(
    groupBy: GroupField,
    selection: Selection & { limit?: number } = {},
  ): Promise<GroupedCount> {
    const { signal, ...fields } = scoped(selection);

    return this.#post("entries/count", encodeFields({ ...fields, groupBy }), signal);
  }

  /** Iterates over the matching entries, and fetches pages as needed. */
  async *listEntries<const I extends Include = DefaultInclude>(
    options: Scope & ListOptions<I>,
  ): AsyncGenerator<Entry<M, I>, void> {
    requireScope(options, "the list");

    const { limit, pageSize = DEFAULT_ENTRY_PAGE_SIZE, signal, ...fields } = scoped(options);
    if (limit !== undefined) {
      requireInteger(limit, "limit", 0);
    }

    let remaining = limit ?? Infinity;
    let cursor: string | null | undefined;
    while (remaining > 0 && cursor !== null) {
      const body = encodeFields({ ...fields, cursor, limit: Math.min(remaining, pageSize) });
      const page = await this.#post<EntryPage<Entry<M, I>>>("entries/list", body, signal);
      yield* page.entries;

      remaining -= page.entries.length;
      cursor = page.nextCursor;
    }
  }

  /**
   * Iterates over entries with their vectors, in the format that `upsert` takes. Without a scope,
   * exports the entire collection. The pages are not one snapshot.
   */
  async *export(selection: Selection & PageOptions = {}): AsyncGenerator<ExportedEntry<M>, void> {
    const scope = hasScope(selection) ? selection : { ...selection, allNamespaces: true };
    const include = ["value", "metadata", "tags", "vector"] as const;

    for await (const entry of this.listEntries({ ...(scope as Scope), include })) {
      const { namespace, key, value, metadata, tags, vector = null, ttlSeconds } = entry;
      yield { namespace, key, value, metadata, tags, vector, ttlSeconds };
    }
  }

  /** Iterates over the namespaces that have entries. */
  async *listNamespaces(options: NamespaceListOptions = {}): AsyncGenerator<string, void> {
    for await (const page of this.#namespacePages(options, false)) {
      yield* page.namespaces;
    }
  }

  /** Iterates over the namespaces that have entries, with their numbers of entries. */
  async *namespaceCounts(options: NamespaceListOptions = {}): AsyncGenerator<NamespaceCount, void> {
    for await (const { namespaces, counts } of this.#namespacePages(options, true)) {
      yield* namespaces.map((namespace) => ({ namespace, count: counts?.[namespace] ?? 0 }));
    }
  }

  /** Searches by a `text`, a `vector`, both, or `like` a stored entry. */
  async search<const I extends SearchInclude = DefaultInclude>(
    search: Search<I> & CallOptions,
  ): Promise<SearchResult<M, I>> {
    return this.#post("search", encodeSearch(search), search.signal);
  }

  /** Runs any number of searches, and returns their results in order. Throws the first failure. */
  async searchBatch<const I extends SearchInclude = DefaultInclude>(
    searches: readonly Search<I>[],
    { signal }: CallOptions = {},
  ): Promise<SearchResult<M, I>[]> {
    const encoded = searches.map((search, index) => encodeSearch(search, `searches[${index}]`));
    const results: SearchResult<M, I>[] = [];

    for (const chunk of chunks(encoded, MAX_SEARCHES_PER_REQUEST)) {
      const body = `{"searches":[${chunk.join(",")}]}`;
      const { answers } = await this.#post<SearchBatchResponse<SearchResult<M, I>>>(
        "search/batch",
        body,
        signal,
      );

      for (const [index, { answer, problem }] of answers.entries()) {
        if (problem && !problem.retryable) {
          const error = errorFromProblem(problem);
          error.message = `searches[${results.length}]: ${error.message}`;
          throw error;
        }
        results.push(answer ?? (await this.#post("search", chunk[index]!, signal)));
      }
    }

    return results;
  }

  /** Returns a search's plan for each shard. */
  async explain<const I extends SearchInclude = DefaultInclude>(
    search: Search<I> & ExplainOptions,
  ): Promise<Explanation<M, I>> {
    return this.#post("search/explain", encodeSearch(search), search.signal);
  }

  protected namespacePath(namespace: string): string {
    return `${this.path}/namespaces/${segment(namespace, "namespace")}`;
  }

  protected entryPath(namespace: string, key: string): string {
    return `${this.namespacePath(namespace)}/entries/${segment(key, "key")}`;
  }

  async *#namespacePages(options: NamespaceListOptions, counts: boolean) {
    const { prefix, pageSize, signal, ...rest } = options;
    rejectUnknown(rest);

    const limit =
      pageSize ?? (counts ? DEFAULT_COUNTED_NAMESPACE_PAGE_SIZE : DEFAULT_NAMESPACE_PAGE_SIZE);
    let cursor: string | null | undefined;
    while (cursor !== null) {
      const parameters = query({ prefix: prefix || undefined, limit, counts, cursor });
      const page: NamespacePage = await this.#get(`${this.path}/namespaces${parameters}`, signal);
      yield page;

      cursor = page.nextCursor;
    }
  }

  #get<T>(path: string, signal: AbortSignal | undefined): Promise<T> {
    return this.session.request({ method: "GET", path, signal });
  }

  #post<T>(endpoint: string, body: string, signal: AbortSignal | undefined): Promise<T> {
    return this.session.request({ method: "POST", path: `${this.path}/${endpoint}`, body, signal });
  }
}

export function collectionPath(name: string): string {
  return `/v1/collections/${segment(name, "the collection's name")}`;
}

function encodeSearch(search: Search & CallOptions, location = ""): string {
  if (typeof search !== "object" || search === null || "length" in search) {
    throw invalid(
      location,
      "is not a search",
      'pass { text: "tea", namespace: "ada" } or the like',
    );
  }

  requireScope(search, location || "the search");

  const { namespace, signal: _, ...fields } = scoped(search);
  if (namespace === undefined) {
    return encodeFields(fields, location);
  }
  if (fields.namespaces !== undefined) {
    throw invalid(location, "has namespace and namespaces", "pass only one of them");
  }

  return encodeFields({ ...fields, namespaces: [namespace] }, location);
}
