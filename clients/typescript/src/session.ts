// Retries, failover between coordinators, and the session token.

import { rejectUnknown, requireHeaderValue, requireInteger } from "./arguments.ts";
import { type Attempt, isAmbiguous, type Outcome, send, type Success } from "./attempt.ts";
import { invalid } from "./encode.ts";
import { defaultApiKey, environmentVariable } from "./environment.ts";
import {
  type AtollError,
  errorFromProblem,
  hasCode,
  OutcomeUnknownError,
  UnavailableError,
} from "./errors.ts";
import type { ClientOptions } from "./inputs.ts";
import type { FailedWrite, Problem, WriteResult } from "./results.ts";

const DEFAULT_URL = "http://127.0.0.1:7700";
const DEFAULT_RETRIES = 5;
const MAX_TIMEOUT_MS = 60_000;
/** The longest default deadline, plus the longest time spent embedding. */
const MAX_DEADLINE_MS = 120_000;
/** Time for the server's own timeout response to arrive. */
const DEADLINE_MARGIN_MS = 5_000;
const FIRST_RETRY_DELAY_MS = 200;
const MAX_RETRY_DELAY_MS = 5_000;

/** The request made progress, so its caller sends it again at once and uses up no retry. */
export const DELETE_INCOMPLETE = "delete-incomplete";
/** Rejections which prove that no earlier attempt was applied. */
const CONCLUSIVE_CODES = [
  "version-mismatch",
  "entry-not-found",
  "already-exists",
  "validation-failed",
];

/** A request that is safe to repeat. */
export interface Request {
  method: "GET" | "PUT" | "POST" | "PATCH" | "DELETE";
  path: string;
  body?: string;
  headers?: Record<string, string>;
  /** Absent for a read. */
  write?: Write;
  signal: AbortSignal | undefined;
}

export interface Write {
  /** Absent for a change of the catalog, which is idempotent. */
  idempotencyKey?: string;
  /** Numbers the requests of a call that share a key. */
  part?: number;
}

interface BatchResponse {
  results: (WriteResult & { problem: Problem | null })[];
}

/** A client's configuration, current coordinator and session token. */
export class Session {
  token: string | undefined;
  readonly #origins: string[];
  readonly #retries: number;
  readonly #timeoutMs: number;
  readonly #headers: Record<string, string> = {};
  readonly #fetch: Attempt["fetch"];
  #current = 0;

  constructor(options: ClientOptions) {
    const { url, apiKey, timeoutMs, retries, durability, sessionToken, fetch, ...rest } = options;
    rejectUnknown(rest);

    this.token = sessionToken;
    this.#origins = parseUrls(url ?? (environmentVariable("ATOLL_URL") || DEFAULT_URL));
    this.#fetch = fetch ?? ((target, init) => globalThis.fetch(target, init));
    this.#retries = retries ?? DEFAULT_RETRIES;
    requireInteger(this.#retries, "retries", 0);

    const key = (apiKey ?? defaultApiKey())?.trim();
    if (key) {
      this.#headers["Authorization"] = `Bearer ${requireHeaderValue(key, "apiKey")}`;
    }
    if (durability !== undefined) {
      this.#headers["X-Durability"] = requireHeaderValue(durability, "durability");
    }
    if (timeoutMs !== undefined) {
      requireInteger(timeoutMs, "timeoutMs", 1, MAX_TIMEOUT_MS);
      this.#headers["X-Timeout-Ms"] = String(timeoutMs);
    }
    this.#timeoutMs = (timeoutMs ?? MAX_DEADLINE_MS) + DEADLINE_MARGIN_MS;
  }

  /** Sends a request until it succeeds or the retries run out, and returns its response. */
  async request<T>(request: Request): Promise<T> {
    const { outcome, mayBeApplied } = await this.#retry(request, (received) => received);
    if (outcome.kind === "failure") {
      throw finalError(outcome.error, request, mayBeApplied);
    }

    return outcome.document as T;
  }

  /**
   * Sends a batch of entries, and repeats it while some fail transiently. Shards that have
   * committed replay their outcome. Rejects only if no attempt returned results.
   */
  async writeBatch(request: Request): Promise<(WriteResult | FailedWrite)[]> {
    let results: BatchResponse["results"] = [];

    const { outcome, mayBeApplied } = await this.#retry(request, (received) => {
      // An entry that was written once stays written.
      results = (received.document as BatchResponse).results.map((latest, index) => {
        const earlier = results[index];
        return earlier && !earlier.problem ? earlier : latest;
      });

      const problems = results.flatMap((result) => result.problem ?? []);
      const problem = problems.find(({ retryable }) => retryable);
      if (!problem) {
        return received;
      }

      const error = errorFromProblem(problem);
      return { kind: "failure", error, mayBeApplied: problems.some(isAmbiguous), retryAfterMs: 0 };
    });
    if (outcome.kind === "failure" && results.length === 0) {
      throw finalError(outcome.error, request, mayBeApplied);
    }

    return results.map(({ problem, ...result }) => {
      if (!problem) {
        return result;
      }

      const error = finalError(errorFromProblem(problem), request, mayBeApplied);
      return { namespace: result.namespace, key: result.key, status: "failed", error };
    });
  }

  /**
   * Repeats a request while it fails transiently, and returns the last outcome. `inspect` can turn
   * a successful response into a failure.
   */
  async #retry(request: Request, inspect: (received: Success) => Outcome) {
    const coordinators = this.#origins.length;
    let coordinator = this.#current;
    let mayBeApplied = false;

    // Every coordinator gets an attempt before the first retry, which is number 0.
    for (let retry = 1 - coordinators; ; retry++) {
      const received = await this.#send(request, coordinator);
      const outcome = received.kind === "success" ? inspect(received) : received;
      if (outcome.kind === "success") {
        return { outcome, mayBeApplied };
      }

      mayBeApplied ||= outcome.mayBeApplied;
      const { error } = outcome;
      const isTransient = error instanceof UnavailableError && error.code !== DELETE_INCOMPLETE;
      if (!isTransient || retry === this.#retries) {
        return { outcome, mayBeApplied };
      }

      coordinator = (coordinator + 1) % coordinators;
      this.#current = coordinator;
      await sleep(outcome.retryAfterMs + backoffMs(retry), request.signal);
    }
  }

  async #send(request: Request, coordinator: number): Promise<Outcome> {
    const { method, path, body, write, signal } = request;
    const sentToken = this.token;

    const headers = { ...this.#headers, ...request.headers };
    if (body !== undefined) {
      headers["Content-Type"] = "application/json";
    }
    if (sentToken) {
      headers["X-Session-Token"] = requireHeaderValue(sentToken, "sessionToken");
    }
    if (write?.idempotencyKey !== undefined) {
      const suffix = write.part === undefined ? "" : `:${write.part}`;
      headers["Idempotency-Key"] = write.idempotencyKey + suffix;
    }

    const fetch = this.#fetch;
    const origin = this.#origins[coordinator]!;
    const timeoutMs = this.#timeoutMs;
    const outcome = await send({ fetch, origin, path, method, headers, body, timeoutMs, signal });

    // The token of a write that finished meanwhile is replaced only by another write's token.
    const token = outcome.sessionToken;
    if (token && token !== sentToken && (write || this.token === sentToken)) {
      this.token = token;
    }
    return outcome;
  }
}

/** Returns the caller's idempotency key, or a random one. */
export function keyOrRandom(idempotencyKey: string | undefined): string {
  if (idempotencyKey !== undefined) {
    return requireHeaderValue(idempotencyKey, "idempotencyKey");
  }

  const bytes = crypto.getRandomValues(new Uint8Array(16));
  return Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Returns the error to report after the last attempt. */
function finalError(error: AtollError, { write }: Request, mayBeApplied: boolean): AtollError {
  if (!write || !mayBeApplied || hasCode(error, DELETE_INCOMPLETE, ...CONCLUSIVE_CODES)) {
    return error;
  }

  return new OutcomeUnknownError(error, write.idempotencyKey);
}

function backoffMs(retry: number): number {
  if (retry < 0) {
    return 0;
  }

  const limitMs = Math.min(FIRST_RETRY_DELAY_MS * 2 ** retry, MAX_RETRY_DELAY_MS);
  return limitMs * (0.5 + Math.random() / 2);
}

function sleep(delayMs: number, signal: AbortSignal | undefined): Promise<void> {
  return new Promise((resolve, reject) => {
    signal?.throwIfAborted();

    const timer = setTimeout(() => {
      signal?.removeEventListener("abort", abort);
      resolve();
    }, delayMs);
    const abort = () => {
      clearTimeout(timer);
      reject(signal?.reason);
    };
    signal?.addEventListener("abort", abort, { once: true });
  });
}

function parseUrls(url: NonNullable<ClientOptions["url"]>): string[] {
  const texts = Array.isArray(url) ? url.map(String) : String(url).split(",");
  if (texts.length === 0) {
    throw invalid("url", "is an empty list", "pass at least one coordinator");
  }

  return texts.map((text) => {
    // The message omits the URL, which may contain a password.
    if (!/^\s*https?:\/\/[^@?#]+$/.test(text) || !URL.canParse(text)) {
      throw invalid("url", "is invalid", `pass a URL such as ${DEFAULT_URL}, without credentials`);
    }
    return new URL(text).href.replace(/\/+$/, "");
  });
}
