import assert from "node:assert/strict";
import { test } from "node:test";
import { AtollClient, ConflictError } from "../src/index.ts";
import { client, keysOf, uniqueName, url } from "./support.ts";

const namespace = "ada";
const docs = await client.createCollection(uniqueName(), { embedder: "test", textIndex: true });
await docs.put(namespace, "a", { value: "tea" });

test("the embedder determines the dimensions, the model and the vectors", async () => {
  const { dimensions, model } = await docs.info();
  assert.deepEqual([dimensions, model], [3, "test"]);
  assert.deepEqual((await docs.get(namespace, "a"))?.vector, [1, 3, 0]);

  const result = await docs.search({ text: "tea", namespace });
  assert.deepEqual([result.mode, result.embedderError], ["hybrid", null]);
});

test("a partial search falls back to keywords if the embedder fails", async () => {
  const withoutRetries = new AtollClient({ url, retries: 0 }).collection(docs.name);
  const search = { text: "tea outage", namespace };
  await assert.rejects(withoutRetries.search(search), { code: "embedder-unavailable" });

  const result = await withoutRetries.search({ ...search, partial: { allow: true } });
  assert.deepEqual([keysOf(result.hits), result.complete], [["a"], false]);
  assert.ok(result.embedderError);
});

test("a change of the model must be forced", async () => {
  const changes = { embedder: null, model: "other" };
  await assert.rejects(client.updateCollection(docs.name, changes), ConflictError);

  const info = await client.updateCollection(docs.name, { ...changes, force: true });
  assert.equal(info.model, "other");
});
