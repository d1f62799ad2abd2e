// The shared collection, and a proxy that injects faults.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import process from "node:process";
import { text } from "node:stream/consumers";
import type { TestContext } from "node:test";
import { AtollClient, type ClientOptions, type Collection } from "../src/index.ts";

const FORWARDED_RESPONSE_HEADERS = ["Content-Type", "Location", "Retry-After", "X-Session-Token"];

// The developer's own settings must not affect the tests.
delete process.env.ATOLL_URL;
delete process.env.ATOLL_KEY;
delete process.env.ATOLL_KEY_FILE;

export const url: string = process.env.ATOLL_TEST_URL ?? assert.fail("run the tests with ./check");
export const client = new AtollClient({ url });

/** All tests share this collection, with a namespace each. */
export const notes = await client.createCollection("notes", {
  dimensions: 3,
  textIndex: "english",
  ifNotExists: true,
});

/** Returns an unused name for a namespace, a collection or an alias. */
export function uniqueName(): string {
  return `test_${crypto.randomUUID().replaceAll("-", "")}`;
}

/** Returns entries without vectors, whose keys ascend. */
export function numbered(count: number) {
  return Array.from({ length: count }, (_, n) => ({
    key: `k${String(n).padStart(4, "0")}`,
    metadata: { n },
    vector: null,
  }));
}

export function keysOf(items: readonly { key: string }[]): string[] {
  return items.map((item) => item.key);
}

/** Returns the error with which a call rejects, which must be of the given class. */
export async function rejection<E extends Error>(
  call: Promise<unknown>,
  errorClass: new (...parameters: any[]) => E,
): Promise<E> {
  try {
    await call;
  } catch (error) {
    assert.ok(error instanceof errorClass, `expected ${errorClass.name}, got ${error}`);
    return error;
  }

  return assert.fail(`expected ${errorClass.name}, but the call succeeded`);
}

/** Replaces the cluster's response. Null closes the connection without a response. */
export type Fault = (response: Response) => Response | null | Promise<Response | null>;

export const pass: Fault = (response) => response;
export const drop: Fault = () => null;

export function problem(status: number, code: string, fields: object = {}) {
  return { status, code, detail: "injected", retryable: [429, 504].includes(status), ...fields };
}

export function reject(status: number, code: string, headers: HeadersInit = {}): Fault {
  return () => Response.json(problem(status, code), { status, headers });
}

export interface Proxy {
  url: string;
  /** Each response takes the first fault, while any remain. */
  faults: Fault[];
  requests: { path: string; headers: Record<string, string>; body: string }[];
  /** The shared collection, through this proxy. */
  notes: Collection;
  client: AtollClient;
}

/** Starts a proxy that forwards and records requests until the test ends. */
export async function startProxy(context: TestContext, options?: ClientOptions): Promise<Proxy> {
  const faults: Proxy["faults"] = [];
  const requests: Proxy["requests"] = [];

  const server = createServer(async (request: any, reply: any) => {
    const { method, headers, url: path } = request;
    const body = await text(request);
    requests.push({ path, headers, body });

    const original = await fetch(url + path, { method, headers, body: body || undefined });
    const response = await (faults.shift() ?? pass)(original);
    if (!response) {
      reply.destroy();
      return;
    }

    const names = FORWARDED_RESPONSE_HEADERS.filter((name) => response.headers.has(name));
    reply.writeHead(
      response.status,
      names.flatMap((name) => [name, response.headers.get(name)]),
    );
    reply.end(await response.text());
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  context.after(() => server.close().closeAllConnections());

  const proxyUrl = `http://127.0.0.1:${server.address().port}`;
  const client = new AtollClient({ url: proxyUrl, ...options });
  return { url: proxyUrl, faults, requests, client, notes: client.collection(notes.name) };
}
