// Checks of the arguments that the server never sees, or that would select the wrong entries.

import { describe, invalid, wellFormed } from "./encode.ts";
import type { Selection } from "./inputs.ts";

const SCOPE_FIELDS = ["namespace", "namespaces", "prefix", "allNamespaces"] as const;
const SCOPE_ADVICE = "pass namespace, namespaces, prefix or allNamespaces: true";

/** Returns a name as a segment of a URL's path. */
export function segment(name: string, location: string): string {
  // URL normalization would turn these into the path of another resource.
  if (["", ".", ".."].includes(requireString(name, location))) {
    throw invalid(location, `is "${name}"`, "choose another name");
  }

  return encodeURIComponent(name);
}

/** Returns a query string with its `?`, or nothing if all parameters are undefined. */
export function query(parameters: Record<string, string | number | boolean | undefined>): string {
  const pairs = Object.entries(parameters)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => `${name}=${encodeURIComponent(wellFormed(String(value), name))}`);

  return pairs.length > 0 ? `?${pairs.join("&")}` : "";
}

/** Returns the options with the API's name for `allNamespaces`. */
export function scoped<T extends Selection>(options: T) {
  // An unset tenant variable must not widen a request to the entire collection.
  const named = SCOPE_FIELDS.filter((name) => name in options);
  const [first] = named;
  if (first && named.every((name) => (options[name] ?? false) === false)) {
    throw invalid(first, `is ${options[first]}`, SCOPE_ADVICE);
  }

  const { allNamespaces, ...rest } = options;
  return { ...rest, all: allNamespaces || undefined };
}

/** Returns whether the options name the namespaces to read. */
export function hasScope(options: Selection): boolean {
  return SCOPE_FIELDS.some((name) => name in options);
}

/** Rejects a search or a list without a scope. The server's message has the API's names. */
export function requireScope(options: Selection | undefined, location: string): void {
  if (!options || !hasScope(options)) {
    throw invalid(location, "has no scope", SCOPE_ADVICE);
  }
}

/** Rejects the options that remain after a method has taken its own, such as a misspelled one. */
export function rejectUnknown(rest: object): void {
  const [name] = Object.keys(rest);
  if (name !== undefined) {
    throw new TypeError(`unknown option "${name}"`);
  }
}

export function requireString(value: string, location: string): string {
  if (typeof value !== "string") {
    throw invalid(location, `is ${describe(value)}`, "pass a string");
  }

  return wellFormed(value, location);
}

export function requireInteger(value: number, location: string, min: number, max?: number): void {
  if (!Number.isInteger(value) || value < min || value > (max ?? Infinity)) {
    const range = max === undefined ? `of at least ${min}` : `from ${min} to ${max}`;
    throw invalid(location, `is ${describe(value)}`, `pass an integer ${range}`);
  }
}

/** Rejects a value that `fetch` would change, or quote in its own error although it is secret. */
export function requireHeaderValue(value: string, location: string): string {
  if (!/^[!-~]([ -~]*[!-~])?$/.test(requireString(value, location))) {
    throw invalid(location, "is empty or has invalid characters", "pass printable ASCII");
  }

  return value;
}
