// Lines over time, as a chart and as a sparkline in a table.

import { count, moment } from "./figures.js";
import { draw, make, setText } from "./dom.js";

/** @import { Values } from "./api.js" */
/**
 * What a chart shows. All lines have a value for each step.
 * @typedef {{start: string, step: number, lines: Record<string, Values>, selected: string}} Data
 */

const HEIGHT = 132;
/** The room for the times below the lines. */
const BELOW = 20;
const ABOVE = 6;
/** Charts of up to this period show times with seconds. */
const SHORT_SECONDS = 300;

/**
 * Returns the path of a line. It has a gap where nothing is known.
 * @param {Values} values
 * @param {number} most
 * @param {number} width
 * @param {number} height
 */
function trace(values, most, width, height) {
  const step = width / Math.max(1, values.length - 1);
  let path = "";
  let isDrawing = false;
  values.forEach((value, index) => {
    if (value !== null) {
      const [x, y] = [index * step, height - (value / most) * height];
      // A point between two gaps is a dot: a line without length has round ends.
      path += `${isDrawing ? "L" : "M"}${x.toFixed(1)} ${y.toFixed(1)}${isDrawing ? "" : "h0"}`;
    }
    isDrawing = value !== null;
  });
  return path;
}

/** @param {Values} values */
const highest = (values) =>
  values.reduce((/** @type {number} */ most, value) => Math.max(most, value ?? 0), 0);

/**
 * Returns a round number that is at least as large: 1, 2 or 5 with zeroes.
 * @param {number} number
 */
function roundUp(number) {
  const unit = 10 ** Math.floor(Math.log10(number));
  return ([1, 2, 5].find((factor) => factor * unit >= number * 0.9999) ?? 10) * unit;
}

/** Draws a sparkline. It is decorative: the number beside it carries the information. */
export function makeSparkline() {
  const path = draw("path");
  const svg = draw("svg", { viewBox: "-2 -2 104 24", class: "sparkline", "aria-hidden": "true" }, path);
  return {
    svg,
    /** @param {Values} values */
    update: (values) => path.setAttribute("d", trace(values, highest(values) || 1, 100, 20)),
  };
}

/**
 * Makes a chart with one line in front and the others behind it. The arrow keys and the pointer move along
 * it, and it says the value there.
 * @param {string} title
 * @param {(value: number | null | undefined) => string} write
 */
export function makeChart(title, write = count) {
  const [value, plot] = [make("span", { class: "value" }), make("div", { class: "plot" })];
  plot.tabIndex = 0;
  plot.setAttribute("role", "slider");
  plot.setAttribute("aria-valuemin", "0");
  const element = make("figure", {}, make("figcaption", {}, make("span", {}, title), value), plot);
  element.hidden = true; // Until there is something to show.
  const cursor = draw("line", { class: "cursor", y1: ABOVE, y2: HEIGHT - BELOW });
  /** @type {Data | undefined} */
  let data;
  /** The step that the user points at, or undefined for the last one. @type {number | undefined} */
  let at;
  let width = 0;

  function read() {
    if (!data) {
      return;
    }
    const values = data.lines[data.selected] ?? [];
    const index = at ?? values.length - 1;
    const time = Date.parse(data.start) + (index + 1) * data.step * 1000;
    const text = `${write(values[index])} at ${moment(time, values.length * data.step <= SHORT_SECONDS)}`;
    setText(value, text);
    plot.setAttribute("aria-label", `${title}, ${data.selected}`);
    plot.setAttribute("aria-valuemax", String(values.length - 1));
    plot.setAttribute("aria-valuenow", String(index));
    plot.setAttribute("aria-valuetext", text);
    const x = (index / Math.max(1, values.length - 1)) * width;
    cursor.setAttribute("x1", String(x));
    cursor.setAttribute("x2", String(x));
    cursor.toggleAttribute("hidden", at === undefined);
  }

  function redraw() {
    if (!data) {
      return;
    }
    width = plot.clientWidth || 320;
    const height = HEIGHT - BELOW - ABOVE;
    const { lines, selected, start, step } = data;
    const most = roundUp(Math.max(...Object.values(lines).map(highest)) || 1);
    const svg = draw("svg", { width, height: HEIGHT, "aria-hidden": "true" });
    for (const part of [0, 0.5, 1]) {
      const y = ABOVE + height * (1 - part);
      svg.append(draw("line", { class: "grid", x1: 0, x2: width, y1: y, y2: y }));
    }
    const length = lines[selected]?.length ?? 0;
    // Each point is drawn at the end of its step.
    const [from, period] = [Date.parse(start) / 1000 + step, (length - 1) * step];
    const tick = period > 7200 ? 4 * 3600 : period > SHORT_SECONDS ? 600 : 60;
    const gap = (tick / period) * width < 48 ? tick * 2 : tick;
    for (let time = Math.ceil(from / gap) * gap; time < from + period; time += gap) {
      const x = ((time - from) / period) * width;
      if (x > 16 && x < width - 16) {
        svg.append(draw("text", { x, y: HEIGHT - 5, class: "time" }, moment(time * 1000).slice(-5)));
      }
    }
    const inside = draw("g", { transform: `translate(0 ${ABOVE})` });
    for (const [name, values] of Object.entries(lines)) {
      if (name !== selected) {
        inside.append(draw("path", { class: "other", d: trace(values, most, width, height) }));
      }
    }
    inside.append(draw("path", { class: "selected", d: trace(lines[selected] ?? [], most, width, height) }));
    svg.append(inside, cursor, draw("text", { x: 0, y: ABOVE + 12, class: "most" }, write(most)));
    plot.replaceChildren(svg);
    read();
  }

  /** @param {number | undefined} index */
  function look(index) {
    const last = (data?.lines[data.selected]?.length ?? 1) - 1;
    at = index === undefined ? undefined : Math.min(last, Math.max(0, index));
    read();
  }

  plot.addEventListener("pointermove", (event) => {
    const last = (data?.lines[data.selected]?.length ?? 1) - 1;
    look(Math.round(((event.clientX - plot.getBoundingClientRect().left) / width) * last));
  });
  plot.addEventListener("pointerleave", () => look(undefined));
  plot.addEventListener("blur", () => look(undefined));
  plot.addEventListener("keydown", (event) => {
    const last = (data?.lines[data.selected]?.length ?? 1) - 1;
    const now = at ?? last;
    /** @type {Record<string, number>} */
    const moves = {
      ArrowLeft: now - 1,
      ArrowRight: now + 1,
      PageUp: now - 30,
      PageDown: now + 30,
      Home: 0,
      End: last,
    };
    const next = moves[event.key];
    if (next !== undefined) {
      event.preventDefault();
      look(next);
    }
  });
  new ResizeObserver(() => {
    if (plot.clientWidth !== width) {
      redraw();
    }
  }).observe(plot);

  return {
    element,
    /** @param {Data} next */
    update(next) {
      data = next;
      redraw();
    },
  };
}
