// Types of arguments. The HTTP API reference describes each field under its snake_case name.

import type { Filter } from "./filters.ts";

export interface ClientOptions {
  /** One or more coordinators. Defaults to `ATOLL_URL`, or `http://127.0.0.1:7700`. */
  url?: string | URL | readonly (string | URL)[];
  /** Defaults to the contents of `ATOLL_KEY_FILE`, or `ATOLL_KEY`. */
  apiKey?: string;
  /** Each attempt's deadline, 1 to 60,000. Defaults to the server's. */
  timeoutMs?: number;
  /** The attempts after each coordinator has had one. Defaults to 5. */
  retries?: number;
  /** Overrides the collections' durability for this client's writes. */
  durability?: "quorum" | "local";
  /** Continues the session of another client. */
  sessionToken?: string;
  /** Replaces the global `fetch`, for example to add tracing or a client certificate. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface CallOptions {
  /** Cancels the call, which then rejects with the signal's reason. A write may still be applied. */
  signal?: AbortSignal;
}

/** An array of numbers, or a typed array such as `Float32Array`. */
export type Vector = readonly number[] | (ArrayBufferView & ArrayLike<number>);

/** The metadata of a collection that was opened without a type argument. */
export type Metadata = Record<string, any>;

/** A JSON merge patch (RFC 7396): objects are merged, and `null` removes a member. */
export type MergePatch<T> = T extends readonly unknown[]
  ? T
  : T extends object
    ? { [Name in keyof T]?: MergePatch<T[Name]> | null }
    : T;

export interface CollectionSettings {
  /** Defaults to the size of the embedder's vectors. Without either, there are no vectors. */
  dimensions?: number | null;
  metric?: "cosine" | "l2" | "dot";
  vectorType?: "float32" | "float16";
  distribution?: "hash" | "reference";
  durability?: "quorum" | "local" | "ephemeral";
  index?: IndexSettings;
  /** `"english"` is short for `{ language: "english" }`, and `true` selects the defaults. */
  textIndex?: boolean | string | TextIndexSettings | null;
  embedder?: string | null;
  /** The model of the stored vectors. An embedder sets it. */
  model?: string | null;
  ttlSeconds?: number | null;
  namespaceQuota?: { entries?: number | null; bytes?: number | null } | null;
}

export interface IndexSettings {
  kind?: "quantized" | "hnsw" | "vchordrq" | "none";
  profile?: "accuracy" | "balanced" | "speed";
  reindexSchedule?: string | null;
}

export interface TextIndexSettings {
  language?: string;
  /** `"value"`, and paths such as `"metadata.title"`. */
  fields?: readonly string[];
  foldAccents?: boolean;
}

export interface CreateCollectionOptions extends CollectionSettings, CallOptions {
  /** Accepts an existing collection that has the given settings. */
  ifNotExists?: boolean;
}

export interface UpdateCollectionOptions extends CollectionSettings, CallOptions {
  /** Allows a change of the model, although the stored vectors are not recomputed. */
  force?: boolean;
}

export interface EntryFields<M = Metadata> {
  value?: string | null;
  /** If omitted, the stored vector stays or the embedder computes one. `null` stores none. */
  vector?: Vector | null;
  metadata?: M | null;
  tags?: readonly string[] | null;
  ttlSeconds?: number | null;
}

export interface NewEntry<M = Metadata> extends EntryFields<M> {
  /** Defaults to the `namespace` option of `upsert`. */
  namespace?: string;
  key: string;
}

export interface EntryPatch<M = Metadata> extends Omit<EntryFields, "metadata" | "tags"> {
  metadata?: MergePatch<M>;
  tags?: readonly string[];
}

export interface WriteOptions extends CallOptions {
  /** Defaults to a random key. Pass the key of an `OutcomeUnknownError` to repeat its call. */
  idempotencyKey?: string;
}

export interface ConditionalWriteOptions extends WriteOptions {
  /** Requires the entry to have this `etag`, or to exist if this is `"*"`. */
  ifMatch?: string;
}

export interface PutOptions extends ConditionalWriteOptions {
  /** Requires that the entry does not exist. */
  ifAbsent?: boolean;
}

export interface BulkWriteOptions extends WriteOptions {
  /** Called after each request with the number of entries processed so far. */
  onProgress?: (entries: number) => void;
}

export interface UpsertOptions extends BulkWriteOptions {
  /** The namespace of all entries. An entry that names another one is an error. */
  namespace?: string;
  mode?: "upsert" | "insert_only" | "update_only";
  /** The maximum number of entries per request, up to 1,000. Defaults to 256. */
  batchSize?: number;
  /** The maximum size of a request with several entries. Defaults to 4 MiB. */
  batchBytes?: number;
}

export interface ReadOptions extends CallOptions {
  /** The replicas that may serve the read. Defaults to `"primary"`. */
  consistency?: "primary" | "session" | "eventual";
  maxStalenessMs?: number;
}

interface Scopes {
  namespace: string;
  namespaces: readonly string[];
  prefix: string;
  allNamespaces: true;
}

type NoScope = { [Name in keyof Scopes]?: never };

/** Exactly one of `namespace`, `namespaces`, `prefix` and `allNamespaces`. */
export type Scope = {
  [Name in keyof Scopes]: Pick<Scopes, Name> & Omit<NoScope, Name>;
}[keyof Scopes];

/** Without a scope, selects entries of the entire collection. */
export type Selection = (Scope | NoScope) & ReadOptions & { filter?: Filter };

export type Include = readonly ("value" | "metadata" | "tags" | "vector")[];
export type SearchInclude = readonly (Include[number] | "highlight")[];
export type DefaultInclude = readonly ["value", "metadata", "tags"];

export interface PageOptions {
  /** The maximum number of items per request, up to 1,000. */
  pageSize?: number;
}

export interface ListOptions<I extends Include = Include> extends ReadOptions, PageOptions {
  filter?: Filter;
  /** Defaults to `"key:asc"`. */
  order?: `${"key" | "created_at" | "updated_at" | `metadata.${string}`}:${"asc" | "desc"}`;
  include?: I;
  /** The maximum number of entries in total. */
  limit?: number;
}

export interface NamespaceListOptions extends CallOptions, PageOptions {
  prefix?: string;
}

export type GroupField = "namespace" | "tags" | `metadata.${string}`;

export type Search<I extends SearchInclude = SearchInclude> = Scope & SearchOptions<I>;

export interface SearchOptions<I extends SearchInclude> extends Omit<ReadOptions, "signal"> {
  text?: string;
  vector?: Vector;
  /** Searches with a stored entry's vector. */
  like?: { namespace: string; key: string };
  /** By default, the search uses every ranking that the query and the collection allow. */
  mode?: "vector" | "keyword" | "hybrid";
  match?: "any" | "all";
  fusion?: { method?: "rrf" | "score"; vectorWeight?: number };
  /** Prefers recent entries. `{}` selects the defaults. */
  recency?: Recency;
  filter?: Filter;
  /** Namespaces to skip, with `prefix` or `allNamespaces`. */
  exclude?: readonly string[];
  /** The number of hits. Defaults to 10. */
  k?: number;
  offset?: number;
  minScore?: number;
  groupBy?: Exclude<GroupField, "tags">;
  groupSize?: number;
  include?: I;
  profile?: "auto" | "accuracy" | "balanced" | "speed";
  targetRecall?: number;
  ef?: number;
  exact?: boolean;
  overfetch?: number;
  /** Accepts a result that is not `complete` if shards or the embedder are unavailable. */
  partial?: { allow: boolean; minCoverage?: number };
  cache?: "use" | "bypass";
  explain?: boolean;
}

export interface Recency {
  field?: "created_at" | "updated_at" | `metadata.${string}`;
  halfLifeSeconds?: number;
  /** The largest share of its score that an old entry loses, 0 to 1. */
  weight?: number;
}

export interface ExplainOptions extends CallOptions {
  /** Also executes the search. */
  analyze?: boolean;
  /** Adds PostgreSQL's plans. */
  pgPlan?: boolean;
}
