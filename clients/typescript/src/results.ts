// Types of results. The HTTP API reference describes each field under its snake_case name.

import type { AtollError } from "./errors.ts";
import type {
  CollectionSettings,
  DefaultInclude,
  IndexSettings,
  Metadata,
  SearchInclude,
  TextIndexSettings,
} from "./inputs.ts";

export interface CollectionInfo extends Required<CollectionSettings> {
  name: string;
  state: "active" | "creating" | "dropping";
  index: IndexSettings & Required<Pick<IndexSettings, "kind" | "profile">>;
  textIndex: Required<TextIndexSettings> | null;
  /** Counts and sizes are null for an API key that is limited to some namespaces. */
  entries: number | null;
  bytes: number | null;
  indexStatus: IndexStatus;
  textIndexStatus: IndexStatus | null;
}

export interface IndexStatus {
  state: "ready" | "building" | "unavailable";
  indexedEntries: number | null;
  bytes: number | null;
}

export interface Alias {
  name: string;
  collection: string;
}

/** `T` if the list `I` has `Name`, null if it does not, and either if its type does not say. */
type Included<I extends SearchInclude, Name, T> = Name extends I[number]
  ? number extends I["length"]
    ? T | null
    : T
  : null;

/** The fields that entries and hits share. A field that `include` did not select is null. */
interface StoredFields<M, I extends SearchInclude> {
  namespace: string;
  key: string;
  value: string | null;
  metadata: Included<I, "metadata", M>;
  tags: Included<I, "tags", string[]>;
  version: number;
  createdAt: Date;
  updatedAt: Date;
}

export interface Entry<M = Metadata, I extends SearchInclude = DefaultInclude>
  extends StoredFields<M, I> {
  /** Absent if `include` did not select it, and null if the entry has no vector. */
  vector?: number[] | null;
  /** Identifies this revision, for `ifMatch`. */
  etag: string;
  expiresAt: Date | null;
  ttlSeconds: number | null;
}

/** An entry in the format that `upsert` takes. */
export interface ExportedEntry<M = Metadata>
  extends Pick<Entry<M>, "namespace" | "key" | "value" | "metadata" | "tags" | "ttlSeconds"> {
  vector: number[] | null;
}

export interface NamespaceCount {
  namespace: string;
  count: number;
}

export interface GroupedCount {
  /** All matching entries, including those without a value. */
  count: number;
  /** The most frequent values, largest count first. */
  groups: { value: string | number | bigint | boolean; count: number }[];
}

export interface Hit<M = Metadata, I extends SearchInclude = DefaultInclude>
  extends StoredFields<M, I> {
  /** Higher is better. */
  score: number;
  /** The summands of `score`. Null unless the search is hybrid or has `recency`. */
  scoreParts: Record<"vector" | "keyword" | "recency", number | null> | null;
  /** Null for a hit that only the keyword ranking found. */
  distance: number | null;
  vector: number[] | null;
  highlight: Highlight | null;
}

/** An excerpt of the hit's text, without markup. */
export interface Highlight {
  field: string;
  text: string;
  /** The matching words. `text.slice(start, end)` returns one. */
  matches: { start: number; end: number }[];
  truncatedStart: boolean;
  truncatedEnd: boolean;
}

export interface SearchResult<M = Metadata, I extends SearchInclude = DefaultInclude> {
  /** Best first. */
  hits: Hit<M, I>[];
  /** The mode that was used. */
  mode: "vector" | "keyword" | "hybrid";
  /** False if a shard or a ranking is missing or approximate. */
  complete: boolean;
  /** The embedder's failure, if a `partial` hybrid search returned only its keyword ranking. */
  embedderError: string | null;
  shortReason: "fewer_matches" | "min_score" | "deadline" | null;
  coverage: { shards: { total: number; ok: number; failed: number }; failures: ShardFailure[] };
  plan: Plan;
  catalogVersion: number;
  cache: "hit" | "miss" | "bypass";
  timings: { totalMs: number; fanoutMs: number; slowestShardMs: number; mergeMs: number };
  explain: SearchDetails | null;
}

export interface Plan {
  profile: "auto" | "accuracy" | "balanced" | "speed" | null;
  ef: number | null;
  overfetch: number;
  candidates: number;
  strategies: Record<string, number>;
}

export interface SearchDetails {
  shards: { shard: number; strategy: string; why: string; [detail: string]: unknown }[];
  phases: { phase: string; startedMs: number; ms: number }[];
  warnings: { code: string; shards: number[]; detail: string }[];
  keyword: {
    documents: number;
    averageLength: number;
    terms: { term: string; documents: number; idf: number }[];
  } | null;
}

export interface Explanation<M = Metadata, I extends SearchInclude = DefaultInclude>
  extends SearchDetails {
  plan: Plan;
  /** The search's result. Null without `analyze`. */
  answer: SearchResult<M, I> | null;
}

export interface WriteResult {
  namespace: string;
  key: string;
  status: "created" | "updated" | "unchanged";
  version: number;
  etag: string;
}

export interface FailedWrite {
  namespace: string;
  key: string;
  status: "failed";
  error: AtollError;
}

export interface ShardFailure {
  shard: number;
  group: string;
  reason: string;
}

/** The server's description of an error (RFC 9457). */
export interface Problem {
  status: number;
  code: string;
  detail: string;
  retryable: boolean;
  requestId: string | null;
  /** The invalid fields, as JSON pointers into the request's body. */
  errors: { pointer: string; detail: string }[];
  failures: ShardFailure[];
  /** Only with `delete-incomplete`. */
  deleted?: number;
  resumeAfter?: string;
}
