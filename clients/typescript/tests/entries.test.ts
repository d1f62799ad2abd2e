import assert from "node:assert/strict";
import { test } from "node:test";
import {
  BatchError,
  field,
  InvalidRequestError,
  NotFoundError,
  PreconditionError,
} from "../src/index.ts";
import { client, keysOf, notes, numbered, rejection, startProxy, uniqueName } from "./support.ts";

test("an entry is written, patched and deleted", async () => {
  const namespace = uniqueName();
  const fields = { value: "tea", vector: [1, 0, 0], metadata: { a: 1, b: 2 }, tags: ["home"] };
  const written = await notes.put(namespace, "a", { ...fields, ttlSeconds: 3600 });
  assert.deepEqual([written.status, written.version], ["created", 1]);

  await notes.patch(namespace, "a", { value: null, tags: undefined, metadata: { b: null, c: 3 } });
  const entry = await notes.get(namespace, "a", { consistency: "eventual", maxStalenessMs: 5000 });
  assert.ok(entry?.expiresAt);
  assert.deepEqual(
    [entry.value, entry.vector, entry.metadata, entry.tags, entry.version, entry.ttlSeconds],
    [null, [1, 0, 0], { a: 1, c: 3 }, ["home"], 2, 3600],
  );
  assert.ok(entry.createdAt.getTime() < entry.expiresAt.getTime());

  assert.equal(await notes.delete(namespace, "a"), true);
  assert.equal(await notes.delete(namespace, "a"), false);
  assert.equal(await notes.get(namespace, "a"), null);
  await assert.rejects(notes.patch(namespace, "a", { value: "x" }), NotFoundError);
});

test("an omitted vector stays and null removes it", async () => {
  const namespace = uniqueName();
  await notes.put(namespace, "a", { vector: [0, 1, 0] });

  await notes.put(namespace, "a", { value: "x", vector: undefined });
  assert.deepEqual((await notes.get(namespace, "a"))?.vector, [0, 1, 0]);

  await notes.put(namespace, "a", { vector: null });
  assert.equal((await notes.get(namespace, "a"))?.vector, null);
});

test("preconditions protect an entry", async () => {
  const namespace = uniqueName();
  const { etag } = await notes.put(namespace, "a", { vector: null }, { ifAbsent: true });
  await notes.patch(namespace, "a", { value: "new" }, { ifMatch: etag });

  await assert.rejects(notes.put(namespace, "a", {}, { ifAbsent: true }), PreconditionError);
  await assert.rejects(notes.put(namespace, "a", {}, { ifMatch: etag }), PreconditionError);
  await assert.rejects(notes.delete(namespace, "a", { ifMatch: etag }), PreconditionError);
  // @ts-expect-error
  await assert.rejects(notes.delete(namespace, "a", { ifmatch: etag }), /unknown option "ifmatch"/);
  assert.equal(await notes.delete(namespace, "a", { ifMatch: "*" }), true);
});

test("names can contain any character", async () => {
  const namespace = `${uniqueName()}/../a b+%2F?#é`;

  for (const key of ["a/b", "../x", "%2e%2e", "a\\b", "100%", "?x=1#y", "😀", " a\t"]) {
    await notes.put(namespace, key, { vector: null });
    const entry = await notes.get(namespace, key);
    assert.deepEqual([entry?.namespace, entry?.key], [namespace, key]);
  }
  assert.deepEqual(await Array.fromAsync(notes.listNamespaces({ prefix: namespace })), [namespace]);
});

test("a name that would address another resource is not sent", async (context) => {
  const proxy = await startProxy(context);

  for (const name of ["", ".", "..", undefined, null, 7] as string[]) {
    await assert.rejects(proxy.notes.delete("ada", name), TypeError);
    await assert.rejects(proxy.notes.deleteNamespace(name), TypeError);
  }
  // @ts-expect-error
  await assert.rejects(proxy.notes.deleteMany("ada", "abc"), /keys is a string/);
  assert.equal(proxy.requests.length, 0);
});

test("an unset namespace does not select the entire collection", async () => {
  const unset = { namespace: undefined };

  await assert.rejects(notes.count(unset), /namespace is undefined/);
  await assert.rejects(notes.countBy("tags", unset), /namespace is undefined/);
  await assert.rejects(Array.fromAsync(notes.export(unset)), /namespace is undefined/);
  await assert.rejects(notes.count({ prefix: null as never }), /prefix is null/);
});

test("an upsert is split by entries and by bytes", async (context) => {
  const namespace = uniqueName();
  const proxy = await startProxy(context);
  const progress: number[] = [];
  const onProgress = (entries: number) => progress.push(entries);

  const results = await proxy.notes.upsert(numbered(5), { namespace, batchSize: 2, onProgress });
  assert.deepEqual(keysOf(results), keysOf(numbered(5)));
  assert.deepEqual(progress.splice(0), [2, 4, 5]);

  async function* large() {
    yield* numbered(3).map((entry) => ({ ...entry, value: "é".repeat(500) }));
  }
  await proxy.notes.upsert(large(), { namespace, batchBytes: 2500, onProgress });
  assert.deepEqual(progress, [2, 3]);

  assert.deepEqual(await proxy.notes.upsert([]), []);
  assert.equal(proxy.requests.length, 5);
});

test("entries that the mode rejects do not stop an upsert", async () => {
  const namespace = uniqueName();
  await notes.upsert(numbered(3), { namespace });

  const upsert = notes.upsert(numbered(5), { namespace, mode: "insert_only", batchSize: 2 });
  const error = await rejection(upsert, BatchError);
  assert.deepEqual(keysOf(error.failed), ["k0000", "k0001", "k0002"]);
  assert.ok(error.failed.every((failure) => failure.error.code === "already-exists"));
  assert.equal(await notes.count({ namespace }), 5);
});

test("an entry that the server rejects is named, and stops an upsert", async () => {
  const namespace = uniqueName();
  const entries = numbered(6).map((entry, n) => (n === 3 ? { ...entry, vector: [1] } : entry));

  const error = await rejection(notes.upsert(entries, { namespace, batchSize: 2 }), BatchError);
  assert.match(error.message, /later entries were not sent.*the rejected entry is "k0003"/);
  assert.deepEqual(
    error.results.map((result) => result.status),
    ["created", "created", "failed", "failed"],
  );
  await assert.rejects(notes.upsert(entries, { namespace }), InvalidRequestError);
});

test("appended entries get ascending keys", async () => {
  const namespace = uniqueName();
  const results = await notes.append(namespace, [
    { value: "first", vector: new Float32Array([1, 0, 0]) },
    { value: "second", vector: null },
  ]);

  const entries = await Array.fromAsync(notes.listEntries({ namespace }));
  assert.deepEqual(keysOf(entries), keysOf(results));
  assert.equal(entries[0]?.value, "first");
});

test("lists of keys can exceed a request's limit", async () => {
  const namespace = uniqueName();
  const keys = keysOf(numbered(1002));
  await notes.upsert(numbered(1002).slice(999), { namespace });

  const entries = await notes.getMany(namespace, [...keys, "k0999"], { include: ["vector"] });
  assert.deepEqual(keysOf(entries), ["k0999", "k1000", "k1001"]);
  assert.equal(entries[0]?.metadata satisfies null | undefined, null);
  assert.equal(await notes.deleteMany(namespace, new Set(keys)), 3);
});

test("entries are updated and deleted by filter", async () => {
  const namespace = uniqueName();
  await notes.upsert(numbered(5), { namespace });

  const patch = { tags: ["old"], metadata: { isOld: true } };
  assert.equal(await notes.updateWhere(namespace, field("metadata.n").lt(2), patch), 2);
  assert.equal(await notes.deleteWhere(namespace, field("metadata.isOld").eq(true)), 2);
  await assert.rejects(notes.deleteWhere(namespace, {}), InvalidRequestError);
  assert.equal(await notes.deleteNamespace(namespace), 3);
});

test("a list fetches only the pages that it needs", async (context) => {
  const namespace = uniqueName();
  const proxy = await startProxy(context);
  await notes.upsert(numbered(7), { namespace });

  const list = proxy.notes.listEntries({ namespace, order: "key:desc", pageSize: 2, limit: 3 });
  assert.deepEqual(keysOf(await Array.fromAsync(list)), ["k0006", "k0005", "k0004"]);
  assert.equal(proxy.requests.length, 2);

  for await (const entry of proxy.notes.listEntries({ namespace, pageSize: 2 })) {
    assert.equal(entry.key, "k0000");
    break;
  }
  assert.equal(proxy.requests.length, 3);
});

test("namespaces are listed with their counts", async () => {
  const prefix = uniqueName();
  await notes.upsert(numbered(1), { namespace: `${prefix}_a` });
  await notes.upsert(numbered(2), { namespace: `${prefix}_b` });

  assert.deepEqual(await Array.fromAsync(notes.namespaceCounts({ prefix, pageSize: 1 })), [
    { namespace: `${prefix}_a`, count: 1 },
    { namespace: `${prefix}_b`, count: 2 },
  ]);
  assert.equal(await notes.count({ prefix }), 3);
});

test("an export can be written to another collection", async () => {
  const namespace = uniqueName();
  const copy = await client.createCollection(uniqueName(), { dimensions: 3 });
  const full = { key: "a", value: "x", vector: [0.1, 2, 3], tags: ["t"], ttlSeconds: 3600 };
  await notes.upsert([full, ...numbered(2)], { namespace });

  await copy.upsert(notes.export({ namespace, pageSize: 2 }));
  const copied = await Array.fromAsync(copy.export());
  assert.deepEqual(copied[0], { ...full, namespace, metadata: {} });
  assert.deepEqual(copied, await Array.fromAsync(notes.export({ namespace })));
});
