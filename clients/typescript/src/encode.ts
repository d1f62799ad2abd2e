// Converts arguments to the API's JSON.
//
// `JSON.stringify` turns NaN into null, a Map into {} and undefined into nothing. This encoder
// either preserves a value or throws a `TypeError` that names its location.

/** The application owns these fields' contents: their names stay, and undefined is an error. */
const VERBATIM_FIELDS = ["metadata", "filter"];
/** Exceeds the server's limits, so only a cycle or invalid input reaches it. */
const MAX_DEPTH = 100;
/** Keeps `String.fromCharCode` below the engines' limits on arguments. */
const BASE64_CHUNK_BYTES = 8192;

/** Returns whether the server stores this number as a signed or unsigned 64-bit integer. */
export function fitsIn64Bits(integer: number | bigint): boolean {
  return integer >= -(2n ** 63n) && integer < 2n ** 64n;
}

/**
 * Returns the API's fields as JSON, with snake_case names and without those that are undefined.
 * `location` is the argument's name in error messages.
 */
export function encodeFields(fields: unknown, location = ""): string {
  return encodeValue(fields, location, 0, false);
}

function encodeValue(value: unknown, location: string, depth: number, verbatim: boolean): string {
  switch (typeof value) {
    case "boolean":
      return String(value);
    case "string":
      return JSON.stringify(wellFormed(value, location));
    case "number":
      return encodeNumber(value, location);
    case "bigint":
      if (!fitsIn64Bits(value)) {
        throw invalid(location, "does not fit in 64 bits", "pass a string");
      }
      return String(value);
    case "object":
      return value === null ? "null" : encodeObject(value, location, depth, verbatim);
    case "undefined":
      throw invalid(location, "is undefined", "pass a value or null, or omit it");
    default:
      throw invalid(location, `is a ${typeof value}`, "pass a JSON value");
  }
}

function encodeNumber(value: number, location: string): string {
  if (!Number.isFinite(value)) {
    throw invalid(location, `is ${value}`, "pass a finite number");
  }
  if (Math.abs(value) > Number.MAX_SAFE_INTEGER && fitsIn64Bits(value)) {
    throw invalid(location, "is too large to be exact as a number", "pass a bigint or a string");
  }

  return String(value);
}

function encodeObject(value: object, location: string, depth: number, verbatim: boolean): string {
  if (depth > MAX_DEPTH) {
    throw invalid(`${location.slice(0, 80)}...`, "is circular or too deep", "flatten it");
  }

  if (Array.isArray(value) || isTypedArray(value)) {
    if (typeName(value) === "Buffer") {
      throw invalid(location, "is a Buffer", 'pass a string, such as buffer.toString("base64")');
    }

    // Unlike `map`, `Array.from` visits the holes of a sparse array.
    const items = Array.from(value, (item, index) =>
      encodeValue(item, `${location}[${index}]`, depth + 1, verbatim),
    );
    return `[${items.join(",")}]`;
  }

  if ("toJSON" in value && typeof value.toJSON === "function") {
    const converted: unknown = value.toJSON();
    if (converted === null && typeName(value) === "Date") {
      throw invalid(location, "is an invalid Date", "pass a valid one, or null");
    }
    return encodeValue(converted, location, depth + 1, verbatim);
  }

  if (!isPlainObject(value)) {
    throw invalid(location, `is ${describe(value)}`, "convert it to a plain object or an array");
  }

  const members: string[] = [];
  for (const [name, member] of Object.entries(value)) {
    const memberLocation = location ? `${location}.${name}` : name;
    if (verbatim) {
      const json = encodeValue(member, memberLocation, depth + 1, true);
      members.push(`${JSON.stringify(wellFormed(name, memberLocation))}:${json}`);
    } else if (member !== undefined) {
      const json =
        name === "vector" && member !== null
          ? encodeVector(member, memberLocation)
          : encodeValue(member, memberLocation, depth + 1, VERBATIM_FIELDS.includes(name));
      members.push(`${JSON.stringify(snakeCase(name))}:${json}`);
    }
  }
  return `{${members.join(",")}}`;
}

/** Returns a vector as little-endian 32-bit floats in Base64. */
function encodeVector(vector: unknown, location: string): string {
  if (!Array.isArray(vector) && !isTypedArray(vector)) {
    throw invalid(location, `is ${describe(vector)}`, "pass an array of numbers or a typed array");
  }

  const bytes = new Uint8Array(vector.length * 4);
  const view = new DataView(bytes.buffer);
  for (let index = 0; index < vector.length; index++) {
    const component: unknown = vector[index];
    if (typeof component !== "number" || !Number.isFinite(Math.fround(component))) {
      const fault = `is ${describe(component)}`;
      throw invalid(`${location}[${index}]`, fault, "pass a finite 32-bit float");
    }
    view.setFloat32(index * 4, component, true);
  }

  let binary = "";
  for (let start = 0; start < bytes.length; start += BASE64_CHUNK_BYTES) {
    const chunk = bytes.subarray(start, start + BASE64_CHUNK_BYTES);
    binary += Reflect.apply(String.fromCharCode, undefined, chunk);
  }
  return `{"b64":"${btoa(binary)}"}`;
}

/** Rejects half of a surrogate pair, which UTF-8 cannot represent. */
export function wellFormed(text: string, location: string): string {
  if (!text.isWellFormed()) {
    const advice = "do not split a string inside a character, or call toWellFormed()";
    throw invalid(location, "contains half of a surrogate pair", advice);
  }

  return text;
}

export function invalid(location: string, fault: string, advice: string): TypeError {
  return new TypeError(`${location || "the argument"} ${fault}: ${advice}`);
}

/** Describes a value for an error message, without its contents. */
export function describe(value: unknown): string {
  if (value === null || value === undefined || typeof value === "number") {
    return String(value);
  }

  return typeof value === "object" ? `an instance of ${typeName(value)}` : `a ${typeof value}`;
}

function typeName(value: object): string {
  return value.constructor?.name || "Object";
}

function isTypedArray(value: unknown): value is ArrayLike<unknown> {
  return ArrayBuffer.isView(value) && "length" in value;
}

/** Also accepts the objects of another realm, such as a test runner's sandbox. */
function isPlainObject(value: object): boolean {
  const prototype: unknown = Object.getPrototypeOf(value);
  return prototype === null || Object.getPrototypeOf(prototype) === null;
}

function snakeCase(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);
}
