// Converts the API's JSON to result types.

import { fitsIn64Bits } from "./encode.ts";
import type { Highlight } from "./results.ts";

/** These fields contain the application's or PostgreSQL's data, whose names stay. */
const VERBATIM_FIELDS = ["metadata", "value", "counts", "pg_plan"];
const TIME_FIELDS = ["created_at", "updated_at", "expires_at"];
/** Every integer that a number cannot hold exactly has at least 16 digits. */
const LONG_INTEGER = /[:,[]\s*-?\d{16}/;

/** Parses a response, with camelCase names and dates. Returns undefined unless it is an object. */
export function decodeResponse(text: string): object | undefined {
  let document: unknown;
  try {
    // A reviver is several times slower, so most responses are parsed without one.
    document = LONG_INTEGER.test(text) ? JSON.parse(text, reviveInteger) : JSON.parse(text);
  } catch (error) {
    if (error instanceof SyntaxError) {
      return undefined;
    }
    throw error;
  }

  const isObject = typeof document === "object" && document !== null && !Array.isArray(document);
  return isObject ? (decodeValue(document) as object) : undefined;
}

/** Returns a bigint for a 64-bit integer that a number would round. */
function reviveInteger(name: string, value: unknown, context?: { source?: string }): unknown {
  if (typeof value !== "number" || Math.abs(value) <= Number.MAX_SAFE_INTEGER) {
    return value;
  }
  if (context?.source === undefined) {
    throw new RangeError(`this runtime cannot read the large number in "${name}": use Node.js 22+`);
  }

  // Another client may have written the integer as a double, such as 9007199254740994.0.
  const integer = BigInt(/^(-?\d+)(\.0+)?$/.exec(context.source)?.[1] ?? value);
  return fitsIn64Bits(integer) ? integer : value;
}

function decodeValue(value: unknown): unknown {
  // Outside the application's data and versions, only a limit such as a quota can be this large.
  if (typeof value === "bigint") {
    return Number(value);
  }
  if (typeof value !== "object" || value === null) {
    return value;
  }
  if (Array.isArray(value)) {
    return value.map(decodeValue);
  }

  const fields = Object.entries(value);
  return Object.fromEntries(
    fields.map(([name, item]) => [camelCase(name), decodeField(name, item)]),
  );
}

function decodeField(name: string, value: unknown): unknown {
  if (value === null || VERBATIM_FIELDS.includes(name)) {
    return value;
  }
  if (TIME_FIELDS.includes(name) && typeof value === "string") {
    return new Date(value);
  }
  if (name === "version" && typeof value === "bigint") {
    throw new RangeError(`the entry version ${value} is too large to be exact as a number`);
  }

  const decoded = decodeValue(value);
  return name === "highlight" ? withStringIndexes(decoded as Highlight) : decoded;
}

/** Converts the server's offsets from code points to the UTF-16 indexes of JavaScript's strings. */
function withStringIndexes(highlight: Highlight): Highlight {
  const characters = Array.from(highlight.text);
  const indexOf = (offset: number) => characters.slice(0, offset).join("").length;

  const matches = highlight.matches.map(({ start, end }) => ({
    start: indexOf(start),
    end: indexOf(end),
  }));
  return { ...highlight, matches };
}

function camelCase(name: string): string {
  return name.replace(/_([a-z0-9])/g, (_, letter: string) => letter.toUpperCase());
}
