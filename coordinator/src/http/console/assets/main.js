// The console's entry point: navigation, hash routes, the theme and sign-in.

import { apiKey, detectAccess, setApiKey } from './api.js';
import { clusterPage } from './cluster.js';
import { dataPage } from './data.js';
import { fill, h, patch } from './dom.js';
import { eventsPage } from './events.js';
import { keysPage } from './keys.js';
import { rebalancePage } from './rebalance.js';
import { searchPage } from './search.js';
import { button, empty, failure, field, href, icon, loading, notice, pageHeader } from './ui.js';

const PAGES = new Map([
  ['cluster', { title: 'Cluster', render: clusterPage, needsAdmin: true }],
  ['events', { title: 'Events', render: eventsPage, needsAdmin: true }],
  ['rebalance', { title: 'Rebalance', render: rebalancePage, needsAdmin: true }],
  ['data', { title: 'Data', render: dataPage }],
  ['search', { title: 'Search', render: searchPage }],
  ['keys', { title: 'Keys', iconName: 'key', render: keysPage, needsAdmin: true }],
]);
const THEME_ITEM = 'atoll.theme';

const main = document.getElementById('main');
const systemDark = matchMedia('(prefers-color-scheme: dark)');

/** The API key's privileges, or null until they are known. */
let access = null;
let pageLifetime = new AbortController();

/** Ends the current page, and returns the next page's root and abort signal. */
function openPage() {
  pageLifetime.abort();
  pageLifetime = new AbortController();
  for (const dialog of document.querySelectorAll('dialog')) dialog.close();
  const root = h('div.page', loading());
  fill(main, root);
  return { root, signal: pageLifetime.signal };
}

async function route() {
  const { root, signal } = openPage();
  try {
    const detected = access ?? await detectAccess();
    if (signal.aborted) return;
    access = detected;
    const [, path, query] = location.hash.match(/^#?\/?([^?]*)\??(.*)$/);
    const name = path || (access.admin ? 'cluster' : 'data');
    const page = PAGES.get(name);
    renderSidebar(name);
    document.title = `${page?.title ?? 'Page not found'} · Atoll`;
    if (!page) {
      showUnavailable(root, 'Page not found', 'alert', 'This address is not a page', 'Check the link for typing errors.');
    } else if (page.needsAdmin && !access.admin) {
      showUnavailable(root, page.title, 'key', 'This page needs an admin key', 'Your key can browse and search data.');
    } else {
      await page.render({ root, signal, access, params: Object.fromEntries(new URLSearchParams(query)) });
    }
  } catch (error) {
    fill(root, pageHeader('Failed to load the page'), failure(error, route));
  }
}

function showUnavailable(root, heading, ...explanation) {
  fill(root, pageHeader(heading), h('div.card', empty(...explanation, h('a', { href: href('data') }, 'Browse data'))));
}

function showSignIn() {
  const wasRejected = Boolean(apiKey());
  setApiKey(null);
  access = null;
  renderSidebar();
  document.title = 'Sign in · Atoll';
  // The pattern excludes characters that a header cannot contain.
  const input = h('input', { type: 'password', required: true, pattern: '\\s*[!-~]+\\s*', placeholder: 'atoll_…' });
  const onsubmit = (event) => {
    event.preventDefault();
    setApiKey(input.value.trim());
    route();
  };
  fill(openPage().root, h('form.card.body.stack.sign-in', { onsubmit },
    h('div', h('h1', 'Sign in'), h('p.muted', 'This cluster requires an API key.')),
    wasRejected && notice('bad', 'The key was rejected', h('p', 'It is unknown, revoked or expired.')),
    field('API key', input),
    h('button.primary', 'Sign in'),
    h('p.muted', 'The key stays in this tab. An admin can create one with ', h('code', 'atoll key create'), '.')));
  input.focus();
}

function signOut() {
  setApiKey(null);
  showSignIn();
}

function describeAccess() {
  if (!apiKey()) return 'No API key required';
  if (access.admin) return 'Admin key';
  return `${access.write ? 'Write' : 'Read-only'} key${access.allNamespaces ? '' : ', some namespaces'}`;
}

function renderSidebar(current) {
  patch(document.getElementById('pages'), access && [...PAGES].map(([name, { title, iconName = name }]) =>
    h('a', { href: href(name), 'aria-current': name === current ? 'page' : null }, icon(iconName), title)));
  renderTools();
}

function renderTools() {
  patch(document.getElementById('tools'),
    h('a', { href: '/docs' }, icon('docs'), 'API reference'),
    button([icon('theme'), 'Switch theme'], switchTheme),
    access && apiKey() && button([icon('exit'), 'Sign out'], signOut),
    access && h('p', describeAccess()));
}

function applyTheme() {
  document.documentElement.dataset.theme = localStorage.getItem(THEME_ITEM) ?? (systemDark.matches ? 'dark' : 'light');
}

function switchTheme() {
  localStorage.setItem(THEME_ITEM, document.documentElement.dataset.theme === 'dark' ? 'light' : 'dark');
  applyTheme();
}

systemDark.addEventListener('change', applyTheme);
document.getElementById('skip').onclick = () => main.focus();
addEventListener('unauthenticated', showSignIn);
addEventListener('keychange', renderTools);
addEventListener('hashchange', () => {
  main.focus();
  route();
});
applyTheme();
renderSidebar();
route();
