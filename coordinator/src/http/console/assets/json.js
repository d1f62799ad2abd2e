// JSON parsing that preserves numbers which a double cannot hold, such as 64-bit IDs in metadata.

/** Whether this browser can preserve the source text of a number. */
export const preservesNumbers = typeof JSON.rawJSON === 'function';

function parse(text, needsSource) {
  if (!preservesNumbers) return JSON.parse(text);
  return JSON.parse(text, (_, value, { source }) =>
    typeof value === 'number' && needsSource(value, source) ? JSON.rawJSON(source) : value);
}

/** Parses JSON for display. Large integers become raw values, which `JSON.stringify` prints exactly. */
export const parseJson = (text) =>
  parse(text, (value, source) => !Number.isSafeInteger(value) && /^-?\d+$/.test(source));

/** Parses JSON that is sent back. `JSON.stringify` reproduces every number as it was written. */
export const parseExactJson = (text) => parse(text, (value, source) => String(value) !== source);

export const isObject = (value) =>
  value !== null && typeof value === 'object' && !Array.isArray(value) && !JSON.isRawJSON?.(value);
