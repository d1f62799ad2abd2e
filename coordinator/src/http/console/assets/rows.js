// Reads the rows of a CSV or JSON Lines file as a stream, so that the file need not fit in memory.

import { isObject, parseExactJson } from './json.js';

export const EXTENSIONS = ['.csv', '.tsv', '.jsonl', '.ndjson', '.json', '.gz'];
const DELIMITERS = [',', ';', '\t'];
/** A longer row means a missing quote or line break, because no entry can be this large. */
const MAX_ROW_LENGTH = 16 << 20;

/**
 * Yields `{line, row}` for each row of `file`, or `{line, error}` for an invalid one. `onread` receives
 * the number of bytes read so far. Throws if the rest of the file cannot be read.
 */
export function readRows(file, onread = () => {}) {
  const name = file.name.toLowerCase().replace(/\.gz$/, '');
  if (/\.(csv|tsv)$/.test(name)) return csvRows(readLines(file, onread));
  if (/\.(jsonl|ndjson|json)$/.test(name)) return jsonRows(readLines(file, onread));
  throw new Error('Choose a CSV or JSON Lines file. Import other formats with the command atoll import.');
}

/** Yields `{line, text}`. The text keeps its line break, which can be part of a quoted CSV field. */
async function* readLines(file, onread) {
  let bytesRead = 0;
  let stream = file.stream().pipeThrough(new TransformStream({
    transform(chunk, output) {
      onread(bytesRead += chunk.length);
      output.enqueue(chunk);
    },
  }));
  if (/\.gz$/i.test(file.name)) stream = stream.pipeThrough(new DecompressionStream('gzip'));
  const reader = stream.pipeThrough(new TextDecoderStream('utf-8', { fatal: true })).getReader();

  let line = 0;
  let rest = '';
  for (;;) {
    const { done, value } = await reader.read().catch(() => {
      throw new Error(`The file is damaged or is not UTF-8 text${line ? `, after line ${line}` : ''}.`);
    });
    if (done) break;

    const texts = (rest + value).split(/(?<=\n)/);
    rest = texts.at(-1).endsWith('\n') ? '' : texts.pop();
    for (const text of texts) yield { line: ++line, text };
    if (rest.length > MAX_ROW_LENGTH) throw new Error(`Line ${line + 1} is too long. Put each row on its own line.`);
  }
  if (rest) yield { line: ++line, text: rest };
}

async function* jsonRows(lines) {
  for await (const { line, text } of lines) {
    if (!text.trim()) continue;
    if (line === 1 && text.trimStart().startsWith('[')) {
      throw new Error("The file is a JSON array. Convert it to one object per line, for example with jq -c '.[]'.");
    }

    let row;
    try {
      row = parseExactJson(text);
    } catch {
      row = null;
    }
    yield isObject(row) ? { line, row } : { line, error: 'the line is not a JSON object' };
  }
}

async function* csvRows(lines) {
  let header = null;
  for await (const { line, fields } of csvRecords(lines)) {
    if (!header) {
      // pandas writes its index as a column without a name.
      header = fields.map((name, index) => name.trim() || `column_${index + 1}`);
      const repeated = header.find((name, index) => header.indexOf(name) !== index);
      if (repeated) throw new Error(`The header has the column ${repeated} twice. Rename one of them.`);
    } else if (fields.length === header.length) {
      yield { line, row: Object.fromEntries(header.map((name, index) => [name, fields[index]]).filter(([, text]) => text)) };
    } else {
      yield { line, error: `the row has ${fields.length} fields, but the header has ${header.length}` };
    }
  }
}

/** Yields the records of RFC 4180, with the delimiter that is most frequent in the first line. */
async function* csvRecords(lines) {
  let delimiter = null;
  let record = null;
  let isQuoted = false;

  for await (const { line, text } of lines) {
    if (!record && !text.trim()) continue;
    delimiter ??= DELIMITERS.reduce((best, other) => (text.split(other).length > text.split(best).length ? other : best));
    record ??= { line, fields: [''] };

    const { fields } = record;
    for (let index = 0; index < text.length; index++) {
      const character = text[index];
      if (isQuoted && character === '"' && text[index + 1] === '"') fields[fields.length - 1] += text[index++];
      else if (character === '"' && (isQuoted || !fields.at(-1))) isQuoted = !isQuoted;
      else if (!isQuoted && character === delimiter) fields.push('');
      else if (isQuoted || !'\r\n'.includes(character)) fields[fields.length - 1] += character;
    }

    if (fields.at(-1).length > MAX_ROW_LENGTH) break;
    if (isQuoted) continue;
    yield record;
    record = null;
  }
  if (record) throw new Error(`The quoted field in line ${record.line} has no closing quote.`);
}
