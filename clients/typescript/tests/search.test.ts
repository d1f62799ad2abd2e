import assert from "node:assert/strict";
import { test } from "node:test";
import { field } from "../src/index.ts";
import { client, keysOf, notes, problem, startProxy, uniqueName } from "./support.ts";

interface Note {
  pageCount: number;
}

const namespace = uniqueName();
const typed = client.collection<Note>(notes.name);
await typed.upsert(
  [
    { key: "a", value: "green tea", vector: [1, 0, 0], metadata: { pageCount: 1 } },
    { key: "b", value: "black coffee", vector: [0.8, 0.6, 0], metadata: { pageCount: 2 } },
    { key: "c", value: "tea and cake", vector: [0, 0, 1], metadata: { pageCount: 2 } },
  ],
  { namespace },
);

test("a vector search returns the nearest entries", async () => {
  const result = await typed.search({ vector: new Float32Array([1, 0, 0]), k: 2, namespace });

  assert.deepEqual(keysOf(result.hits), ["a", "b"]);
  assert.equal(result.hits[1]!.metadata.pageCount satisfies number, 2);
  assert.deepEqual([result.complete, result.shortReason], [true, null]);
  assert.equal(typeof result.timings.totalMs, "number");
});

test("a search sends its options under the API's names", async () => {
  const { hits } = await typed.search({
    text: "tea",
    like: { namespace, key: "a" },
    mode: "hybrid",
    fusion: { method: "score", vectorWeight: 0.1 },
    prefix: namespace,
    filter: field("metadata.pageCount").eq(2),
    groupBy: "metadata.pageCount",
    groupSize: 1,
    minScore: 0,
    targetRecall: 0.9,
    partial: { allow: true, minCoverage: 0.5 },
    include: ["vector"],
  });

  assert.deepEqual(
    hits.map((hit) => [hit.key, hit.vector, hit.metadata satisfies null]),
    [["c", [0, 0, 1], null]],
  );
});

test("a search needs exactly one scope", async () => {
  const vector = [1, 0, 0];
  assert.equal((await typed.search({ vector, k: 1, allNamespaces: true })).hits.length, 1);

  // @ts-expect-error
  await assert.rejects(typed.search({ vector }), /the search has no scope/);
  // @ts-expect-error
  await assert.rejects(typed.search({ vector, namespace, namespaces: ["b"] }), TypeError);
  // @ts-expect-error
  await assert.rejects(typed.search("tea"), /is not a search/);
});

test("a batch of searches can exceed a request's limit", async () => {
  const searches = Array.from({ length: 33 }, (_, index) => ({
    vector: index === 32 ? [0, 0, 1] : [1, 0, 0],
    namespace,
  }));

  const results = await typed.searchBatch(searches);
  assert.equal(results.map((result) => result.hits[0]?.key).join(""), `${"a".repeat(32)}c`);

  await assert.rejects(typed.searchBatch([...searches, { vector: [1], namespace }]), {
    name: "InvalidRequestError",
    message: /^searches\[33\]/,
  });
});

test("a search that fails transiently in a batch is repeated", async (context) => {
  const proxy = await startProxy(context);
  const answers = [{ answer: null, problem: problem(429, "overloaded") }];
  proxy.faults.push(() => Response.json({ answers }));

  const [result] = await proxy.notes.searchBatch([{ text: "cake", mode: "keyword", namespace }]);
  assert.equal(result?.hits[0]?.key, "c");
});

test("an explanation has the plan, and the result if it is executed", async () => {
  const search = { vector: [1, 0, 0], namespace };
  assert.equal((await typed.explain(search)).answer, null);

  const explanation = await typed.explain({ ...search, analyze: true, pgPlan: true });
  assert.equal(explanation.answer?.hits[0]?.key, "a");
  assert.ok(explanation.shards[0]?.why);
});

test("the server chooses the mode, and a hybrid score is the sum of its parts", async () => {
  assert.equal((await typed.search({ text: "tea", namespace })).mode, "keyword");

  const { mode, hits } = await typed.search({ text: "green", vector: [1, 0, 0], namespace });
  assert.equal(mode, "hybrid");
  assert.equal(hits[0]?.score, 1);
  assert.deepEqual(hits[0]?.scoreParts, { vector: 0.5, keyword: 0.5, recency: null });
  assert.deepEqual(hits[0]?.updatedAt, (await typed.get(namespace, "a"))?.updatedAt);
});

test("recency prefers a newer entry", async () => {
  const namespace = uniqueName();
  await notes.upsert([
    { namespace, key: "old", vector: [1, 0, 0], metadata: { seenAt: new Date("2020-01-01") } },
    { namespace, key: "new", vector: [1, 0.1, 0], metadata: { seenAt: new Date("2021-01-01") } },
  ]);

  const recency = { field: "metadata.seenAt", halfLifeSeconds: 86_400 } as const;
  const { hits } = await notes.search({ vector: [1, 0, 0], namespace, recency });
  assert.deepEqual(keysOf(hits), ["new", "old"]);
});

test("a highlight's offsets are indexes of its string", async () => {
  const namespace = uniqueName();
  await notes.put(namespace, "a", { value: "😀 café 😀😀 trains leave", vector: null });

  const { hits } = await notes.search({ text: "cafe train", namespace, include: ["highlight"] });
  const { text, matches } = hits[0]!.highlight!;
  assert.deepEqual(
    matches.map(({ start, end }) => text.slice(start, end)),
    ["café", "trains"],
  );
});

test("entries are counted by a field", async () => {
  assert.deepEqual(await typed.countBy("metadata.pageCount", { namespace, limit: 1 }), {
    count: 3,
    groups: [{ value: 2, count: 2 }],
  });
});
