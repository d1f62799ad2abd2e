// The form that imports a file: it previews the rows, lets the user map the columns, and shows the progress.

import { latestOnly } from './api.js';
import { fill, h, patch } from './dom.js';
import { openForm, showField } from './form.js';
import { count, excerpt, plural } from './format.js';
import { EXTENSIONS, readRows } from './rows.js';
import { button, failure, field, notice, progress, select, table, toast } from './ui.js';
import { upload } from './upload.js';

const SAMPLED_ROWS = 100;
const PREVIEW_ROWS = 3;
const PREVIEW_COLUMNS = 8;
/** The column names that select each field, in order of preference. */
const USUAL_COLUMNS = {
  key: ['key', 'id', '_id', 'uuid'],
  value: ['value', 'text', 'content', 'page_content', 'document', 'body'],
  vector: ['vector', 'embedding', 'embeddings'],
  namespace: ['namespace'],
};

async function sampleRows(file) {
  const rows = [];
  let firstError = null;
  let seen = 0;
  for await (const { line, row, error } of readRows(file)) {
    if (row) rows.push(row);
    else firstError ??= `In line ${line}, ${error}.`;
    if (++seen === SAMPLED_ROWS) break;
  }
  if (!rows.length) throw new Error(firstError ?? 'The file has no rows.');
  return rows;
}

/** Returns the fields that map the columns of `rows`, and a function that validates and returns the mapping. */
function mappingFields(collection, rows, namespace) {
  const columns = [...new Set(rows.flatMap(Object.keys))];
  const columnSelect = (name, none, onchange) => {
    const matches = USUAL_COLUMNS[name].flatMap((usual) => columns.filter((column) => column.toLowerCase() === usual));
    const element = select({ '': none }, null, onchange);
    element.append(...columns.map((column) => h('option', { value: column, selected: column === matches[0] }, column)));
    return element;
  };

  const key = columnSelect('key', 'File name and line number');
  const value = columnSelect('value', 'None');
  const vector = columnSelect('vector', collection.embedder ? `Computed by ${collection.embedder}` : 'None');
  const namespaceColumn = columnSelect('namespace', 'One for all rows', update);
  const defaultNamespace = h('input', { required: true, value: namespace || 'default' });
  const namespaceField = field('Namespace', defaultNamespace);

  function update() {
    showField(namespaceField, !namespaceColumn.value);
  }

  function mapping() {
    const vectorColumn = collection.dimensions ? vector.value : '';
    const findsText = collection.embedder || collection.text_index;
    if (!vectorColumn && !(findsText && value.value) && (findsText || collection.dimensions)) {
      throw new Error(`No search could find these entries. Choose the ${findsText ? 'text' : 'vector'} column.`);
    }
    return {
      key: key.value, value: value.value, vector: vectorColumn, namespace: namespaceColumn.value,
      defaultNamespace: defaultNamespace.value,
    };
  }

  update();
  const element = h('div.stack',
    preview(columns.slice(0, PREVIEW_COLUMNS), rows.slice(0, PREVIEW_ROWS)),
    h('div.fields', field('Key column', key), field('Text column', value), collection.dimensions && field('Vector column', vector)),
    h('div.fields', field('Namespace column', namespaceColumn), namespaceField),
    h('p.muted.small', 'The other columns become metadata. A row replaces the stored entry with the same namespace and key.'));
  return { element, mapping };
}

function preview(columns, rows) {
  const cell = (value) => excerpt(typeof value === 'string' ? value : JSON.stringify(value) ?? '', 32);
  // The space keeps the order of numeric names, and keeps a leading # as text.
  const cells = Object.fromEntries(columns.map((column) => [` ${column}`, (row) => cell(row[column])]));
  return h('div.card.preview', table('First rows', cells, rows));
}

function reportView({ written, failed, failures }) {
  const title = `${plural(written, 'entry', 'entries')} imported, ${plural(failed, 'row')} rejected`;
  return notice('warn', title,
    failures.toSorted((a, b) => a.line - b.line).map(({ line, reason }) => h('p', `Line ${line}: ${reason}`)),
    failed > failures.length && h('p', `${count(failed - failures.length)} more were rejected.`));
}

/** Opens the form. `onchange` is called after each attempt, which may have written entries. */
export function openImport(collection, namespace, onchange) {
  const latest = latestOnly();
  const input = h('input', { type: 'file', required: true, accept: EXTENSIONS.join(), onchange: chooseFile });
  const mappingView = h('div.stack');
  const status = h('div.stack', { role: 'status' });
  let fields = null;
  let running = null;

  function chooseFile() {
    fields = null;
    fill(status);
    fill(mappingView);
    if (!input.files.length) return;

    latest(sampleRows(input.files[0]), (rows) => {
      fields = mappingFields(collection, rows, namespace);
      fill(mappingView, fields.element);
    }, (error) => fill(mappingView, failure(error)));
  }

  async function submit() {
    if (!fields) return;
    const [file] = input.files;
    const mapping = fields.mapping();
    const report = { written: 0, failed: 0, failures: [], bytesRead: 0, isComplete: false };
    const onprogress = () => patch(status, progress('Import progress', report.bytesRead / file.size),
      h('div.row', h('span.grow', `${plural(report.written, 'entry', 'entries')} imported. Keep this tab open.`),
        button('Stop', () => running.abort())));

    running = new AbortController();
    input.disabled = true;
    onprogress();
    try {
      await upload({ collection, file, mapping, report, signal: running.signal, onprogress });
    } finally {
      input.disabled = false;
      showResult(report);
      onchange();
    }
  }

  function showResult(report) {
    const imported = `${plural(report.written, 'entry', 'entries')} imported`;
    if (report.isComplete && !report.failed) dialog.close();
    if (!dialog.open) return toast(report.isComplete && !report.failed ? imported : `The import is incomplete: ${imported}`);

    fill(status, reportView(report),
      !report.isComplete && h('p', 'The import stopped before the end of the file. You can safely import the file again.'));
  }

  const dialog = openForm({
    title: `Import into ${collection.name}`,
    action: 'Import',
    dismiss: 'Close',
    width: 'modal.wide',
    submit,
    fields: [
      field('File', input, ['CSV with a header, or JSON Lines, optionally compressed with gzip. For Parquet, documents, ',
        'PostgreSQL tables and very large files, use ', h('code', 'atoll import'), '.']),
      mappingView,
      status,
    ],
  });
  dialog.addEventListener('close', () => running?.abort());
}
