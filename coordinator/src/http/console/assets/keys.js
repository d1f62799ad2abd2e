// The Keys page: lists, creates and revokes API keys.

import { apiKey, get, post, request, setApiKey } from './api.js';
import { fill, h, patch } from './dom.js';
import { openForm, showField } from './form.js';
import { count, label, plural, time } from './format.js';
import { badge, button, card, copy, empty, field, notice, pageHeader, select, table, toast } from './ui.js';

const PATH = '/v1/admin/keys';
const MAX_LISTED_KEYS = 100;
const DAY_SECONDS = 86_400;
const ACCESS_LEVELS = { read: 'Read: search and read entries', write: 'Write: also change entries', admin: 'Admin: everything' };
const LIFETIMES = { 1: 'In 1 day', 30: 'In 30 days', 90: 'In 90 days', 365: 'In 1 year', '': 'Never' };

const isInUse = ({ id }) => Boolean(apiKey()?.startsWith(`atoll_${id}_`));

export async function keysPage({ root }) {
  let { keys } = await get(PATH);
  const secretView = h('div.stack');
  const total = h('span');
  const list = h('div', { tabindex: -1 });
  const search = h('input', { type: 'search', 'aria-label': 'Find keys', placeholder: 'Name, ID or namespace', oninput: render });

  function render() {
    const text = search.value.trim().toLowerCase();
    const matches = keys.filter((key) => [key.name, key.id, ...key.namespaces].join('\n').toLowerCase().includes(text));
    search.hidden = !keys.length;
    fill(total, plural(keys.length, 'key'));
    patch(list, keys.length
      ? keysTable(matches.toReversed(), (key) => openRevoke(key, keys.length === 1, onrevoke))
      : empty('key', 'This cluster has no API keys', 'Every client that can reach it has full access. Create a key to require one.'));
  }

  function oncreate({ key: secret, ...key }) {
    // The first key turns authentication on, which would otherwise sign this tab out.
    if (!keys.length) setApiKey(secret);
    keys = [...keys, key];
    render();
    fill(secretView, secretCard(key, secret)).querySelector('button').focus();
  }

  function onrevoke(key, remaining) {
    keys = remaining;
    fill(secretView);
    render();
    list.focus();
    if (!isInUse(key)) return;
    setApiKey(null);
    if (keys.length) dispatchEvent(new Event('unauthenticated'));
  }

  fill(root,
    pageHeader('Keys', 'Control who can read, write and administer.', button('New key', () => openNewKey(!keys.length, oncreate), 'primary')),
    secretView, card('API keys', [total, search], list));
  render();
}

function keysTable(keys, revoke) {
  const expiry = (key) => (key.expired ? badge('bad', 'Expired') : key.expires_at ? time(key.expires_at) : 'Never');
  return [
    table('API keys', {
      Name: (key) => h('div.key', h('div.row', h('strong', key.name), isInUse(key) && badge('info', 'This tab')), h('code.muted', key.id)),
      Access: (key) => label(key.access),
      Namespaces: ({ namespaces }) => (namespaces.length ? h('div.chips', namespaces.map((name) => h('span.chip', name))) : 'All'),
      'Rate limit': ({ rate_limit: limit }) => (limit ? `${count(limit.requests_per_second)} per second` : 'Default'),
      Created: (key) => time(key.created_at),
      Expires: expiry,
      '#Action': (key) => h('button.danger', { type: 'button', 'aria-label': `Revoke ${key.name}`, onclick: () => revoke(key) }, 'Revoke'),
    }, keys.slice(0, MAX_LISTED_KEYS)),
    !keys.length && h('p.body.muted', 'No key matches.'),
    keys.length > MAX_LISTED_KEYS && h('p.card-footer.muted', `These are the newest ${MAX_LISTED_KEYS} of ${count(keys.length)} keys.`),
  ];
}

function secretCard({ name }, secret) {
  const code = h('code.secret', secret);
  return card('New key', button('Copy key', () => copy(code, 'Key copied'), 'primary'), h('div.body.stack',
    h('p', 'Copy the key ', h('strong', name), ' now. The cluster stores only its hash, so it cannot be shown again.'), code));
}

function openNewKey(isFirst, oncreate) {
  const name = h('input', { required: true, autocomplete: 'off' });
  const access = select(isFirst ? { admin: ACCESS_LEVELS.admin } : ACCESS_LEVELS, null, update);
  const namespaces = h('textarea.mono', { rows: 3, spellcheck: 'false', placeholder: 'team-a:*' });
  const lifetime = select(isFirst ? { '': 'Never' } : LIFETIMES, '');
  const rate = h('input', { type: 'number', min: 1, placeholder: 'Default' });
  const namespacesField = field('Namespaces', namespaces, 'One per line. A final * matches any text. Leave it empty for all namespaces.');
  const rateField = field('Requests per second', rate);

  function update() {
    for (const element of [namespacesField, rateField]) showField(element, access.value !== 'admin');
  }

  async function submit(dialog) {
    const limits = access.value !== 'admin' && {
      namespaces: namespaces.value.split('\n').map((line) => line.trim()).filter(Boolean),
      rate_limit: rate.value ? { requests_per_second: Number(rate.value) } : undefined,
    };
    const expiry = lifetime.value && { expires_in_seconds: lifetime.value * DAY_SECONDS };
    const created = await post(PATH, { name: name.value.trim(), access: access.value, ...limits, ...expiry });
    dialog.close();
    oncreate(created);
  }

  update();
  openForm({
    title: 'New key',
    action: 'Create key',
    submit,
    fields: [
      isFirst && notice('warn', 'The first key turns authentication on',
        h('p', 'Every client needs a key from then on. This tab signs in with the new key.')),
      field('Name', name), field('Access', access), namespacesField, h('div.fields', field('Expires', lifetime), rateField),
    ],
  });
}

function openRevoke(key, isLast, onrevoke) {
  async function submit(dialog) {
    const { keys } = await request('DELETE', `${PATH}/${key.id}${isLast ? '?open=true' : ''}`);
    dialog.close();
    toast('Key revoked');
    onrevoke(key, keys);
  }

  openForm({
    title: `Revoke ${key.name}?`,
    action: 'Revoke key',
    style: 'danger',
    submit,
    fields: isLast
      ? notice('warn', 'Revoking the last key turns authentication off', h('p', 'A coordinator on loopback or with ',
        h('code', 'server.insecure'), ' then serves every client. Any other coordinator rejects all requests.'))
      : h('p', 'Clients that use this key lose access at once.', isInUse(key) && ' This tab uses it, and will be signed out.'),
  });
}
