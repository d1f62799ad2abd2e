// Builds and updates DOM nodes. Strings always become text nodes, so data is never parsed as HTML.

const SVG_TAGS = new Set(['svg', 'rect', 'path', 'line']);
const HANDLERS = ['onclick', 'onchange', 'oninput', 'onsubmit', 'onclose'];

const isPresent = (value) => value !== null && value !== undefined && value !== false;
const flatten = (children) => children.flat(Infinity).filter(isPresent);

/** Creates an element from `tag.class.class`, optional attributes, and children. */
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split('.');
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  const attributes = children[0]?.constructor === Object ? children.shift() : {};
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith('on')) element[name] = value;
    else if (isPresent(value)) setAttribute(element, name, value === true ? '' : value);
  }
  if (classes.length) element.classList.add(...classes);
  return fill(element, children);
}

/** The content security policy forbids setting the `style` attribute, but allows the style object. */
function setAttribute(element, name, value) {
  if (name === 'style') element.style.cssText = value;
  else element.setAttribute(name, value);
}

/** Replaces an element's children, and returns the element. */
export function fill(element, ...children) {
  element.replaceChildren(...flatten(children));
  return element;
}

/**
 * Updates an element's children in place, which preserves focus, selection and scroll positions.
 * A child is reused for the next new child with the same tag and `data-key`. Not for form fields.
 */
export function patch(parent, ...children) {
  const wanted = flatten(children).map((child) => (child instanceof Node ? child : new Text(child)));
  const identity = (node) => `${node.nodeName} ${node.dataset?.key ?? ''}`;
  const unused = [...parent.childNodes];
  const nodes = wanted.map((node) => {
    const index = unused.findIndex((old) => identity(old) === identity(node));
    return index < 0 ? node : update(unused.splice(index, 1)[0], node);
  });
  for (const node of unused) node.remove();
  nodes.forEach((node, index) => {
    const current = parent.childNodes[index] ?? null;
    if (current !== node) parent.insertBefore(node, current);
  });
}

function update(old, node) {
  if (old instanceof Text) {
    if (old.data !== node.data) old.data = node.data;
    return old;
  }
  for (const name of old.getAttributeNames()) {
    if (!node.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of node.attributes) {
    if (old.getAttribute(name) !== value) setAttribute(old, name, value);
  }
  for (const name of HANDLERS) old[name] = node[name];
  patch(old, [...node.childNodes]);
  return old;
}
