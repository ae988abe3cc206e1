// The example `auction` in a real browser: its own page, and the dashboard's examples for its contract.
// `ci/page` runs these tests.

import assert from "node:assert/strict";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { describe, it } from "node:test";

import { browser, withServer } from "./browser.mjs";
import { launch, programPath } from "./server.mjs";
import { Tab } from "./tab.mjs";

/**
 * Runs a test with the auction on free ports, and gives it the URL that the auction has printed.
 * @param {(url: string, printed: string) => Promise<void>} test
 * @param {string[]} flags
 */
async function withAuction(test, ...flags) {
  const data = await mkdtemp(join(tmpdir(), "auction-"));
  const words = ["--port", "0", "--server-port", "0", "--data", join(data, "auction"), ...flags];
  const { found: line, stop, log } = await launch(programPath("auction"), words, /(Open .+)/, "stdout");
  try {
    const url = /http:\S+/.exec(line)?.[0];
    assert.ok(url, `the auction has printed ${line}`);
    await test(url, log);
  } finally {
    await stop("SIGKILL");
    await rm(data, { recursive: true, force: true, maxRetries: 10 });
  }
}

/** @type {(url: string, user: string) => Promise<Tab>} */
async function logIn(url, user) {
  const tab = await Tab.open(browser, url);
  await submit(tab, "#login input", user);
  await tab.see("#greeting", user);
  return tab;
}

/** @type {(tab: Tab, field: string, text: string) => Promise<void>} */
async function submit(tab, field, text) {
  await tab.paste(field, text);
  await tab.press("Enter");
}

/**
 * Uses the keyboard, because each new event moves the dashboard's buttons.
 * @type {(tab: Tab, button: string) => Promise<void>}
 */
async function push(tab, button) {
  await tab.page.focus(button);
  await tab.press("Enter");
}

/** @type {(tab: Tab, item: string, seconds: number) => Promise<void>} */
async function offer(tab, item, seconds) {
  await tab.paste("[name=item]", item);
  await submit(tab, "[name=seconds]", String(seconds));
  await tab.see("#lots", item);
}

describe("the auction", { concurrency: 3 }, () => {
  it("two bidders outbid each other, and the winner pays", () =>
    withAuction(async (url) => {
      const vase = "<b>vase</b>";
      const [anna, phone, ben] = await Promise.all([
        logIn(url, "Anna & Co"),
        logIn(url, "Anna & Co"),
        logIn(url, "Ben"),
      ]);
      // This lot outlasts the test, so no bid races with its timer.
      await offer(anna, vase, 60_000);
      await submit(anna, "#lot-1 input", "10");
      await ben.see("#lot-1", `${vase}: 10 from another bidder`);
      await ben.see("#lot-1 [role=timer]", "sold in 59");
      await submit(ben, "#lot-1 input", "10");
      await ben.see("#lot-1 output", "bid more than 10");
      await submit(ben, "#lot-1 input", "12");
      await ben.see("#lot-1", "12 from you");
      await phone.see("#notices", `You were outbid on ${vase} with 12.`);
      await phone.close();
      await submit(anna, "#lot-1 input", "15");
      await ben.see("#notices", "with 15");

      // A timer starts with the first bid, so this bid can't be late.
      await offer(anna, "clock", 1);
      await submit(ben, "#lot-2 input", "7");
      await ben.see("#lot-2", "clock: sold to you for 7, paid");
      await anna.see("#lot-2", "clock: sold for 7, paid");
      assert.deepEqual(await anna.texts("#notices p"), [`You were outbid on ${vase} with 12.`]);
      assert.deepEqual(await ben.texts("#notices p"), [
        "You have won clock for 7.",
        `You were outbid on ${vase} with 15.`,
      ]);
      await ben.checkLayout();
      await Promise.all([anna.close(), ben.close()]);
    }));

  it("a name is needed, a double click offers once, and a reload keeps the user and the messages", () =>
    withAuction(async (url) => {
      const anna = await Tab.open(browser, url);
      await submit(anna, "#login input", " ");
      await anna.see("#login output", "Enter a name");
      await submit(anna, "#login input", "anna");
      await anna.paste("[name=item]", "vase");
      await anna.paste("[name=seconds]", "1");
      await anna.doubleClick("#offer button", () => anna.see("#lots", "vase"));
      await submit(anna, "#lot-1 input", "10");
      await anna.see("#notices", "You have won vase");
      await anna.page.reload();
      await anna.see("#greeting", "anna");
      await anna.see("#notices", "You have won vase");
      await anna.see("#lots", "sold to you");
      assert.equal((await anna.texts("#lots li")).length, 1);
      await anna.close();
    }));

  it("three servers keep the bids when their leader is killed, and each dashboard says who leads", () =>
    withAuction(async (url, printed) => {
      const anna = await logIn(url, "anna");
      await offer(anna, "vase", 60_000);
      await submit(anna, "#lot-1 input", "10");
      await anna.see("#lot-1", "10 from you");
      const servers = [...printed.matchAll(/server (\w) has the port (\d+).* (\d+)/g)];
      const tab = await Tab.open(browser, `http://127.0.0.1:${servers[0]?.[2]}/#/pipelines/auction`);
      const text = await tab.see("#service-server", "This server is a. The leader is ");
      await tab.see("#service-replicas", "c: ");
      await tab.see("#service-builds", "c: build ");
      await tab.close();
      const leader = servers.find(([, name]) => text.includes(`The leader is ${name}.`));
      process.kill(Number(leader?.[3]), "SIGKILL");
      await submit(anna, "#lot-1 input", "10");
      await anna.see("#lot-1 output", "bid more than 10");
      // The browser logs each connection that has failed.
      await anna.page.close();
    }, "--cluster"));

  it("the dashboard offers a valid example for each command and for the query", () =>
    withAuction(async (url) => {
      const anna = await logIn(url, "anna");
      const server = await anna.page.$eval("a", (link) => link.href);
      const tab = await Tab.open(browser, `${server}#/pipelines/auction`, { phone: true });
      await tab.see("#service-summary", "Open sessions: 1.");
      await tab.see("#service-server", "This server has no replicas. Connected clients: 1.");
      await tab.see("#call-example", "offerbidclosepaid");

      await tab.paste("#call-data", "my own text");
      await tab.page.select("#call-name", "lots");
      assert.equal(await tab.value("#call-data"), "my own text");
      await push(tab, "#call-use");
      await push(tab, "#call [value=query]");
      await tab.see("#call-status", '"reply":[]');

      /** @type {[object, string][]} */
      const calls = [
        [{ offer: { item: "text", seconds: 1 } }, '"price":0'],
        [{ close: { lot: 1 } }, "only the service sends this command"],
        [{ bid: { lot: 1, amount: 1 } }, "log in to bid"],
        [{ paid: { lot: 1 } }, "only the service sends this command"],
      ];
      for (const [input, reply] of calls) {
        await tab.page.select("#call-example", JSON.stringify(input));
        await push(tab, "#call-use");
        assert.deepEqual(JSON.parse(await tab.value("#call-data")), input);
        await push(tab, "#call [value=call]");
        await tab.see("#call-status", reply);
      }
      await tab.see("#stage-rows tr:nth-child(3) td:nth-child(5)", "s");
      await tab.checkLayout();
      await Promise.all([anna.close(), tab.close()]);
    }));

  it("the dashboard builds examples for other schemas, and offers none without a schema", () =>
    withServer(
      {},
      async (tab, server) => {
        const loaded = tab.page.waitForResponse((response) => response.url().endsWith("/openapi.json"));
        await tab.page.goto(`${server.url}/#/pipelines/ledger`);
        await (await loaded).text();
        assert.doesNotMatch(await tab.see("#service-summary", "Phase: live"), /sessions/);
        const found = await tab.page.evaluate(
          async (module, cases, schemas) => {
            const { examplesOf } = await import(module);
            return cases.map(([schema]) => examplesOf(schema, schemas).map(Object.values).flat());
          },
          "/page/examples.js",
          CASES,
          SCHEMAS,
        );
        const expected = CASES.map(([, ...namesAndTexts]) => namesAndTexts);
        assert.deepEqual(found, expected);
        assert.deepEqual(await tab.texts("#call-examples"), []);
      },
      { example: "ledger" },
    ));
});

/** @type {(name: string) => object} */
const named = (name) => ({ $ref: `#/components/schemas/${name}` });
/** @type {(properties: object) => object} */
const struct = (properties) => ({ type: "object", properties, required: Object.keys(properties) });
/** @type {(...prefixItems: object[]) => object} */
const tuple = (...prefixItems) => ({ type: "array", prefixItems, minItems: prefixItems.length });

const SCHEMAS = {
  Sum: { oneOf: [struct({ add: tuple(named("Sum"), named("Sum")) }), struct({ is: { type: "number" } })] },
  Tree: struct({
    children: { type: "array", items: named("Tree") },
    up: { anyOf: [named("Tree"), { type: "null" }] },
  }),
  Endless: struct({ next: named("Endless") }),
  Size: struct({ size: { type: "integer", minimum: 5 } }),
};

/** Each schema, and then the name and the text of each of its examples. @type {[object, ...string[]][]} */
const CASES = [
  [named("Sum"), "add", '{"add":[{"is":1},{"is":1}]}', "is", '{"is":1}'],
  [struct({ tree: named("Tree") }), "tree", '{"tree":{"children":[],"up":null}}'],
  [named("Endless")],
  [{ type: "string", enum: ["on", "off"] }, "on", '"on"', "off", '"off"'],
  [{ type: ["boolean", "null"] }, "boolean", "false", "null", "null"],
  [{ ...struct({ type: { const: "grow" } }), ...named("Size") }, "grow", '{"type":"grow","size":5}'],
  [{ allOf: [named("Size"), struct({ size: { minimum: 7, multipleOf: 5 } })] }, "size", '{"size":10}'],
  [{ ...struct({ a: true }), properties: { a: true, optional: true } }, "a", '{"a":null}'],
  [
    tuple({ type: "integer", maximum: -3 }, { type: "number", exclusiveMinimum: 0, exclusiveMaximum: 1 }),
    "array",
    "[-3,0.5]",
  ],
  [{ type: "array", items: { type: "string", maxLength: 1 }, minItems: 2 }, "array", '["t","t"]'],
  [{ type: "string", format: "date-time" }, "string", '"2030-01-31T12:00:00Z"'],
  [{ type: "string", pattern: "^(token|user):" }, "string", '"token:text"'],
  [{ type: "string", pattern: "^[A-Z]{3}-\\d+(\\.\\d+)?$" }, "string", '"AAA-1"'],
];
