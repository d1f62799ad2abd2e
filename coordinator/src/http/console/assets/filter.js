// The filter builder of the Data and Search pages. An entry must satisfy all conditions.

import { fill, h } from './dom.js';
import { isObject, parseExactJson } from './json.js';
import { field, icon, select } from './ui.js';

const OPERATORS = {
  eq: '=', ne: '≠', gt: '>', gte: '≥', lt: '<', lte: '≤', prefix: 'starts with', contains: 'contains', exists: 'exists',
};
const RANGE_OPERATORS = ['gt', 'gte', 'lt', 'lte'];
const FIELDS = ['key', 'value', 'tags', 'metadata.', 'created_at', 'updated_at'];

function parseOr(text, fallback) {
  try {
    return parseExactJson(text);
  } catch {
    return fallback;
  }
}

/** Metadata is compared by type: `3` is a number, and `"3"` and `three` are strings. */
function toClause([name, operator, text]) {
  if (operator === 'exists') return { field: name, exists: true };
  const isTyped = name.startsWith('metadata.') && !['prefix', 'contains'].includes(operator);
  const parsed = isTyped ? parseOr(text, text) : text;
  const value = isObject(parsed) || Array.isArray(parsed) ? text : parsed;
  return RANGE_OPERATORS.includes(operator)
    ? { field: name, range: { [operator]: value } }
    : { field: name, [operator]: value };
}

const isCondition = (item) =>
  Array.isArray(item) && item.length === 3 && item.every((part) => typeof part === 'string') && item[1] in OPERATORS;

/** Returns the builder's form, its API filter, and its text for the address, which `saved` restores. */
export function filterBuilder(saved, onchange) {
  let conditions = [parseOr(saved, [])].flat().filter(isCondition);
  const name = h('input', { list: 'filter-fields', required: true, placeholder: 'key, tags or metadata.name' });
  const operator = select(OPERATORS);
  const value = h('input');
  const chips = h('div.chips.full');

  function render() {
    fill(chips, conditions.map((condition) => {
      const text = `${condition[0]} ${OPERATORS[condition[1]]} ${condition[2]}`.trim();
      const onclick = () => change(conditions.filter((other) => other !== condition));
      return h('button.condition', { type: 'button', 'aria-label': `Remove filter ${text}`, onclick }, text, icon('close'));
    }));
  }

  function change(next) {
    conditions = next;
    render();
    name.focus();
    onchange();
  }

  function onsubmit(event) {
    event.preventDefault();
    const condition = [name.value.trim(), operator.value, operator.value === 'exists' ? '' : value.value];
    element.reset();
    change([...conditions, condition]);
  }

  const element = h('form.toolbar.filter', { onsubmit, 'aria-label': 'Filter' },
    field('Filter field', name), field('Operator', operator), field('Filter value', value), h('button', 'Add filter'),
    h('datalist', { id: 'filter-fields' }, FIELDS.map((option) => h('option', { value: option }))), chips);
  render();
  return {
    element,
    filter: () => (conditions.length ? { must: conditions.map(toClause) } : undefined),
    text: () => (conditions.length ? JSON.stringify(conditions) : ''),
  };
}
