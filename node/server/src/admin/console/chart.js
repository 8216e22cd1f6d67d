// A chart of a time series, drawn by uPlot. All charts share one cursor, and their legends show the values under it.

import { Component, createRef } from "./vendor/preact.mjs";
import { clock } from "./format.js";
import { card, html } from "./widgets.js";

const HEIGHT_PIXELS = 124;
const SPAN_SECONDS_MIN = 120;
const TICK_SECONDS = [60, 120, 300, 600, 900, 1800];

const style = property => getComputedStyle(document.documentElement).getPropertyValue(property);
const color = (name, alpha = "") => () => style(`--${name}`) + alpha;

/** Returns the times and one column for each line. An interval without a point becomes a gap. */
function columns({ points = [], interval }, lines) {
  const [rows, step] = [[], parseFloat(interval)];
  for (const point of points) {
    const [time, previous] = [Date.parse(point.time) / 1000, rows.at(-1)?.time];
    if (time - previous > 1.5 * step) rows.push({ time: previous + step });
    rows.push({ time, point });
  }
  const value = (point, { field, isOptional }) =>
    !point || (isOptional && !(field in point)) ? null : Number(point[field] ?? 0);
  return [rows.map(row => row.time), ...lines.map(line => rows.map(row => value(row.point, line)))];
}

/** Draws `lines` of a `series`. The vertical axis reaches at least `floor`, and `format` labels it. */
export class Chart extends Component {
  element = createRef();

  componentDidMount() {
    const { lines, format, floor = 1 } = this.props;
    const axis = { stroke: color("quiet"), font: `11px ${style("font-family")}`, ticks: { show: false } };
    const times = (_, ticks) => ticks.map(it => clock(it * 1000, "short"));
    const grid = { stroke: color("line"), width: 1 };
    const options = {
      ...this.size(),
      padding: [8, 20, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "time" } },
      scales: {
        x: { range: ({ data: [times] }) => [Math.min(times[0], times.at(-1) - SPAN_SECONDS_MIN), times.at(-1)] },
        y: { range: (_, _min, max) => [0, Math.max(floor, max * 1.1)] },
      },
      axes: [
        { ...axis, size: 24, space: 48, incrs: TICK_SECONDS, grid: { show: false }, values: times },
        { ...axis, size: 60, space: 22, grid, values: (_, ticks) => ticks.map(it => format(it)) },
      ],
      series: [{}, ...lines.map(line => ({
        stroke: color(line.color),
        fill: color(line.color, "14"),
        width: 1.5,
        points: { show: false, size: 4, fill: color(line.color), filter: isolatedPoints },
      }))],
      hooks: { setCursor: [({ cursor }) => cursor.idx !== this.state.index && this.setState({ index: cursor.idx })] },
    };
    this.plot = new uPlot(options, this.data, this.element.current);
    this.observer = new ResizeObserver(() => this.plot.setSize(this.size()));
    this.observer.observe(this.element.current);
    this.scheme = matchMedia("(prefers-color-scheme: dark)");
    this.scheme.onchange = () => this.plot.redraw();
  }

  componentDidUpdate() {
    if (this.plot.data !== this.data) this.plot.setData(this.data);
  }

  componentWillUnmount() {
    this.scheme.onchange = null;
    this.observer.disconnect();
    this.plot.destroy();
  }

  size() {
    return { width: this.element.current.clientWidth, height: HEIGHT_PIXELS };
  }

  render({ title, hint, series, lines, format }, { index }) {
    if (series !== this.series) [this.series, this.data] = [series, columns(series, lines)];
    const [time, ...values] = this.data.map(column => column.at(index ?? -1));
    const legend = lines.map((line, at) => html`
      <li style=${{ "--swatch": `var(--${line.color})` }}>
        ${line.label} <b>${values[at] == null ? "–" : format(values[at])}</b>
      </li>`);
    return card(title, index == null ? hint : clock(time * 1000), html`
      <div class="plot" ref=${this.element} role="img" aria-label="${title} over time" />
      <ul class="legend">${legend}</ul>`);
  }
}

/** Returns the indexes of the values between two gaps, which no line shows. */
function isolatedPoints(plot, line) {
  const values = plot.data[line];
  return [...values.keys()].filter(at => values[at] != null && values[at - 1] == null && values[at + 1] == null);
}
