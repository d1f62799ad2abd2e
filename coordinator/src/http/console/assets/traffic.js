// The charts of the last minutes' requests, errors and latency.

import { h } from './dom.js';
import { count, label, milliseconds, plural } from './format.js';
import { card, notice } from './ui.js';

const OPERATIONS = ['search', 'read', 'write'];
const HEIGHT = 100;

const sum = (values) => values.reduce((total, value) => total + value, 0);

/** Returns the smallest of 1, 2, 5, 10, 20, … (or their fractions) that is at least `value`. */
function axisMaximum(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return Number(([1, 2, 5, 10].find((factor) => factor * power >= value) * power).toPrecision(1));
}

/** `series` are `{name, values}`. Returns the shapes of stacked bars, and the top of their axis. */
function bars(series, minimum) {
  const stackedTo = (end, index) => sum(series.slice(0, end).map(({ values }) => values[index]));
  const maximum = axisMaximum(Math.max(minimum, ...series[0].values.map((_, index) => stackedTo(series.length, index))));
  const shapes = series.map(({ name, values }, position) => h(`path.bars.${name}`, {
    d: values.map((value, index) => {
      const [bottom, top] = [position, position + 1].map((end) => HEIGHT * (1 - stackedTo(end, index) / maximum));
      return value ? `M${index + 0.1} ${bottom}V${Math.min(top, bottom - 2)}h0.8V${bottom}z` : '';
    }).join(''),
  }));
  return { shapes, maximum };
}

/** Like `bars`, for lines. A null value leaves a gap, and a value between gaps is a dot. */
function lines(series, minimum) {
  const maximum = axisMaximum(Math.max(minimum, ...series.flatMap(({ values }) => values)));
  const shapes = series.map(({ name, values }) => h(`path.line.${name}`, {
    d: values.map((value, index) => {
      const point = `${index + 0.5} ${HEIGHT * (1 - value / maximum)}`;
      if (value === null) return '';
      return (values[index - 1] ?? null) === null ? `M${point}h0.01` : `L${point}`;
    }).join(''),
  }));
  return { shapes, maximum };
}

export function trafficCard(traffic) {
  const { interval_seconds: seconds, unresponsive_coordinators: missing } = traffic;
  const { length } = traffic.search.intervals;
  const minutes = Math.round((length * seconds) / 60);
  const total = (field) => sum(OPERATIONS.map((name) => traffic[name].total[field]));
  const series = (read) => OPERATIONS.map((name) => ({ name, values: traffic[name].intervals.map(read) }));
  const legend = (describe) => OPERATIONS.map((name) =>
    h(`li.legend.${name}`, h('span.grow', label(name)), h('span.number', describe(traffic[name].total))));

  const chart = (title, headline, { shapes, maximum }, unit, items) => h('section.chart', { 'aria-label': title },
    h('div.row', h('h3.grow', title), h('strong', headline)),
    h('p.muted.small', `${count(maximum)} ${unit}`),
    h('svg', { viewBox: `0 0 ${length} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' }, shapes),
    h('div.axis.muted.small', h('span', `${minutes} minutes ago`), h('span', 'Now')),
    h('ul.small', items));

  const errorShare = total('errors') ? ` (${((100 * total('errors')) / total('requests')).toPrecision(3)}%)` : '';
  const errors = ({ errors: failed, client_errors: invalid }) =>
    [invalid > 0 && h('span.muted', `${plural(invalid, 'client error')} · `), plural(failed, 'error')];
  const latency = ({ p50_ms: median, p99_ms: tail }) =>
    [median !== null && h('span.muted', `median ${milliseconds(median)} · `), milliseconds(tail)];

  return card('Traffic', `Last ${minutes} minutes, all coordinators`, h('div.body.stack',
    missing.length > 0 && notice('warn', 'The figures are incomplete', h('p', `No response from coordinator ${missing.join(', ')}.`)),
    h('div.charts',
      chart('Requests', count(total('requests')), bars(series(({ requests }) => requests / seconds), 1), 'per second',
        legend(({ requests }) => count(requests))),
      chart('Errors (429 and 5xx)', h(total('errors') ? 'span.tinted.bad' : 'span', `${count(total('errors'))}${errorShare}`),
        bars(series((figures) => figures.errors), 5), `in ${seconds} s`, legend(errors)),
      chart('Latency (99th percentile)', null, lines(series((figures) => figures.p99_ms), 10), 'ms', legend(latency)))));
}
