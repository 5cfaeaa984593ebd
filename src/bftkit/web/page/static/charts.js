// Throughput and latency on a shared time axis, with a line and a flag for each mark.

import { byId, clock, element, number, setText } from "./dom.js";
import { MARKS } from "./marks.js";
import uPlot from "./vendor/uplot.js";

const SHORTEST_S = 20;
const AXIS_PX = 58;
const LABEL_PX = 16;
const FLAG_ROWS = [1, 0];
const FLAG_PADDING_PX = 12;
const CROWD_PX = 130;
const FLAG_ROW_PX = 23;
const FONT = "11px system-ui, sans-serif";
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

const colour = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

const CHARTS = [
  {
    id: "throughput",
    pick: (point) => point.throughput_tx_s,
    tone: "accent",
    height: 140,
    unit: "commands/s",
    scale: { range: (_, low, high) => [0, Math.max(high ?? 0, 4) * 1.08] },
  },
  {
    id: "latency",
    pick: (point) => (point.latency_ms === null ? null : Math.max(1, point.latency_ms)),
    tone: "latency",
    height: 140,
    unit: "latency, ms",
    hasTimes: true,
    // Logarithmic, because a leader change takes a hundred times as long as a typical block.
    scale: { distr: 3, range: (_, low, high) => [1, 10 ** Math.ceil(Math.log10(Math.max(high ?? 0, 100)))] },
    axis: {
      splits: (plot, _, low, high) => Array.from({ length: Math.round(Math.log10(high)) + 1 }, (_, power) => 10 ** power),
      filter: (_, splits) => splits,
    },
  },
];

export class Charts {
  #plots = [];
  #marks = [];
  #timeline = [];
  #period = [0, SHORTEST_S];
  #longest = null;

  constructor() {
    this.#plots = CHARTS.map((chart) => this.#create(chart));
    new ResizeObserver(() => requestAnimationFrame(() => this.draw())).observe(byId("flags"));
    for (const button of byId("spans").children) {
      button.addEventListener("click", () => this.#showLast(Number(button.dataset.seconds)));
    }
  }

  /** The page opens with the last minute, unless that would soon hide a mark. */
  show({ time, timeline, marks }) {
    this.#timeline = timeline;
    this.#marks = marks;
    this.#showLast(this.#longest ?? (marks.some((mark) => mark.time < time - 30) ? Infinity : 60));
  }

  #showLast(seconds) {
    this.#longest = seconds;
    for (const button of byId("spans").children) {
      button.setAttribute("aria-pressed", Number(button.dataset.seconds) === seconds);
    }
    this.draw();
  }

  draw() {
    const width = byId("flags").clientWidth;
    if (!width || !this.#timeline.length) return;
    const times = this.#timeline.map((point) => point.time);
    const start = Math.max(times[0], times.at(-1) - this.#longest);
    this.#period = [start, Math.max(times.at(-1), start + SHORTEST_S)];
    CHARTS.forEach((chart, index) => {
      const plot = this.#plots[index];
      plot.batch(() => {
        if (plot.width !== width) plot.setSize({ width, height: chart.height });
        plot.setData([times, this.#timeline.map(chart.pick)]);
      });
      this.#showReading(chart, plot);
    });
    this.#showFlags(width);
  }

  #create(chart) {
    const axis = { stroke: () => colour("soft"), font: FONT, ticks: { show: false } };
    const options = {
      width: 300,
      height: chart.height,
      padding: [8, 0, chart.hasTimes ? 0 : 14, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false, y: false }, sync: { key: "time" } },
      scales: {
        x: { range: () => this.#period },
        y: chart.scale,
      },
      axes: [
        {
          ...axis,
          show: Boolean(chart.hasTimes),
          size: 24,
          space: (plot) => (plot.width < 400 ? 60 : 90),
          grid: { show: false },
          // A label at the right edge would be cut off.
          values: (plot, times) => times.map((at) => (plot.valToPos(at, "x") > plot.width - AXIS_PX - 26 ? "" : clock(at))),
        },
        {
          ...axis,
          ...chart.axis,
          label: chart.unit,
          labelFont: FONT,
          labelSize: LABEL_PX,
          size: AXIS_PX - LABEL_PX,
          space: 26,
          grid: { stroke: () => colour("line"), width: 1 },
          values: (_, values) => values.map(compact.format),
        },
      ],
      series: [
        {},
        {
          stroke: () => colour(chart.tone),
          fill: () => `${colour(chart.tone)}1f`,
          width: 1.75,
          // Draw isolated values as points, since no line passes through them.
          points: { show: false, size: 4, fill: () => colour(chart.tone), filter: lonePoints },
        },
      ],
      hooks: {
        drawAxes: [(plot) => this.#drawMarks(plot)],
        setCursor: [(plot) => this.#showReading(chart, plot)],
      },
    };
    return new uPlot(options, [[], []], byId(`${chart.id}-plot`));
  }

  /** Show the value under the pointer, or else the newest. */
  #showReading(chart, plot) {
    const point = this.#timeline[plot.cursor.idx] ?? this.#timeline.at(-1);
    setText(byId(chart.id), number(point && chart.pick(point)));
  }

  #visibleMarks() {
    return this.#marks.filter((mark) => mark.time >= this.#period[0]);
  }

  #drawMarks(plot) {
    const { ctx, bbox } = plot;
    ctx.save();
    ctx.lineWidth = devicePixelRatio;
    for (const mark of this.#visibleMarks()) {
      const x = Math.floor(plot.valToPos(mark.time, "x", true)) + ctx.lineWidth / 2;
      ctx.strokeStyle = colour(MARKS[mark.kind].tone);
      ctx.beginPath();
      ctx.moveTo(x, 0);
      ctx.lineTo(x, plot.axes[0].show ? bbox.top + bbox.height : ctx.canvas.height);
      ctx.stroke();
    }
    ctx.restore();
  }

  #showFlags(width) {
    const [start, end] = this.#period;
    const { ctx } = this.#plots[0];
    ctx.save();
    ctx.font = `600 12px ${getComputedStyle(byId("flags")).fontFamily}`;
    const poles = this.#visibleMarks().map((mark) => ({
      mark,
      x: Math.floor(AXIS_PX + ((mark.time - start) / (end - start)) * (width - AXIS_PX)),
    }));
    const flags = arrangeFlags(poles, width, (text) => Math.ceil(ctx.measureText(text).width) + FLAG_PADDING_PX);
    ctx.restore();
    const parts = flags.flatMap(({ mark, x, text, left, size, row }) => {
      const [flag, pole] = [element("span", "", text), element("i")];
      flag.dataset.tone = pole.dataset.tone = MARKS[mark.kind].tone;
      flag.title = mark.title;
      Object.assign(flag.style, { left: `${left}px`, width: `${size}px`, top: `${row * FLAG_ROW_PX}px` });
      Object.assign(pole.style, { left: `${x}px`, top: `${row * FLAG_ROW_PX + 4}px` });
      return [flag, pole];
    });
    byId("flags").replaceChildren(...parts);
  }
}

/** Place a flag beside each pole. Where labels do not fit, nearby flags show only their symbols. */
function arrangeFlags(poles, width, sizeOf) {
  const place = (isBrief) => {
    const flags = [];
    const homeless = [];
    for (const { mark, x } of poles) {
      const text = isBrief(x) ? MARKS[mark.kind].sign : `${MARKS[mark.kind].sign} ${mark.title}`;
      const size = sizeOf(text);
      const isFree = ({ left, row }) =>
        left >= 0 &&
        left + size <= width &&
        flags.every((other) => other.row !== row || left > other.left + other.size + 2 || left + size < other.left - 2);
      const spot = [x - size + 1, x].flatMap((left) => FLAG_ROWS.map((row) => ({ left, row }))).find(isFree);
      if (spot) flags.push({ mark, x, text, size, ...spot });
      else homeless.push(x);
    }
    return { flags, homeless };
  };
  const { homeless } = place(() => false);
  return place((x) => homeless.some((crowded) => Math.abs(x - crowded) < CROWD_PX)).flags;
}

function lonePoints(plot, series) {
  const values = plot.data[series];
  return [...values.keys()].filter((at) => values[at] != null && values[at - 1] == null && values[at + 1] == null);
}
