// Formats numbers and times. Times are in UTC, as in logs.

const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const short = new Intl.NumberFormat("en", { notation: "compact", maximumFractionDigits: 1 });

/**
 * Formats a number, abbreviating large ones.
 * @param {number | null | undefined} number
 */
export function count(number) {
  if (number === undefined || number === null) {
    return "–";
  }
  if (number > 0 && number < 10 && !Number.isInteger(number)) {
    return number < 0.1 ? "<0.1" : number.toFixed(1);
  }
  return (number < 100_000 ? whole : short).format(number);
}

/**
 * Formats a number of bytes in KiB, MiB or GiB.
 * @param {number | undefined} bytes
 */
export function size(bytes) {
  if (bytes === undefined) {
    return "–";
  }
  if (bytes < 2 ** 20) {
    return `${whole.format(bytes / 2 ** 10)} KiB`;
  }
  return bytes < 2 ** 30 ? `${whole.format(bytes / 2 ** 20)} MiB` : `${(bytes / 2 ** 30).toFixed(1)} GiB`;
}

/**
 * Writes a time in the unit that suits it.
 * @param {number | null | undefined} seconds
 */
export function duration(seconds) {
  if (seconds === null || seconds === undefined) {
    return "–";
  }
  if (seconds >= 48 * 3600) {
    return `${whole.format(seconds / 86_400)} days`;
  }
  if (seconds >= 2 * 3600) {
    return `${whole.format(seconds / 3600)} h`;
  }
  if (seconds >= 120) {
    return `${whole.format(seconds / 60)} min`;
  }
  if (seconds >= 1) {
    return `${seconds.toFixed(seconds < 10 ? 1 : 0)} s`;
  }
  if (seconds > 0 && seconds < 1e-6) {
    return `${(seconds * 1e9).toFixed(0)} ns`;
  }
  return seconds >= 0.001 ? `${(seconds * 1e3).toFixed(1)} ms` : `${(seconds * 1e6).toFixed(0)} µs`;
}

/**
 * Writes a moment as the time of day, with the date if that isn't today.
 * @param {string | number} time
 * @param {boolean} withSeconds
 */
export function moment(time, withSeconds = false) {
  const text = new Date(time).toISOString();
  const [day, clock] = [text.slice(0, 10), text.slice(11, withSeconds ? 19 : 16)];
  return new Date().toISOString().startsWith(day) ? clock : `${day} ${clock}`;
}

/**
 * Converts a time such as `02:13` or `2026-12-20 02:13` to RFC 3339. Returns `undefined` for any other text.
 * @param {string} text
 */
export function parseTime(text) {
  const [all, day, hour = "0", rest = ":00", zone = "Z"] =
    /^(\d{4}-\d\d-\d\d)?[ T]?(?:(\d?\d)(:\d\d(?::[\d.]+)?)(Z|[+-]\d\d:\d\d)?)?$/.exec(text) ?? [];
  const today = new Date().toISOString().slice(0, 10);
  const time = Date.parse(`${day ?? today}T${hour.padStart(2, "0")}${rest}${zone}`);
  if (!all || all === "T" || Number.isNaN(time)) {
    return undefined;
  }
  // The browser turns February 30 into a day in March.
  if (day && !new Date(day).toISOString().startsWith(day)) {
    return undefined;
  }
  // A time of day in the future means yesterday.
  return new Date(!day && time > Date.now() ? time - 86_400_000 : time).toISOString();
}

/** Turns counters into rates: the increase between the last two samples. */
export class Rates {
  /** @type {Map<string, {time: number, total: number, rate: number | undefined}>} */
  #last = new Map();

  /**
   * Takes a counter's present value, and returns its rate per second, if it is known yet.
   * @param {string} name
   * @param {number} total
   */
  next(name, total) {
    const time = performance.now();
    const last = this.#last.get(name);
    // After a restart, counters begin again.
    const rate =
      last && total >= last.total && time > last.time
        ? ((total - last.total) * 1000) / (time - last.time)
        : undefined;
    this.#last.set(name, { time, total, rate });
    return rate;
  }

  /**
   * Returns the rate that `next` has found last.
   * @param {string} name
   */
  get(name) {
    return this.#last.get(name)?.rate;
  }
}
