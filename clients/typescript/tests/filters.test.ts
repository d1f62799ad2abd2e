import assert from "node:assert/strict";
import { test } from "node:test";
import { and, field, type Filter, metadataField, not, or } from "../src/index.ts";
import { keysOf, notes, uniqueName } from "./support.ts";

async function matching(namespace: string, filter: Filter): Promise<string> {
  return keysOf(await Array.fromAsync(notes.listEntries({ namespace, filter }))).join("");
}

test("each operator selects its entries", async () => {
  const namespace = uniqueName();
  const entries = [
    { key: "a", value: "green tea", tags: ["x", "y"], metadata: { n: 1, "a.b": { "": true } } },
    { key: "b", value: "tea cup", tags: ["y"], metadata: { n: 2, at: new Date(1000) } },
    { key: "c", metadata: { n: 3 } },
    { key: "d" },
  ];
  await notes.upsert(entries.map((entry) => ({ ...entry, namespace, vector: null })));

  const n = field("metadata.n");
  const cases: [Filter, string][] = [
    [n.eq(2), "b"],
    [n.ne(2), "acd"],
    [n.lt(2), "a"],
    [n.lte(2), "ab"],
    [n.gt(2), "c"],
    [n.gte(2), "bc"],
    [n.between(1, 2), "ab"],
    [n.in([1, 3]), "ac"],
    [n.notIn([1, 3]), "bd"],
    [n.exists(), "abc"],
    [field("tags").hasAny(["x", "y"]), "ab"],
    [field("tags").hasAll(["x", "y"]), "a"],
    [field("value").startsWith("tea"), "b"],
    [field("value").contains("tea"), "ab"],
    [field("metadata.at").gt(new Date(0)), "b"],
    [field("created_at").gt(new Date(0)), "abcd"],
    [metadataField("a.b", "").eq(true), "a"],
  ];
  for (const [filter, keys] of cases) {
    assert.equal(await matching(namespace, filter), keys, JSON.stringify(filter));
  }
});

test("combined filters follow Boolean logic", async () => {
  const namespace = uniqueName();
  const rows = [0, 1, 2, 3, 4, 5, 6, 7];
  const tagsOf = (row: number) => [1, 2, 4].filter((bit) => row & bit).map(String);
  await notes.upsert(
    rows.map((row) => ({ namespace, key: String(row), tags: tagsOf(row), vector: null })),
  );

  // A fixed seed makes the random expressions reproducible.
  let seed = 1;
  const random = (limit: number) => (seed = (seed * 48_271) % 2_147_483_647) % limit;

  function expression(depth: number): { filter: Filter; holds: (row: number) => boolean } {
    const kind = depth === 0 ? "leaf" : ["and", "or", "not"][random(3)];
    if (kind === "leaf") {
      const bit = 2 ** random(3);
      return { filter: field("tags").eq(String(bit)), holds: (row) => (row & bit) !== 0 };
    }
    if (kind === "not") {
      const inner = expression(depth - 1);
      return { filter: not(inner.filter), holds: (row) => !inner.holds(row) };
    }

    const parts = Array.from({ length: random(4) }, () => expression(depth - 1));
    const filters = parts.map((part) => part.filter);
    return kind === "and"
      ? { filter: and(...filters), holds: (row) => parts.every((part) => part.holds(row)) }
      : { filter: or(...filters), holds: (row) => parts.some((part) => part.holds(row)) };
  }

  for (let round = 0; round < 150; round++) {
    const { filter, holds } = expression(3);
    const expected = rows.filter(holds).join("");
    assert.equal(await matching(namespace, filter), expected, JSON.stringify(filter));
  }
});

test("chains do not use up the nesting limit", async () => {
  const conditions = Array.from({ length: 20 }, (_, n) => field("key").eq(String(n)));
  const all = conditions.reduce((left, right) => and(left, not(right)));
  const any = conditions.reduce((left, right) => or(left, right));

  assert.equal(await notes.count({ namespace: uniqueName(), filter: and(all, any) }), 0);
});

test("a value that is not a filter does not match everything", () => {
  const values = [undefined, true, [], { source: "a" }, { field: "key", eq: "a" }, field("key")];

  for (const value of [...values, { must: undefined }] as Filter[]) {
    assert.throws(() => and(field("key").eq("a"), value), /expected a filter/);
    assert.throws(() => or(value), /expected a filter/);
    assert.throws(() => not(value), /expected a filter/);
  }
});
