import assert from "node:assert/strict";
import { test } from "node:test";
import { ConflictError, InvalidRequestError, NotFoundError } from "../src/index.ts";
import { client, notes, rejection, startProxy, uniqueName } from "./support.ts";

test("a collection is created, changed and dropped", async () => {
  const name = uniqueName();
  const docs = await client.createCollection(name, {
    dimensions: 2,
    vectorType: "float16",
    textIndex: { language: "german", foldAccents: false },
    namespaceQuota: { entries: 5 },
  });

  await client.updateCollection(name, { ttlSeconds: 60, namespaceQuota: null });
  const info = await docs.info();
  assert.deepEqual(
    [info.state, info.vectorType, info.ttlSeconds, info.namespaceQuota],
    ["active", "float16", 60, null],
  );
  assert.deepEqual(info.textIndex, { language: "german", fields: ["value"], foldAccents: false });
  assert.ok((await client.listCollections()).some((collection) => collection.name === name));

  await client.deleteCollection(name);
  await client.deleteCollection(name);
  assert.equal(await client.collectionExists(name), false);

  const error = await rejection(docs.get("ada", "k"), NotFoundError);
  assert.deepEqual([error.code, error.status], ["collection-not-found", 404]);
  assert.ok(error.requestId);
});

test("creating an existing collection never changes it", async () => {
  await assert.rejects(client.createCollection(notes.name, { dimensions: 3 }), ConflictError);
  await client.createCollection(notes.name, { ifNotExists: true, index: { kind: "quantized" } });

  await assert.rejects(
    client.createCollection(notes.name, { ifNotExists: true, textIndex: "german" }),
    { name: "ConflictError", message: /textIndex.language "english", not "german"/ },
  );
  await client.createCollection(notes.name, { ifNotExists: true, textIndex: true });
  await assert.rejects(
    client.createCollection(notes.name, { ifNotExists: true, textIndex: false }),
    ConflictError,
  );
  await assert.rejects(
    client.createCollection(notes.name, { ifNotExists: true, dimensions: null }),
    ConflictError,
  );
  assert.equal((await notes.info()).textIndex?.language, "english");
});

test("a collection that is still being created is awaited", async (context) => {
  const proxy = await startProxy(context);
  proxy.faults.push(async (response) =>
    Response.json({ ...(await response.json()), state: "creating" }),
  );

  await proxy.client.createCollection(notes.name, { ifNotExists: true });
  assert.equal(proxy.requests.length, 2);
  assert.equal((await notes.info()).textIndex?.language, "english");
});

test("a misspelled setting is rejected", async () => {
  // @ts-expect-error
  const creation = client.createCollection(uniqueName(), { dimension: 3 });
  await assert.rejects(creation, InvalidRequestError);
});

test("an alias is a second name for a collection", async () => {
  const name = uniqueName();
  await client.setAlias(name, notes.name);

  const aliases = await client.listAliases();
  assert.equal(aliases.find((alias) => alias.name === name)?.collection, notes.name);
  assert.equal((await client.collection(name).info()).name, notes.name);

  await client.deleteAlias(name);
  await client.deleteAlias(name);
  assert.equal(await client.collectionExists(name), false);
});
