// Draws the stages of a pipeline with their metrics.

import { draw, setText } from "./dom.js";
import { count, duration } from "./figures.js";

/** @import { Topology } from "./api.js" */
/**
 * @typedef {object} Figures
 * @property {number | undefined} rate
 * @property {number} [waiting]
 * @property {number | null} [latency]
 * @property {string} problem What is wrong with the stage, or nothing.
 * @property {string} level
 * @property {boolean} isSelected
 */

const WIDTH = 172;
const HEIGHT = 92;
const GAP = 44;
/** The room for a mark on the upper edge of a box. */
const ABOVE = 12;

/**
 * Groups the stages by the number of steps before them.
 * @param {Topology} topology
 */
function steps(topology) {
  /** @type {Map<string, number>} */
  const depths = new Map();
  const upstream = new Map(topology.stages.map(({ name, after }) => [name, after]));
  /** @type {(name: string) => number} */
  const depth = (name) => {
    const found = depths.get(name) ?? Math.max(-1, ...(upstream.get(name) ?? []).map(depth)) + 1;
    depths.set(name, found);
    return found;
  };
  /** @type {string[][]} */
  const steps = [];
  for (const { name } of topology.stages) {
    (steps[depth(name)] ??= []).push(name);
  }
  return steps;
}

/**
 * Draws a stage, and returns a function that shows its metrics.
 * @param {string} name
 * @param {string} kind
 * @param {number} x
 * @param {number} y
 */
function drawStage(name, kind, x, y) {
  const texts = [0, 1, 2].map((line) => draw("text", { x: x + 12, y: y + 44 + line * 17 }));
  const title = name.length > 20 ? `${name.slice(0, 19)}…` : name;
  const mark = draw("rect", { class: "mark", y: y - 10, height: 20, rx: 10 });
  const problem = draw("text", { class: "problem", x: x + WIDTH - 16, y: y + 4 });
  const box = draw(
    "g",
    { class: "stage" },
    draw("title", {}, kind === name ? name : `${name}: ${kind}`),
    draw("rect", { class: "box", x, y, width: WIDTH, height: HEIGHT, rx: 8 }),
    draw("text", { class: "title", x: x + 12, y: y + 24 }, title),
    ...texts,
    mark,
    problem,
  );
  /** @param {Figures} figures */
  const update = (figures) => {
    const lines = [`${count(figures.rate)} events/s`];
    if (figures.waiting !== undefined) {
      lines.push(`${count(figures.waiting)} waiting`, `${duration(figures.latency)} latency`);
    }
    texts.forEach((text, line) => setText(text, lines[line] ?? ""));
    setText(problem, figures.problem);
    const width = figures.problem.length * 7 + 18;
    mark.setAttribute("x", String(x + WIDTH - 7 - width));
    mark.setAttribute("width", String(width));
    mark.toggleAttribute("hidden", !figures.problem);
    box.setAttribute("class", `stage ${figures.level} ${figures.isSelected ? "selected" : ""}`);
  };
  return { box, update };
}

/**
 * Draws the graph: from left to right, or downwards on a narrow screen. A click on a stage shows its
 * history; the keyboard has a list for that.
 * @param {Topology} topology
 * @param {boolean} downwards
 * @param {(stage: string) => void} select
 * @returns {{svg: SVGSVGElement, update: (stage: string, figures: Figures) => void}}
 */
export function drawGraph(topology, downwards, select) {
  const columns = steps(topology);
  const most = Math.max(...columns.map((column) => column.length));
  /** @type {Map<string, {x: number, y: number}>} */
  const places = new Map();
  columns.forEach((column, step) => {
    column.forEach((name, index) => {
      const across = index + (most - column.length) / 2;
      const [x, y] = downwards ? [across, step] : [step, across];
      places.set(name, {
        x: x * (WIDTH + (downwards ? 10 : GAP)) + 2,
        y: y * (HEIGHT + (downwards ? GAP - ABOVE : 18)) + ABOVE,
      });
    });
  });
  const arrow = draw(
    "marker",
    { id: "arrow", viewBox: "0 0 8 8", refX: 8, refY: 4, markerWidth: 7, markerHeight: 7, orient: "auto" },
    draw("path", { d: "M0 0L8 4L0 8z" }),
  );
  const all = [...places.values()];
  const width = Math.max(...all.map(({ x }) => x)) + WIDTH + 2;
  const height = Math.max(...all.map(({ y }) => y)) + HEIGHT + 2;
  // The table has the same metrics for screen readers.
  const svg = draw(
    "svg",
    { width, height, role: "img", "aria-label": topology.flow },
    draw("defs", {}, arrow),
  );

  /** @type {Map<string, (figures: Figures) => void>} */
  const updates = new Map();
  for (const { name, after } of topology.stages) {
    const { x, y } = places.get(name) ?? { x: 0, y: 0 };
    for (const stage of after) {
      const from = places.get(stage) ?? { x: 0, y: 0 };
      const [startX, startY] = downwards
        ? [from.x + WIDTH / 2, from.y + HEIGHT]
        : [from.x + WIDTH, from.y + HEIGHT / 2];
      const [endX, endY] = downwards ? [x + WIDTH / 2, y] : [x, y + HEIGHT / 2];
      const bend = downwards ? `${startX} ${endY} ${endX} ${startY}` : `${endX} ${startY} ${startX} ${endY}`;
      const d = `M${startX} ${startY}C${bend} ${endX} ${endY}`;
      svg.append(draw("path", { d, "marker-end": "url(#arrow)" }));
    }
  }
  for (const { name, kind } of topology.stages) {
    const { x, y } = places.get(name) ?? { x: 0, y: 0 };
    const { box, update } = drawStage(name, kind, x, y);
    box.addEventListener("click", () => select(name));
    svg.append(box);
    updates.set(name, update);
  }
  return { svg, update: (stage, figures) => updates.get(stage)?.(figures) };
}
