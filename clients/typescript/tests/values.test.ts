import assert from "node:assert/strict";
import { test } from "node:test";
import { runInNewContext } from "node:vm";
import { decodeResponse } from "../src/decode.ts";
import { encodeFields } from "../src/encode.ts";
import { field, type Vector } from "../src/index.ts";
import { notes, numbered, startProxy, uniqueName, url } from "./support.ts";

async function roundTrip(metadata: object): Promise<unknown> {
  const namespace = uniqueName();
  await notes.put(namespace, "a", { metadata, vector: null });

  return (await notes.get(namespace, "a"))?.metadata;
}

test("metadata keeps its names and values", async () => {
  const metadata = {
    ...JSON.parse('{"__proto__": {"a": 1}}'),
    camelCase: { snake_case: [1.5, null, true] },
    created_at: "2026-01-02T03:04:05Z",
    vector: [0.1],
    toJSON: "text",
    numbers: [Number.MAX_SAFE_INTEGER, 1e21, -1e19, 1e-30, Number.MAX_VALUE],
    digits: "[12345678901234567890]",
  };

  assert.deepEqual(await roundTrip(metadata), metadata);
});

test("values with an obvious JSON form are converted", async () => {
  const stored = await roundTrip({
    date: new Date(0),
    link: new URL("https://example.org/"),
    counts: new Int32Array([1, 2]),
    small: 7n,
    bare: Object.assign(Object.create(null), { a: 1 }),
    foreign: runInNewContext("({ list: [1] })"),
  });

  assert.deepEqual(stored, {
    date: "1970-01-01T00:00:00.000Z",
    link: "https://example.org/",
    counts: [1, 2],
    small: 7,
    bare: { a: 1 },
    foreign: { list: [1] },
  });
});

test("64-bit integers are exact in metadata and in filters", async () => {
  const namespace = uniqueName();
  const id = 2n ** 53n + 1n;
  const metadata = { id, limits: [-(2n ** 63n), 2n ** 64n - 1n] };
  await notes.put(namespace, "a", { metadata, vector: null });

  assert.deepEqual((await notes.get(namespace, "a"))?.metadata, metadata);
  assert.equal(await notes.count({ namespace, filter: field("metadata.id").eq(id) }), 1);
  assert.equal(await notes.count({ namespace, filter: field("metadata.id").eq(id - 1n) }), 0);
});

test("another client's large double can be written back", async () => {
  const namespace = uniqueName();
  await fetch(`${url}/v1/collections/notes/namespaces/${namespace}/entries/a`, {
    method: "PUT",
    headers: { "Content-Type": "application/json" },
    body: '{"vector": null, "metadata": {"a": 1e18, "b": 9007199254740994.0}}',
  });

  const [result] = await notes.upsert(notes.export({ namespace }));
  assert.equal(result?.status, "unchanged");
});

test("a version that a number would round is an error", () => {
  assert.throws(() => decodeResponse('{"version":9007199254740993}'), /version 9007199254740993/);
});

test("a value that JSON would damage is named, and nothing is written", async (context) => {
  const proxy = await startProxy(context);
  const circular: Record<string, unknown> = {};
  circular.self = circular;

  const cases: [unknown, string][] = [
    [NaN, " is NaN"],
    [-Infinity, " is -Infinity"],
    [undefined, " is undefined"],
    [[1, , 3], "[1] is undefined"],
    [2 ** 53, " is too large to be exact"],
    [2n ** 64n, " does not fit in 64 bits"],
    [new Map([["a", 1]]), " is an instance of Map"],
    [{ inner: new Set([1]) }, ".inner is an instance of Set"],
    [Promise.resolve(1), " is an instance of Promise"],
    [new (class Point {})(), " is an instance of Point"],
    [new Date("soon"), " is an invalid Date"],
    [runInNewContext("new Error()"), " is an instance of Error"],
    [Reflect.get(globalThis, "Buffer").from("a"), " is a Buffer"],
    [() => 1, " is a function"],
    [Symbol(), " is a symbol"],
    ["😀".slice(1), " contains half of a surrogate pair"],
    [circular, ".self.self"],
  ];
  for (const [value, fault] of cases) {
    const entries = [...numbered(2), { key: "bad", metadata: { due: value } }];
    const upsert = proxy.notes.upsert(entries, { namespace: "ada", batchSize: 1 });

    const message = await upsert.then(String, String);
    assert.ok(
      message.startsWith(`TypeError: entries[2] (key "bad").metadata.due${fault}`),
      message,
    );
  }
  assert.equal(proxy.requests.length, 0);
});

test("an undefined bound does not widen a filter", async () => {
  const filter = { must: [{ field: "metadata.n", range: { gte: undefined, lt: 5 } }] };

  await assert.rejects(notes.deleteWhere("ada", filter), /filter.must\[0\].range.gte is undefined/);
});

test("typed arrays and their views are vectors", async () => {
  const namespace = uniqueName();
  const vectors: Vector[] = [
    [1, 2, 3],
    new Float32Array([9, 1, 2, 3, 9]).subarray(1, 4),
    new Float64Array([1, 2, 3]),
    new Int8Array([1, 2, 3]),
  ];

  for (const vector of vectors) {
    await notes.delete(namespace, "a");
    await notes.put(namespace, "a", { vector });
    assert.deepEqual((await notes.get(namespace, "a"))?.vector, [1, 2, 3]);
  }
});

test("the longest vector is encoded completely", () => {
  const vector = Float32Array.from({ length: 16_000 }, (_, index) => index);

  const binary = atob(JSON.parse(encodeFields({ vector })).vector.b64);
  const bytes = Uint8Array.from(binary, (character) => character.charCodeAt(0));
  assert.deepEqual(new Float32Array(bytes.buffer), vector);
});

test("an invalid vector is named", async () => {
  const put = (vector: unknown) => notes.put("ada", "a", { vector: vector as Vector });

  await assert.rejects(put([1, NaN, 0]), /entry.vector\[1\] is NaN/);
  await assert.rejects(put([1, 1e39, 0]), /entry.vector\[1\] is 1e\+39/);
  await assert.rejects(put([1, null, 0]), /entry.vector\[1\] is null/);
  await assert.rejects(put([[1, 0, 0]]), /entry.vector\[0\] is an instance of Array/);
  await assert.rejects(put(Promise.resolve([1, 0, 0])), /entry.vector is an instance of Promise/);
});
