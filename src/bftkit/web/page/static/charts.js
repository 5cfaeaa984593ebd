// Throughput and latency on one axis of time, with a line and a flag for each mark.

import { byId, clock, element, number, setText } from "./dom.js";
import { MARKS } from "./marks.js";
import uPlot from "./vendor/uplot.js";

const SHORTEST_S = 40;
const AXIS_PX = 58;
const LABEL_PX = 16;
const FLAG_ROWS = 2;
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
    // Logarithmic: a change of the leader takes a hundred times as long as a usual block.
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
  #longest = Infinity;

  constructor() {
    this.#plots = CHARTS.map((chart) => this.#create(chart));
    new ResizeObserver(() => requestAnimationFrame(() => this.draw())).observe(byId("flags"));
    const buttons = [...byId("spans").children];
    for (const button of buttons) {
      button.addEventListener("click", () => {
        for (const each of buttons) each.setAttribute("aria-pressed", each === button);
        this.#longest = Number(button.dataset.seconds);
        this.draw();
      });
    }
  }

  show({ timeline, marks }) {
    this.#timeline = timeline;
    this.#marks = marks;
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
    this.#placeFlags(width);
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
          space: 90,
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
          // A value between two gaps has no line to be seen by.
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

  /** Give each mark a flag in a row that has room. If the words do not all fit, the flags show only signs. */
  #placeFlags(width) {
    const [start, end] = this.#period;
    const place = (textOf) => {
      byId("flags").replaceChildren();
      const taken = Array.from({ length: FLAG_ROWS }, () => []);
      return this.#visibleMarks().map((mark) => {
        const x = Math.floor(AXIS_PX + ((mark.time - start) / (end - start)) * (width - AXIS_PX));
        const [flag, pole] = [element("span", "", textOf(mark)), element("i")];
        flag.dataset.tone = pole.dataset.tone = MARKS[mark.kind].tone;
        flag.title = mark.title;
        byId("flags").append(flag);
        const size = flag.offsetWidth;
        const spots = [x - size + 1, x].flatMap((left) => taken.map((_, row) => ({ left, row })).reverse());
        const isFree = ({ left, row }) =>
          left >= 0 && left + size <= width && taken[row].every(([from, to]) => left > to + 2 || left + size < from - 2);
        const spot = spots.find(isFree);
        if (!spot) {
          flag.remove();
          return false;
        }
        taken[spot.row].push([spot.left, spot.left + size]);
        flag.style.left = `${spot.left}px`;
        pole.style.left = `${x}px`;
        flag.style.top = `${spot.row * FLAG_ROW_PX}px`;
        pole.style.top = `${spot.row * FLAG_ROW_PX + 4}px`;
        byId("flags").append(pole);
        return true;
      });
    };
    const signOf = (mark) => MARKS[mark.kind].sign;
    if (place((mark) => `${signOf(mark)} ${mark.title}`).includes(false)) place(signOf);
  }
}

function lonePoints(plot, series) {
  const values = plot.data[series];
  return [...values.keys()].filter((at) => values[at] != null && values[at - 1] == null && values[at + 1] == null);
}
