// Client for Atoll, a shard coordinator for vector search on PostgreSQL.

export { AtollClient } from "./client.ts";
export type { Collection } from "./collection.ts";
export {
  AccessError,
  AtollError,
  BatchError,
  ConflictError,
  InvalidRequestError,
  NotFoundError,
  OutcomeUnknownError,
  PreconditionError,
  QuotaExceededError,
  ServerError,
  UnavailableError,
} from "./errors.ts";
export { and, field, metadataField, not, or } from "./filters.ts";
export type { Bound, Clause, Condition, Field, Filter, Range, Scalar } from "./filters.ts";
export type * from "./inputs.ts";
export type * from "./results.ts";
