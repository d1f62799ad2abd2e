import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import process from "node:process";
import { test, type TestContext } from "node:test";
import { inspect } from "node:util";
import {
  AccessError,
  AtollClient,
  BatchError,
  field,
  OutcomeUnknownError,
  QuotaExceededError,
  ServerError,
  UnavailableError,
} from "../src/index.ts";
import {
  drop,
  type Fault,
  keysOf,
  notes,
  numbered,
  pass,
  problem,
  reject,
  rejection,
  startProxy,
  uniqueName,
  url,
} from "./support.ts";

/** No process listens on this privileged port, and `fetch` does not block it. */
const DEAD_URL = "http://127.0.0.1:2";
const NO_VECTOR = { vector: null };

function failEntry(index: number): Fault {
  return async (response) => {
    const body = await response.json();
    body.results[index].status = "failed";
    body.results[index].problem = problem(504, "write-outcome-unknown");
    return Response.json(body, { status: 207 });
  };
}

function incomplete(fields: object): Fault {
  return () => Response.json(problem(504, "delete-incomplete", fields), { status: 504 });
}

/** Calls `handle` instead of starting a timer if the delay is in the range. */
function interceptTimers(
  context: TestContext,
  [minMs, maxMs]: [number, number],
  handle: (callback: () => void, delayMs: number) => void,
): void {
  const original = setTimeout;
  context.mock.method(globalThis, "setTimeout", (callback: () => void, delayMs: number) =>
    minMs <= delayMs && delayMs <= maxMs ? handle(callback, delayMs) : original(callback, delayMs),
  );
}

test("a write whose response is lost is applied once", async (context) => {
  const namespace = uniqueName();
  const proxy = await startProxy(context);
  proxy.faults.push(...Array(6).fill([drop, pass]).flat());

  const written = await proxy.notes.put(namespace, "a", NO_VECTOR, { ifAbsent: true });
  assert.equal(written.status, "created");

  await proxy.notes.upsert(numbered(2), { namespace, mode: "insert_only" });
  await proxy.notes.append(namespace, [NO_VECTOR]);
  assert.equal(await proxy.notes.delete(namespace, "a"), true);
  assert.equal(await proxy.notes.deleteMany(namespace, ["k0000"]), 1);
  assert.equal(await proxy.notes.deleteWhere(namespace, field("key").eq("k0001")), 1);

  assert.equal(proxy.requests.length, 12);
  assert.equal(await notes.count({ namespace }), 1);
});

test("an unknown outcome is resolved with its key", async (context) => {
  const namespace = uniqueName();
  const proxy = await startProxy(context, { retries: 1 });
  proxy.faults.push(drop, reject(429, "overloaded"));

  const put = proxy.notes.put(namespace, "a", NO_VECTOR);
  const { idempotencyKey } = await rejection(put, OutcomeUnknownError);

  const written = await proxy.notes.put(namespace, "a", NO_VECTOR, { idempotencyKey });
  assert.equal(written.status, "created");
});

test("an interrupted upsert is repeated with its key", async (context) => {
  const options = { namespace: uniqueName(), mode: "insert_only", batchSize: 1 } as const;
  const proxy = await startProxy(context, { retries: 0 });
  proxy.faults.push(pass, drop);

  const { cause, results } = await rejection(proxy.notes.upsert(numbered(3), options), BatchError);
  assert.equal(results.length, 2);
  assert.ok(cause instanceof OutcomeUnknownError);

  const { idempotencyKey } = cause;
  assert.equal((await proxy.notes.upsert(numbered(3), { ...options, idempotencyKey })).length, 3);
});

test("entries that fail transiently are retried", async (context) => {
  const namespace = uniqueName();
  const proxy = await startProxy(context, { retries: 1 });

  proxy.faults.push(failEntry(0), failEntry(1));
  const results = await proxy.notes.upsert(numbered(2), { namespace });
  assert.ok(results.every((result) => result.status === "created"));

  proxy.faults.push(failEntry(0), drop);
  const { failed } = await rejection(proxy.notes.upsert(numbered(2), { namespace }), BatchError);
  assert.deepEqual(keysOf(failed), ["k0000"]);
  assert.ok(failed[0]?.error instanceof OutcomeUnknownError);
});

test("an incomplete delete continues without using up retries", async (context) => {
  const namespace = uniqueName();
  const proxy = await startProxy(context, { retries: 0 });
  await notes.put(namespace, "a", NO_VECTOR);
  proxy.faults.push(incomplete({ deleted: 1000 }), incomplete({ deleted: 1000 }));

  const progress: number[] = [];
  const onProgress = (entries: number) => progress.push(entries);
  assert.equal(await proxy.notes.deleteNamespace(namespace, { onProgress }), 2001);
  assert.deepEqual(progress, [1000, 2000, 2001]);
});

test("an incomplete delete by filter resumes after the reported key", async (context) => {
  const proxy = await startProxy(context);
  proxy.faults.push(drop, incomplete({ deleted: 0, resume_after: "0.a &" }));

  await proxy.notes.deleteWhere(uniqueName(), field("tags").eq("old"));
  const queries = proxy.requests.map((request) => request.path.split("?")[1]);
  assert.deepEqual(queries, [undefined, undefined, "resume_after=0.a%20%26"]);
});

test("the client fails over from a dead coordinator", async () => {
  const connect = (url: string) => new AtollClient({ url, retries: 0 }).collection(notes.name);
  await connect(`${DEAD_URL}, ${url}/`).put(uniqueName(), "a", NO_VECTOR);

  const error = await rejection(connect(DEAD_URL).delete("ada", "a"), UnavailableError);
  assert.match(error.message, /no response from http:\/\/127.0.0.1:2: connect ECONNREFUSED/);
});

test("the client stays with the coordinator that responds", async (context) => {
  const proxy = await startProxy(context);
  const client = new AtollClient({ url: [proxy.url, new URL(url)] });
  proxy.faults.push(() => new Response("<html>Bad Gateway</html>", { status: 502 }));

  await client.listAliases();
  await client.listAliases();
  assert.equal(proxy.requests.length, 1);
});

test("only transient failures are retried", async (context) => {
  const proxy = await startProxy(context);
  proxy.faults.push(reject(500, "internal"), reject(403, "forbidden"));
  proxy.faults.push(reject(403, "quota-exceeded"), () => new Response("<html>Log in</html>"));

  for (const errorClass of [ServerError, AccessError, QuotaExceededError, ServerError]) {
    await assert.rejects(proxy.client.listAliases(), errorClass);
  }
  assert.equal(proxy.requests.length, 4);
});

test("Retry-After delays a retry, up to a limit", async (context) => {
  const proxy = await startProxy(context);
  const delaysSeconds: number[] = [];
  interceptTimers(context, [7_000, 61_000], (callback, delayMs) => {
    delaysSeconds.push(Math.floor(delayMs / 1000));
    queueMicrotask(callback);
  });

  for (const value of ["7", "Fri, 31 Dec 2100 00:00:00 GMT"]) {
    proxy.faults.push(reject(429, "rate-limited", { "Retry-After": value }));
  }
  await proxy.client.listAliases();
  assert.deepEqual(delaysSeconds, [7, 60]);
});

test("a coordinator that never responds is given up", async (context) => {
  const proxy = await startProxy(context, { timeoutMs: 45_000, retries: 0 });
  let expire = () => {};
  interceptTimers(context, [50_000, 50_000], (callback) => (expire = callback));
  proxy.faults.push(() => new Promise(() => expire()));

  const error = await rejection(proxy.notes.delete(uniqueName(), "a"), OutcomeUnknownError);
  assert.match(error.message, /timed out after 50000 ms/);
});

test("a redirect does not turn a write into a read", async (context) => {
  const proxy = await startProxy(context);
  proxy.faults.push(() => Response.redirect(`${url}/v1/collections`, 303));

  await assert.rejects(proxy.notes.delete(uniqueName(), "a"), /status 303: it redirects to/);
});

test("a signal cancels a call before, during and between its attempts", async (context) => {
  const proxy = await startProxy(context);
  const reason = new Error("cancelled");
  const count = (signal: AbortSignal) => proxy.notes.count({ namespace: "ada", signal });

  await assert.rejects(count(AbortSignal.abort(reason)), reason);
  assert.equal(proxy.requests.length, 0);

  const during = new AbortController();
  proxy.faults.push(() => new Promise(() => during.abort(reason)));
  await assert.rejects(count(during.signal), reason);

  const between = new AbortController();
  interceptTimers(context, [7_000, 8_000], () => queueMicrotask(() => between.abort(reason)));
  proxy.faults.push(reject(429, "rate-limited", { "Retry-After": "7" }));
  await assert.rejects(count(between.signal), reason);
  assert.equal(proxy.requests.length, 2);
});

test("an abort ends an upsert whose source stalls", async (context) => {
  const proxy = await startProxy(context);
  const reason = new Error("stop");
  const controller = new AbortController();
  async function* stalling() {
    yield { key: "a", ...NO_VECTOR };
    await new Promise(() => controller.abort(reason));
  }

  const options = { namespace: "ada", signal: controller.signal };
  await assert.rejects(proxy.notes.upsert(stalling(), options), reason);
});

test("an upsert sends no entry of another namespace", async (context) => {
  const proxy = await startProxy(context);
  const entries = [{ namespace: "bob", key: "a", ...NO_VECTOR }];

  await assert.rejects(proxy.notes.upsert(entries, { namespace: "ada" }), /another namespace/);
  assert.equal(proxy.requests.length, 0);
});

test("a long-lived signal collects no listeners", async (context) => {
  const proxy = await startProxy(context);
  const { signal } = new AbortController();
  proxy.faults.push(drop);

  await proxy.client.listAliases({ signal });
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});

test("requests have the session token, the deadline and the durability", async (context) => {
  const proxy = await startProxy(context, { timeoutMs: 45_000, durability: "local" });
  await proxy.notes.put(uniqueName(), "a", NO_VECTOR);
  assert.equal(proxy.requests[0]?.headers["x-timeout-ms"], "45000");
  assert.equal(proxy.requests[0]?.headers["x-durability"], "local");

  const { sessionToken } = proxy.client;
  assert.ok(sessionToken);
  await new AtollClient({ url: proxy.url, sessionToken }).listAliases();
  assert.equal(proxy.requests[1]?.headers["x-session-token"], sessionToken);
});

test("a slow read does not replace the token of a later write", async (context) => {
  const namespace = uniqueName();
  const proxy = await startProxy(context);
  proxy.faults.push(async () => {
    await proxy.notes.put(namespace, "a", NO_VECTOR);
    return Response.json({ count: 0 }, { headers: { "X-Session-Token": "older" } });
  });

  await proxy.notes.count({ namespace, consistency: "session" });
  assert.ok(proxy.client.sessionToken);
  assert.notEqual(proxy.client.sessionToken, "older");
});

test("the environment configures the client, and the key stays secret", async (context) => {
  const proxy = await startProxy(context);
  Object.assign(process.env, { ATOLL_URL: proxy.url, ATOLL_KEY: "atoll_secret\n" });
  const client = new AtollClient();
  delete process.env.ATOLL_URL;
  delete process.env.ATOLL_KEY;

  proxy.faults.push(reject(401, "unauthenticated"));
  const error = await rejection(client.listAliases(), AccessError);
  assert.equal(proxy.requests[0]?.headers["authorization"], "Bearer atoll_secret");

  const logged = inspect([client, client.collection("a"), error], {
    depth: null,
    showHidden: true,
  });
  assert.ok(!logged.includes("atoll_secret"));
});

test("a key file takes precedence, and must be readable", async (context) => {
  const proxy = await startProxy(context);
  const path = `${tmpdir()}/${uniqueName()}`;
  Object.assign(process.env, { ATOLL_KEY_FILE: path, ATOLL_KEY: "atoll_other" });
  context.after(() => {
    delete process.env.ATOLL_KEY_FILE;
    delete process.env.ATOLL_KEY;
    rmSync(path, { force: true });
  });
  assert.throws(() => new AtollClient(), /failed to read ATOLL_KEY_FILE.*ENOENT/);

  writeFileSync(path, "atoll_file\n");
  proxy.faults.push(reject(401, "unauthenticated"));
  await assert.rejects(new AtollClient({ url: proxy.url }).listAliases(), AccessError);
  assert.equal(proxy.requests[0]?.headers["authorization"], "Bearer atoll_file");
});

test("a write to an untrusted server is known to have had no effect", async () => {
  const cause = { code: "UNABLE_TO_VERIFY_LEAF_SIGNATURE", message: "unable to verify" };
  const fetch = () => Promise.reject(new TypeError("fetch failed", { cause }));

  const write = new AtollClient({ fetch, retries: 0 }).collection("a").delete("ada", "a");
  await assert.rejects(write, { name: "UnavailableError", message: /set NODE_EXTRA_CA_CERTS/ });
});

test("invalid client options are rejected at once", () => {
  const cases: [object, RegExp][] = [
    [{ url: "localhost:7700" }, /url is invalid/],
    [{ url: "http://ada:secret@localhost" }, /^(?!.*secret).*without credentials/],
    [{ url: [] }, /url is an empty list/],
    [{ apiKey: "secret\nkey" }, /^(?!.*secret).*apiKey/],
    [{ timeoutMs: 0.5 }, /timeoutMs is 0.5/],
    [{ retries: -1 }, /retries is -1/],
    [{ baseUrl: url }, /unknown option "baseUrl"/],
    [new URL(url), /pass \{ url \}/],
  ];

  for (const [options, message] of cases) {
    assert.throws(() => new AtollClient(options), message);
  }
});

test("a custom fetch sends the requests", async () => {
  const targets: string[] = [];
  const client = new AtollClient({
    url,
    fetch: (target, init) => {
      targets.push(target);
      return fetch(target, init);
    },
  });

  await client.listAliases();
  assert.deepEqual(targets, [`${url}/v1/aliases`]);
});
