// Formats values for display. An unknown (null) value is shown as a dash.

const orDash = (format) => (value) => (value === null || value === undefined ? '–' : format(value));

export const count = orDash((value) => value.toLocaleString('en-US'));
export const percent = orDash((fraction) => `${Math.round(fraction * 100)}%`);
export const milliseconds = orDash((ms) => `${ms.toFixed(ms < 100 ? 1 : 0)} ms`);
export const time = orDash((text) => new Date(text).toLocaleString([], { dateStyle: 'medium', timeStyle: 'short' }));
export const preciseTime = (text) =>
  new Date(text).toLocaleString([], { month: 'short', day: 'numeric', hour: 'numeric', minute: '2-digit', second: '2-digit' });

/** Uses binary units and one decimal, as the command line does. */
export const bytes = orDash((value) => {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(value, 1)) / 10));
  return `${(value / 1024 ** power).toFixed(power ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
});

export const plural = (value, one, many = `${one}s`) => `${count(value)} ${value === 1 ? one : many}`;

/** Turns an identifier such as `catching-up` into `Catching up`. */
export const label = (name) => name[0].toUpperCase() + name.slice(1).replace(/[-_]/g, ' ');

export const excerpt = (text, length) => (text.length > length ? `${text.slice(0, length)}…` : text);

/** Adds up a field, or returns null if an item does not have it. */
export const total = (items, field) =>
  items.some((item) => item[field] === null) ? null : items.reduce((sum, item) => sum + item[field], 0);
