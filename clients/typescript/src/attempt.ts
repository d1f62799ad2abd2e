// Sends one HTTP request, and classifies its outcome.

import { decodeResponse } from "./decode.ts";
import { type AtollError, errorFromProblem, ServerError, UnavailableError } from "./errors.ts";
import type { ClientOptions } from "./inputs.ts";
import type { Problem } from "./results.ts";

const MAX_RETRY_AFTER_MS = 60_000;
const QUOTED_RESPONSE_LENGTH = 200;
/** Transient failures after which a write may have been applied, at least on some shards. */
const AMBIGUOUS_CODES = ["write-outcome-unknown", "shard-unavailable"];
/** The statuses with which a proxy reports a transient failure. */
const TRANSIENT_STATUSES = [429, 502, 503, 504];
/** Node.js's codes for failures that happen before the request is sent, each with its advice. */
const UNSENT_FAILURES: [code: RegExp, advice: string][] = [
  [/^(ECONNREFUSED|UND_ERR_CONNECT_TIMEOUT)$/, "check the URL and that the coordinator is running"],
  [/^(ENOTFOUND|EAI_AGAIN)$/, "check the URL's host name"],
  [/^bad port$/, "fetch blocks this port, so use another"],
  [/^ERR_SSL_WRONG_VERSION_NUMBER$/, "the port does not use TLS, so use http://"],
  [/SELF_SIGNED|^UNABLE_TO_/, "set NODE_EXTRA_CA_CERTS to trust its CA"],
  [/^CERT_|^ERR_TLS_CERT_/, "check the coordinator's certificate"],
];

export interface Attempt {
  fetch: NonNullable<ClientOptions["fetch"]>;
  origin: string;
  path: string;
  method: string;
  headers: Record<string, string>;
  body: string | undefined;
  /** Limits the time until the response's last byte. */
  timeoutMs: number;
  signal: AbortSignal | undefined;
}

export type Outcome = Success | Failure;

export interface Success {
  kind: "success";
  document: object;
  sessionToken: string | null;
}

interface Failure {
  kind: "failure";
  error: AtollError;
  /** Whether the request may have taken effect, if it is a write. */
  mayBeApplied: boolean;
  retryAfterMs: number;
  sessionToken?: string | null;
}

/** Sends a request once. Rejects with the signal's reason if the caller aborts it. */
export async function send(attempt: Attempt): Promise<Outcome> {
  const { fetch, origin, path, method, headers, body, timeoutMs, signal } = attempt;
  signal?.throwIfAborted();

  const controller = new AbortController();
  const abort = () => controller.abort(new Error(`timed out after ${timeoutMs} ms`));
  const timer = setTimeout(abort, timeoutMs);
  signal?.addEventListener("abort", abort);

  let response: Response;
  let text: string;
  try {
    response = await fetch(origin + path, {
      method,
      headers,
      body,
      signal: controller.signal,
      // A followed redirect can turn a write into a GET, whose success would hide the lost write.
      redirect: "manual",
      // Some web frameworks cache the responses of `fetch` by default.
      cache: "no-store",
    });
    text = await response.text();
  } catch (error) {
    signal?.throwIfAborted();
    return networkFailure(origin, error);
  } finally {
    clearTimeout(timer);
    signal?.removeEventListener("abort", abort);
  }

  return classify(response, text);
}

export function isAmbiguous(problem: Problem): boolean {
  return AMBIGUOUS_CODES.includes(problem.code);
}

function classify(response: Response, text: string): Outcome {
  const { status, headers } = response;
  const sessionToken = headers.get("X-Session-Token");
  const document = decodeResponse(text);
  if (response.ok && document) {
    return { kind: "success", document, sessionToken };
  }

  const failure = { kind: "failure", sessionToken, retryAfterMs: retryAfterMs(headers) } as const;
  if (document && isProblem(document)) {
    return { ...failure, error: errorFromProblem(document), mayBeApplied: isAmbiguous(document) };
  }

  // The response is not Atoll's. It may be a proxy's error page.
  const location = headers.get("Location");
  const detail = location
    ? `it redirects to ${location}, so correct the client's URL`
    : JSON.stringify(text.slice(0, QUOTED_RESPONSE_LENGTH));
  const ErrorClass = TRANSIENT_STATUSES.includes(status) ? UnavailableError : ServerError;
  const error = new ErrorClass(`unexpected response with status ${status}: ${detail}`, { status });
  return { ...failure, error, mayBeApplied: response.ok || status >= 500 };
}

function isProblem(document: object): document is Problem {
  return ["code", "status", "retryable"].every((name) => name in document);
}

function retryAfterMs(headers: Headers): number {
  const text = headers.get("Retry-After") ?? "";
  const delayMs = /^\d+$/.test(text) ? Number(text) * 1000 : Date.parse(text) - Date.now();

  return delayMs > 0 ? Math.min(delayMs, MAX_RETRY_AFTER_MS) : 0;
}

function networkFailure(origin: string, cause: unknown): Failure {
  // Node.js reports only "fetch failed", and has the reason in `cause`.
  type Reason = { cause?: Reason; code?: unknown; message?: string } | undefined;
  const reason = (cause as Reason)?.cause ?? (cause as Reason);
  const code = String(reason?.code ?? reason?.message);
  const advice = UNSENT_FAILURES.find(([pattern]) => pattern.test(code))?.[1];

  const summary = `no response from ${origin}: ${reason?.message?.trim() || code}`;
  const error = new UnavailableError(advice ? `${summary}; ${advice}` : summary, {}, { cause });
  return { kind: "failure", error, mayBeApplied: !advice, retryAfterMs: 0 };
}
