// A pipeline's disk use, retention and definition.

import { readDetails } from "./api.js";
import { find, setText } from "./dom.js";
import { count, size } from "./figures.js";

/** @import { Details, PipelineStatus } from "./api.js" */

/** The pipeline that the section shows. */
let name = "";
let isReading = false;

/**
 * Describes what retention keeps, and which stage or group needs the oldest event.
 * @param {Details} details
 * @param {PipelineStatus} pipeline
 */
function describeRetention({ definition: { retention = "all" }, next }, { stages, groups = [] }) {
  if (retention === "all") {
    return "all events";
  }
  const consumers = [...stages, ...groups.map(({ name, position }) => ({ name: `group ${name}`, position }))];
  const [last] = consumers.filter(({ position }) => position < next).sort((a, b) => a.position - b.position);
  return last ? `${retention}; ${last.name} still needs the events from ${last.position} on` : retention;
}

/**
 * @param {Details} [details]
 * @param {PipelineStatus} [pipeline]
 */
function show(details, pipeline) {
  const { first = 0, next = 0, text = "" } = details ?? {};
  const events = next > first ? `${count(next - first)}, from sequence ${first} to ${next - 1}` : "none";
  setText(find("retained", HTMLElement), details ? events : "–");
  setText(find("retention", HTMLElement), details && pipeline ? describeRetention(details, pipeline) : "–");
  setText(find("definition", HTMLElement), text);
}

/**
 * Returns the definition's revision, if it could be read.
 * @param {PipelineStatus} pipeline
 */
export async function updateDefinition(pipeline) {
  if (pipeline.name !== name) {
    name = pipeline.name;
    show();
  }
  setText(find("disk-use", HTMLElement), size(pipeline.disk_bytes));
  if (isReading) {
    return;
  }
  isReading = true;
  // The alerts say why a pipeline is unavailable, and the next refresh retries.
  const details = await readDetails(pipeline.name).catch(() => undefined);
  isReading = false;
  if (details && pipeline.name === name) {
    show(details, pipeline);
    return details.revision;
  }
}
