// Shows a search request as a curl command, or as code for the Python client.

import { apiKey, collectionPath } from './api.js';
import { h } from './dom.js';
import { isObject } from './json.js';
import { button, card, copy } from './ui.js';

const shellQuote = (text) => `'${text.replaceAll("'", "'\\''")}'`;

// Both forms read the API key from the environment, so that copied code contains no secret.
function curl(collection, body) {
  return [
    `curl ${shellQuote(`${location.origin}${collectionPath(collection)}/search`)}`,
    apiKey() && '-H "Authorization: Bearer $ATOLL_KEY"',
    "-H 'Content-Type: application/json'",
    `-d ${shellQuote(JSON.stringify(body))}`,
  ].filter(Boolean).join(' \\\n  ');
}

function pythonLiteral(value) {
  if (value === null) return 'None';
  if (typeof value === 'boolean') return value ? 'True' : 'False';
  if (Array.isArray(value)) return `[${value.map(pythonLiteral).join(', ')}]`;
  if (!isObject(value)) return JSON.stringify(value);
  return `{${Object.entries(value).map(([name, item]) => `${JSON.stringify(name)}: ${pythonLiteral(item)}`).join(', ')}}`;
}

function python(collection, { all, like, ...fields }) {
  const options = Object.entries({ ...fields, all_namespaces: all }).filter(([, value]) => value !== undefined);
  return [
    'import atoll',
    '',
    `client = atoll.Client(${pythonLiteral(location.origin)})${apiKey() ? '  # Reads ATOLL_KEY.' : ''}`,
    `hits = client.collection(${pythonLiteral(collection)}).search(`,
    ...(like ? [`    like=(${pythonLiteral(like.namespace)}, ${pythonLiteral(like.key)}),`] : []),
    ...options.map(([name, value]) => `    ${name}=${pythonLiteral(value)},`),
    ')',
    'for hit in hits:',
    '    print(hit.score, hit.key, hit.value)',
  ].join('\n');
}

export function requestCard(collection, body) {
  const code = h('pre', { tabindex: 0 }, curl(collection, body));
  const copyButton = (language, generate) => button(`Copy as ${language}`, () => {
    code.textContent = generate(collection, body);
    copy(code, `Copied as ${language}`);
  });
  return card('Request', [copyButton('curl', curl), copyButton('Python', python)], code);
}
