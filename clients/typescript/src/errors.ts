// Errors, organized by what the caller can do.

import type { FailedWrite, Problem, WriteResult } from "./results.ts";

/** A request failed. Invalid arguments throw a `TypeError` instead, before they are sent. */
export class AtollError extends Error {
  override name = "AtollError";
  /** The server's stable error code, such as `"collection-not-found"`. */
  readonly code: string | undefined;
  /** The HTTP status. Undefined if no response arrived. */
  readonly status: number | undefined;
  /** The request's ID in the coordinator's log. */
  readonly requestId: string | undefined;
  /** The server's problem document, or empty without one. */
  declare readonly problem: Partial<Problem>;

  constructor(message: string, problem: Partial<Problem> = {}, options?: ErrorOptions) {
    super(message, options);
    this.code = problem.code;
    this.status = problem.status;
    this.requestId = problem.requestId ?? undefined;

    // The message already has the details, so logs omit this property.
    Object.defineProperty(this, "problem", { value: problem });
  }
}

/** Change the request. `problem.errors` lists the invalid fields. */
export class InvalidRequestError extends AtollError {
  override name = "InvalidRequestError";
}

/** Use an API key that is valid and covers the request. */
export class AccessError extends AtollError {
  override name = "AccessError";
}

/** The namespace is full. Delete entries, or raise the collection's `namespaceQuota`. */
export class QuotaExceededError extends AtollError {
  override name = "QuotaExceededError";
}

/** The collection, alias or entry does not exist. `code` says which. */
export class NotFoundError extends AtollError {
  override name = "NotFoundError";
}

/** The request contradicts the cluster's state, such as an existing collection or entry. */
export class ConflictError extends AtollError {
  override name = "ConflictError";
}

/** The entry does not satisfy `ifMatch` or `ifAbsent`. Read it again. */
export class PreconditionError extends ConflictError {
  override name = "PreconditionError";
}

/** A transient failure outlasted the retries. The request had no effect. Retry later. */
export class UnavailableError extends AtollError {
  override name = "UnavailableError";
}

/** The coordinator or its embedder failed. Give the operator the `requestId`. */
export class ServerError extends AtollError {
  override name = "ServerError";
}

/** The write may have been applied. Repeat the call with this error's `idempotencyKey`. */
export class OutcomeUnknownError extends AtollError {
  override name = "OutcomeUnknownError";
  /** Undefined for a change of a collection or an alias, which is safe to repeat without a key. */
  readonly idempotencyKey: string | undefined;

  constructor(cause: AtollError, idempotencyKey: string | undefined) {
    super(`the write may have been applied: ${cause.message}`, cause.problem, { cause });
    this.idempotencyKey = idempotencyKey;
  }
}

/** Some entries of a batch failed. The other entries in `results` were written. */
export class BatchError extends AtollError {
  override name = "BatchError";
  /** The outcomes in input order. If a request failed as a whole, later entries are missing. */
  declare readonly results: (WriteResult | FailedWrite)[];

  constructor(message: string, results: (WriteResult | FailedWrite)[], options?: ErrorOptions) {
    super(message, {}, options);

    // The list can be very long, so logs omit this property.
    Object.defineProperty(this, "results", { value: results });
  }

  /** The entries that failed, each with its `error`. */
  get failed(): FailedWrite[] {
    return this.results.filter((result) => result.status === "failed");
  }
}

/** Returns the error for a problem document. */
export function errorFromProblem(problem: Problem): AtollError {
  let message = `${problem.code}: ${problem.detail}`;
  for (const { pointer, detail } of problem.errors ?? []) {
    message += message.includes(detail) ? "" : `; ${detail}`;
    message += pointer ? ` (at ${pointer})` : "";
  }

  return new (errorClass(problem))(message, problem);
}

function errorClass({ status, code, retryable }: Problem): typeof AtollError {
  if (retryable) {
    return UnavailableError;
  }

  switch (status) {
    case 401:
    case 403:
      return code === "quota-exceeded" ? QuotaExceededError : AccessError;
    case 404:
      return NotFoundError;
    case 409:
      return ConflictError;
    case 412:
      return PreconditionError;
    default:
      return status < 500 ? InvalidRequestError : ServerError;
  }
}

/** Returns whether a thrown value is the server's problem with one of these codes. */
export function hasCode(
  error: unknown,
  ...codes: string[]
): error is AtollError & { code: string } {
  return error instanceof AtollError && error.code !== undefined && codes.includes(error.code);
}

/** Returns a request's result, or null if it fails with the problem `code`. */
export async function unlessMissing<T>(request: Promise<T>, code: string): Promise<T | null> {
  try {
    return await request;
  } catch (error) {
    if (hasCode(error, code)) {
      return null;
    }
    throw error;
  }
}
