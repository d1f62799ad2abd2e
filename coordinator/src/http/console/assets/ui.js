// Components that several pages share.

import { fill, h } from './dom.js';
import { excerpt } from './format.js';

const TOAST_DURATION_MS = 5000;

// Stroked paths on a 24 by 24 grid.
const ICONS = {
  cluster: 'M4 4h16v6H4zM4 14h16v6H4zM8 7h.01M8 17h.01',
  rebalance: 'M4 8h15M15 4l4 4-4 4M20 16H5M9 12l-4 4 4 4',
  data: 'M4 6c0-4 16-4 16 0s-16 4-16 0v12c0 4 16 4 16 0V6M4 12c0 4 16 4 16 0',
  search: 'M4 11a7 7 0 1 0 14 0 7 7 0 1 0-14 0M16 16l5 5',
  events: 'M3 12a9 9 0 1 0 18 0 9 9 0 1 0-18 0M12 7v5l3 2',
  docs: 'M6 3h9l4 4v14H6zM10 12h5M10 16h5',
  theme: 'M20 14A8.5 8.5 0 1 1 10 4a7 7 0 0 0 10 10z',
  key: 'M3 15a5 5 0 1 0 10 0 5 5 0 1 0-10 0M12 11l8-8M16 7l3 3',
  exit: 'M10 4H5v16h5M10 12h10M16 8l4 4-4 4',
  check: 'M5 13l4 4L19 7',
  alert: 'M12 4l9 16H3zM12 10v4M12 17h.01',
  close: 'M6 6l12 12M18 6L6 18',
};

export const icon = (name) =>
  h('svg.icon', { viewBox: '0 0 24 24', 'aria-hidden': 'true' }, h('path', { d: ICONS[name] }));

/** Returns the hash address of a page. Empty parameters are omitted. */
export function href(page, params = {}) {
  const query = String(new URLSearchParams(Object.entries(params).filter(([, value]) => value)));
  return `#/${page}${query && `?${query}`}`;
}

/** Stores a page's state in the address, without reloading the page. */
export const saveAddress = (page, params) => history.replaceState(null, '', href(page, params));

export const pageHeader = (title, subtitle, ...actions) =>
  h('div.page-header', h('div', h('h1', title), h('p.muted', subtitle)), h('div.row', actions));

/** Returns a titled panel. `aside` is a note or buttons for the title's line. */
export const card = (title, aside, ...body) =>
  h('section.card', { 'aria-label': title, 'data-key': title },
    h('div.card-header', h('h2', title), h('div.row.muted', aside)), body);

/** `tone` is `good`, `warn`, `bad`, `info` or `plain`. */
export const badge = (tone, text) => h(`span.badge.${tone}`, text);

export const button = (text, onclick, style = 'default') => h(`button.${style}`, { type: 'button', onclick }, text);

let hintCount = 0;

/** Returns a labeled control. `hint` describes it, and is not a part of its name. */
export function field(text, control, hint) {
  const labeled = h('label.field', h('span', text), control);
  if (!hint) return labeled;

  const id = `hint-${++hintCount}`;
  control.setAttribute('aria-describedby', id);
  return h('div.field', labeled, h('p.muted.small', { id }, hint));
}

/** `options` maps each value to its text. */
export const select = (options, selected, onchange) =>
  h('select', { onchange }, Object.entries(options).map(([value, text]) =>
    h('option', { value, selected: value === selected }, text)));

export const stat = (name, value, note) => h('div.stat', h('dt', name), h('dd', value), h('dd.muted', note));

export const progress = (name, fraction) => h('progress', { 'aria-label': name, max: 1, value: fraction });

/** `columns` maps each heading to a function of the row. A heading that starts with `#` is numeric. */
export function table(name, columns, rows) {
  const entries = Object.entries(columns);
  const align = (heading) => (heading.startsWith('#') ? 'number' : null);
  return h('div.scroll', { tabindex: 0, role: 'group', 'aria-label': `${name} table` },
    h('table',
      h('thead', h('tr', entries.map(([heading]) =>
        h('th', { scope: 'col', class: align(heading) }, heading.replace('#', ''))))),
      h('tbody', rows.map((row) =>
        h('tr', entries.map(([heading, cell]) => h('td', { class: align(heading) }, cell(row))))))));
}

export const empty = (iconName, title, text, action) =>
  h('div.empty', icon(iconName), h('p.empty-title', title), h('p.muted', text), action);

export const loading = () =>
  h('div.loading', { role: 'status', 'aria-label': 'Loading', 'data-key': 'loading' }, h('div'), h('div'), h('div'));

export const notice = (tone, title, ...body) =>
  h(`div.notice.${tone}`, { role: tone === 'bad' ? 'alert' : null, 'data-key': 'notice' },
    icon('alert'), h('div', h('strong', title), body));

/** Shows an error, with the invalid fields and request ID of a problem document. */
export function failure(error, retry) {
  const { title = 'Invalid input', errors = [], request_id: requestId } = error.problem ?? {};
  const extra = errors.filter(({ detail }) => !error.message.includes(detail));
  return notice('bad', title,
    h('p', error.message),
    extra.map(({ pointer, detail }) => h('p', h('code', pointer), ' ', detail)),
    requestId && error.status >= 500 ? h('p', 'Request ID ', h('code', requestId)) : null,
    retry && button('Try again', retry));
}

/** Returns an entry's tags and metadata in short form. */
export function attributes({ tags, metadata }) {
  const members = Object.entries(metadata ?? {}).map(([name, value]) => `${name}: ${JSON.stringify(value)}`);
  const chips = [...(tags ?? []).map((tag) => `#${tag}`), ...members];
  return h('div.chips', chips.slice(0, 5).map((text) => h('span.chip', excerpt(text, 40))),
    chips.length > 5 && h('span.chip', `+${chips.length - 5}`));
}

let toastTimer;

export function toast(text) {
  const element = fill(document.getElementById('toast'), text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => fill(element), TOAST_DURATION_MS);
}

/** Copies an element's text, and shows `confirmation`. */
export async function copy(element, confirmation) {
  try {
    await navigator.clipboard.writeText(element.textContent);
    toast(confirmation);
  } catch {
    // The clipboard API needs HTTPS or a loopback address.
    getSelection().selectAllChildren(element);
    toast('The text is selected. Copy it with your keyboard.');
  }
}

/** Opens a modal dialog, which is removed when it closes. The browser traps and restores focus. */
export function openDialog(style, title, ...body) {
  const close = h('button.quiet', { type: 'button', 'aria-label': 'Close', onclick: () => dialog.close() }, icon('close'));
  const dialog = h(`dialog.${style}`, { 'aria-label': title }, h('div.card-header', h('h2', title), close), body);
  dialog.addEventListener('close', () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/** Resolves to true if the user confirms a destructive action. */
export function confirmAction(title, text, action) {
  return new Promise((resolve) => {
    const dialog = openDialog('modal', title, h('div.body.stack', h('p', text), h('div.row.end',
      button('Go back', () => dialog.close()), button(action, () => dialog.close('confirmed'), 'danger'))));
    dialog.onclose = () => resolve(dialog.returnValue === 'confirmed');
  });
}
