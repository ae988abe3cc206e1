// Builds examples that satisfy a JSON Schema.

/**
 * @typedef {object} Keywords
 * @property {string} [$ref]
 * @property {Schema[]} [allOf]
 * @property {Schema[]} [anyOf]
 * @property {Schema[]} [oneOf]
 * @property {string} [title]
 * @property {string | string[]} [type]
 * @property {unknown} [const]
 * @property {unknown[]} [enum]
 * @property {unknown[]} [examples]
 * @property {Record<string, Schema>} [properties]
 * @property {Schema} [additionalProperties]
 * @property {string[]} [required]
 * @property {Schema[]} [prefixItems]
 * @property {Schema} [items]
 * @property {number} [minItems]
 * @property {number} [maxItems]
 * @property {boolean} [uniqueItems]
 * @property {number} [minimum]
 * @property {number} [maximum]
 * @property {number} [exclusiveMinimum]
 * @property {number} [exclusiveMaximum]
 * @property {number} [multipleOf]
 * @property {string} [format]
 * @property {string} [pattern]
 * @property {number} [minLength]
 * @property {number} [maxLength]
 *
 * @typedef {Keywords | boolean} Schema
 * @typedef {{name: string, text: string}} Example
 * @typedef {{schemas: Record<string, Schema>, steps: number}} Search
 */

/** Types that all refer to each other have so many combinations that the search would freeze the page. */
const MAX_STEPS = 20_000;

/** @type {Record<string, string>} */
const FORMATS = {
  "date": "2030-01-31",
  "date-time": "2030-01-31T12:00:00Z",
  "duration": "PT1M",
  "email": "anna@example.com",
  "hostname": "example.com",
  "ip": "192.0.2.1",
  "ipv4": "192.0.2.1",
  "ipv6": "2001:db8::1",
  "partial-date-time": "2030-01-31T12:00:00",
  "partial-time": "12:00:00",
  "time": "12:00:00Z",
  "uri": "https://example.com/",
  "uuid": "00000000-0000-4000-8000-000000000000",
};

/**
 * Returns an example for each variant of a schema. It leaves out a variant for which it finds no valid value.
 * @param {Schema} schema
 * @param {Record<string, Schema>} schemas What references point to, by name.
 * @returns {Example[]}
 */
export function examplesOf(schema, schemas) {
  return [...variants(schema, [], { schemas, steps: 0 })].flatMap(([variant]) => {
    const value = build(variant, [], { schemas, steps: 0 });
    return value === undefined ? [] : [{ name: nameOf(variant, value), text: JSON.stringify(value) }];
  });
}

/**
 * Yields the alternatives of a schema, free of references and choices, each with its trail of references.
 * @param {Schema} schema
 * @param {string[]} trail The smallest value of a recursive type never needs one of these again.
 * @param {Search} search
 * @returns {Generator<[Keywords, string[]]>}
 */
function* variants(schema, trail, search) {
  if (schema === false || ++search.steps > MAX_STEPS) {
    return;
  }
  const all = schema === true ? {} : schema;
  const { $ref, allOf, oneOf, anyOf, enum: values, type } = all;
  /** @type {[Keywords, Schema[]] | undefined} What remains of the schema, and the choices for the rest. */
  let split;
  if ($ref) {
    const name = decodeURIComponent($ref.replace(/.*\//, "")).replaceAll("~1", "/").replaceAll("~0", "~");
    split = [{ ...all, $ref: undefined }, trail.includes($ref) ? [] : [search.schemas[name] ?? false]];
  } else if (allOf?.length) {
    split = [{ ...all, allOf: allOf.slice(1) }, allOf.slice(0, 1)];
  } else if (oneOf) {
    split = [{ ...all, oneOf: undefined }, oneOf];
  } else if (anyOf) {
    split = [{ ...all, anyOf: undefined }, anyOf];
  } else if (values) {
    split = [{ ...all, enum: undefined }, values.map((value) => ({ const: value }))];
  } else if (Array.isArray(type) && !("const" in all)) {
    split = [{ ...all, type: undefined }, type.map((type) => ({ type }))];
  }
  if (!split) {
    yield [all, trail];
    return;
  }
  for (const choice of split[1]) {
    for (const [chosen, inner] of variants(choice, $ref ? [...trail, $ref] : trail, search)) {
      for (const [rest] of variants(split[0], trail, search)) {
        if (!("const" in chosen && "const" in rest) || chosen.const === rest.const) {
          yield [merge(chosen, rest), inner];
        }
      }
    }
  }
}

/**
 * Returns a schema with the demands of both.
 * @param {Keywords} inner
 * @param {Keywords} outer
 * @returns {Keywords}
 */
function merge(inner, outer) {
  const both = { ...outer, ...inner, type: inner.type ?? outer.type };
  for (const key of /** @type {const} */ (["minimum", "exclusiveMinimum", "minLength", "minItems"])) {
    both[key] = key in both ? Math.max(inner[key] ?? -Infinity, outer[key] ?? -Infinity) : undefined;
  }
  for (const key of /** @type {const} */ (["maximum", "exclusiveMaximum", "maxLength", "maxItems"])) {
    both[key] = key in both ? Math.min(inner[key] ?? Infinity, outer[key] ?? Infinity) : undefined;
  }
  const properties = Object.entries({ ...inner.properties, ...outer.properties }).map(([name, schema]) => {
    const [one, other] = [inner.properties?.[name], outer.properties?.[name]];
    return [name, one && other ? { allOf: [one, other] } : schema];
  });
  const required = [...new Set([...(outer.required ?? []), ...(inner.required ?? [])])];
  return {
    ...Object.fromEntries(Object.entries(both).filter(([, value]) => value !== undefined)),
    ...(properties.length > 0 && { properties: Object.fromEntries(properties) }),
    ...(required.length > 0 && { required }),
  };
}

/**
 * Returns a value of the first variant that has one.
 * @param {Schema} schema
 * @param {string[]} trail
 * @param {Search} search
 * @returns {unknown}
 */
function first(schema, trail, search) {
  for (const [variant, inner] of variants(schema, trail, search)) {
    const value = build(variant, inner, search);
    if (value !== undefined) {
      return value;
    }
  }
  return undefined;
}

/**
 * Returns a value of one variant, or `undefined`.
 * @param {Keywords} schema
 * @param {string[]} trail
 * @param {Search} search
 * @returns {unknown}
 */
function build(schema, trail, search) {
  if ("const" in schema || schema.examples?.length) {
    return "const" in schema ? schema.const : schema.examples?.[0];
  }
  switch (schema.type ?? ((schema.properties || schema.required) && "object")) {
    case "object": {
      const fields = (schema.required ?? []).map((name) => [
        name,
        first(schema.properties?.[name] ?? schema.additionalProperties ?? true, trail, search),
      ]);
      return fields.some(([, value]) => value === undefined) ? undefined : Object.fromEntries(fields);
    }
    case "array":
      return list(schema, (item) => first(item, trail, search));
    case "integer":
    case "number":
      return number(schema);
    case "string":
      return string(schema);
    case "boolean":
      return false;
    default:
      return null;
  }
}

/**
 * A list that may be empty still gets an item if possible, to show what its items look like.
 * @param {Keywords} schema
 * @param {(item: Schema) => unknown} valueOf
 */
function list({ prefixItems = [], items = true, minItems = 0, maxItems = Infinity, uniqueItems }, valueOf) {
  const length = Math.min(Math.max(minItems, prefixItems.length, 1), maxItems, MAX_STEPS);
  const values = Array.from({ length }, (_, index) => valueOf(prefixItems[index] ?? items));
  const found = values.includes(undefined) ? values.slice(0, values.indexOf(undefined)) : values;
  const repeats = uniqueItems && new Set(found.map((value) => JSON.stringify(value))).size < found.length;
  return found.length < minItems || repeats ? undefined : found;
}

/** @param {Keywords} schema */
function number(schema) {
  const { minimum = -Infinity, maximum = Infinity } = schema;
  const { exclusiveMinimum: above = -Infinity, exclusiveMaximum: below = Infinity } = schema;
  const [low, high] = [Math.max(minimum, above), Math.min(maximum, below)];
  const step = schema.multipleOf ?? (schema.type === "integer" ? 1 : undefined);
  return [1, low, low + (step ?? 1), high, high - (step ?? 1), (low + high) / 2]
    .map((value) => (step ? Math.ceil(value / step) * step : value))
    .find((value) => value >= minimum && value <= maximum && value > above && value < below);
}

/** @param {Keywords} schema */
function string({ format = "", pattern = "", minLength = 0, maxLength = Infinity }) {
  // This covers simple patterns: the first of each choice, as often as it must appear.
  const sample = pattern
    .replace(/^\^|\$$/g, "")
    .replace(/\[(\\?.)[^\]]*\]/g, "$1")
    .replace(/\\[dw]/g, "1")
    .replace(/\((?:\?:)?([^|()]*)[^()]*\)([?*]?)/g, (_, choice, optional) => (optional ? "" : choice))
    .replace(/(\\?.)(?:([?*])|\+|\{(\d+)[^}]*\})/g, (_, sign, optional, times) =>
      sign.repeat(optional ? 0 : Number(times ?? 1)),
    )
    .replace(/\\(.)/g, "$1");
  try {
    return [FORMATS[format] ?? "text", `${sample}text`, sample]
      .map((text) => text.padEnd(minLength, text.at(-1)).slice(0, maxLength))
      .find((text) => text.length >= minLength && new RegExp(pattern, "u").test(text));
  } catch {
    return undefined; // Rust accepts patterns that JavaScript doesn't.
  }
}

/**
 * Names a variant by its tag, wherever serde has put that.
 * @param {Keywords} schema
 * @param {unknown} value
 */
function nameOf(schema, value) {
  const tag = Object.values(schema.properties ?? {}).find((it) => typeof it === "object" && "const" in it);
  const { const: constant } = typeof tag === "object" ? tag : schema;
  const fields = schema.required?.join(", ");
  return String(constant ?? schema.title ?? fields ?? (value === null ? "null" : schema.type));
}
