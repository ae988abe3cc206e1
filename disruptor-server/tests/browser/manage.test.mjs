// Managing pipelines and groups in the dashboard, and reading events with tickets.
// `ci/page` runs these tests.

import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { describe, it } from "node:test";

import { withServer } from "./browser.mjs";
import { Target } from "./server.mjs";

/** @import { Server } from "./server.mjs" */
/** @import { Tab } from "./tab.mjs" */

const ORDERS = "/api/v1/disruptor/orders";
const BILLING = `${ORDERS}/groups/billing`;
const TEXT = "#editor-text";

/**
 * Returns the configuration of a token whose secret is its name.
 * @type {(name: string, role: string, pipelines?: string[]) => object}
 */
const token = (name, role, pipelines) => ({
  name,
  role,
  pipelines,
  sha256: createHash("sha256").update(name).digest("hex"),
});

/**
 * Replaces a part of the editor's text.
 * @type {(tab: Tab, old: string, text: string) => Promise<void>}
 */
async function edit(tab, old, text) {
  const before = await tab.value(TEXT);
  assert.ok(before.includes(old), before);
  await tab.paste(TEXT, before.replace(old, text));
}

/**
 * Waits until the cells of the first group, from its lag on, start with these numbers.
 * @type {(tab: Tab, ...numbers: number[]) => Promise<unknown>}
 */
const seeGroup = (tab, ...numbers) =>
  tab.until("#group-rows td", (cells) => numbers.every((number, at) => cells[at + 1] === String(number)));

/** @type {(server: Server) => Promise<Record<string, unknown>>} */
const definitionOf = async (server) => (await server.send("GET", ORDERS)).definition;

describe("managing", { concurrency: 3 }, () => {
  it("a group is created, watched, rewound and deleted", () =>
    withServer({ pipelines: [{ name: "orders", retention: "7 days" }] }, async (tab, server) => {
      await server.publish("orders", 0, 1, 2, 3, 4, 5);
      await tab.click("#pipelines a", "orders");
      await tab.click("#group-create");
      await tab.page.keyboard.type("billing");
      await tab.fill("dialog label:nth-of-type(2) input", "1");
      await tab.fill("dialog label:nth-of-type(3) input", "5 soon");
      await tab.press("Enter");
      await tab.see("#dialog-status", "soon");
      await tab.checkLayout();
      await tab.fill("dialog label:nth-of-type(3) input", "1 h");
      await tab.press("Enter");
      await seeGroup(tab, 5, 0, 0, 0);
      await tab.see("#retention", "7 days; group billing still needs the events from 1 on");
      await tab.see("#charts-stage", "group:billing");

      const { lease } = await server.send("POST", `${BILLING}/pull?max=4`);
      await server.send("POST", `${BILLING}/ack`, { sequences: [1], lease });
      await server.send("POST", `${BILLING}/nack`, { sequences: [2], lease, delay: "0 s" });
      await server.send("POST", `${BILLING}/reject`, { sequences: [3], lease, reason: "<b>no</b> card" });
      await server.send("POST", `${BILLING}/pull?max=1&wait=60`);
      await tab.until("#group-rows td", (cells) => cells.slice(2, 5).join() === "2,1,1");
      await tab.see("#dead summary", "group:billing<b>no</b> card");
      await tab.click("#dead summary");
      await tab.click("#dead button", "Retry in this group");
      await tab.see("#dead-result", "Event 3 was retried in group:billing.");

      await tab.click("#group-create");
      await tab.page.keyboard.type("billing\n");
      await tab.see("#dialog-status", "There is already a group billing.");
      await tab.click("#dialog-cancel");

      await tab.click("#group-rows button", "Rewind");
      await tab.page.keyboard.type("2026-02-30 10:00\n");
      await tab.see("#dialog-status", "“2026-02-30 10:00” is not a position");
      await tab.fill("dialog input", "2100-01-01 7:00");
      await tab.press("Enter");
      await tab.see("#groups-status", "billing resumes at event 6.");
      await tab.until("dialog", (dialogs) => dialogs.length === 0);
      await tab.click("#group-rows button", "Rewind");
      await tab.page.keyboard.type("first\n");
      await tab.see("#groups-status", "billing resumes at event 0.");
      await seeGroup(tab, 6, 0);
      await tab.click("header nav a", "Pipelines");
      await tab.see("#pipelines tr", "6for group billing");
      await tab.click("#pipelines a", "orders");

      await tab.click("#group-rows button", "Delete");
      await tab.click("#dialog-submit", "Delete");
      await tab.see("#no-groups", "None.");
      assert.deepEqual(await server.send("GET", `${ORDERS}/groups`), { groups: [] });
    }));

  it("a pipeline is created after an error is shown at its place, and then shows its storage", () =>
    withServer({}, async (tab, server) => {
      await tab.see("#disk", "free");
      await tab.click("#new");
      const check = `stages: {check: {filter: '. != "😀<img src=x>"'}}`;
      await tab.paste(TEXT, `name: orders\n${check}\nretenton: 7 days\n`);
      await tab.click("#editor-save");
      assert.match(await tab.see("#editor-problems li", "retenton"), /^Line 3, column 1 .*retention/);
      assert.deepEqual(await tab.texts("#editor-lines .wrong"), ["3"]);
      await tab.checkLayout();
      // The caret is at the error.
      await tab.press(..."retenton".split("").map(() => /** @type {const} */ ("Delete")));
      await tab.page.keyboard.type("retention");
      await tab.click("#editor-save");
      await tab.see("#definition", "😀<img src=x>");
      assert.equal((await definitionOf(server)).retention, "7 days");
      await server.publish("orders", 1, 2);
      await tab.see("#retained", "2, from sequence 0 to 1");
      await tab.see("#disk-use", "iB");
      assert.equal((await tab.page.$$("main img")).length, 0);
    }));

  it("an edit survives refreshes and a reload, and keeps secrets and large numbers", async () => {
    const target = new Target();
    const host = await target.start();
    const notify = { http: { url: `http://${host}/`, headers: { authorization: "hunter2" } } };
    try {
      await withServer({ allow: { targets: [host] } }, async (tab, server) => {
        const orders = JSON.stringify({ name: "orders", stages: { notify }, examples: [{ given: ["ID"] }] });
        await server.call("/api/v1/disruptor", orders.replace('"ID"', "12345678901234567890"));
        await tab.click("#pipelines a", "orders");
        await tab.see("#definition", '"authorization": "***"');
        await tab.click("#edit");
        await edit(tab, '"attempts": 10', '"attempts": 3');
        const [text, [time]] = [await tab.value(TEXT), await tab.texts("#updated")];
        await tab.until("#updated", ([now]) => now !== time);
        assert.equal(await tab.value(TEXT), text);
        await tab.page.reload();
        assert.equal(await tab.value(TEXT), text);
        await tab.click("#editor-save");
        await tab.see("#definition", '"attempts": 3');
        assert.match(await server.call(ORDERS), /\[12345678901234567890\]/);
        await server.call(`${ORDERS}/events?until=notify&timeout=60`, "1");
        assert.deepEqual(target.authorizations, ["hunter2"]);

        await tab.click("#edit");
        await edit(tab, `${host}/`, `${host}/elsewhere`);
        await tab.click("#editor-save");
        await tab.see("#editor-problems li", "this secret is missing");
        await tab.click("#editor-cancel");
        await tab.click("#edit");
        assert.doesNotMatch(await tab.value(TEXT), /elsewhere/);
      });
    } finally {
      target.stop();
    }
  });

  it("a concurrent change is shown, and is overwritten only on request", () => {
    const orders = { name: "orders", stages: { check: { filter: ". > 0" } } };
    return withServer({ pipelines: [orders] }, async (tab, server) => {
      await tab.page.goto(`${server.url}/#/edit/orders`);
      await edit(tab, ". > 0", ". > 1");
      await server.send("PUT", ORDERS, { ...orders, retention: "9 days" });
      await tab.click("#editor-save");
      assert.equal(await tab.see("#editor-changes", "9 days"), '+   "retention": "9 days"');
      assert.deepEqual(await definitionOf(server), { ...orders, retention: "9 days" });

      await tab.click("#editor-reload");
      await edit(tab, "9 days", "2 days");
      await server.send("PUT", ORDERS, { name: "orders", stages: { other: { filter: "true" } } });
      await tab.click("#editor-save");
      await tab.click("#editor-overwrite");
      await tab.see("dialog", "`other` would lose its position");
      await tab.see("dialog", "retention would change from all to 2 days");
      await tab.click("#dialog-submit");
      await tab.see("#retention", "2 days");
      assert.deepEqual(await definitionOf(server), { ...orders, retention: "2 days" });
    });
  });

  it("the server says what an edit loses, also if its text isn't plain JSON, and a merged edit is saved", () => {
    const orders = { name: "orders", stages: { keep: { file: {} } } };
    return withServer({ pipelines: [orders] }, async (tab, server) => {
      await server.send("POST", `${ORDERS}/stop`, {});
      await server.publish("orders", 1, 2);
      await tab.page.goto(`${server.url}/#/edit/orders`);
      await tab.paste(TEXT, '{"name": "orders", "retention": "3 days",}');
      await server.send("PUT", ORDERS, { ...orders, size: 64 });
      await tab.click("#editor-save");
      await tab.see("#editor-changes", '"size": 64');
      await edit(tab, ",}", ', "size": 64,}');
      await tab.click("#editor-save");
      await tab.see("dialog", "drop its backlog of 2 events");
      await tab.click("#dialog-submit");
      await tab.see("#retention", "3 days");
      assert.deepEqual(await definitionOf(server), { name: "orders", retention: "3 days", size: 64 });
    });
  });

  it("two editors can't both replace a secret", () => {
    const http = (/** @type {string} */ key) => ({ url: "http://127.0.0.1:9/", headers: { key } });
    const orders = (key = "first") => ({ name: "orders", stages: { notify: { http: http(key) } } });
    return withServer({ allow: { targets: ["127.0.0.1:9"] }, pipelines: [orders()] }, async (tab, server) => {
      await tab.page.goto(`${server.url}/#/edit/orders`);
      await edit(tab, "***", "mine");
      await server.send("PUT", ORDERS, orders("theirs"));
      await tab.click("#editor-save");
      await tab.see("#editor-changes", "A secret was changed");
    });
  });

  it("a scoped token shows and manages only its own pipelines", () => {
    const tokens = [token("shop", "admin", ["shop-*"])];
    const pipelines = [{ name: "shop-orders" }, { name: "payroll" }];
    return withServer({ server: { tokens }, pipelines }, async (tab) => {
      await tab.see("#login", "This server needs a token");
      await tab.page.keyboard.type("shop\n");
      assert.deepEqual(await tab.until("#pipelines th", (names) => names.length > 0), ["shop-orders"]);
      assert.deepEqual(await tab.texts("#offline, #disk, #memory"), []);
      await tab.click("#new");
      await tab.paste(TEXT, '{"name": "salaries"}');
      await tab.click("#editor-save");
      await tab.see("#editor-status.bad", "salaries");
      await edit(tab, "salaries", "shop-returns");
      await tab.click("#editor-save");
      await tab.see("#definition", "shop-returns");
      await tab.see("#events-status", "following");
      await tab.see("figure", "Events/s");
    });
  });

  it("on a server with tokens, EventSource and WebSocket work with a ticket, and only with a ticket", () => {
    const config = { server: { tokens: [token("backend", "write")] }, pipelines: [{ name: "orders" }] };
    return withServer(config, async (tab, server) => {
      server.token = "backend";
      await server.publish("orders", { quantity: 5 });
      // This page has no content security policy, like a page of the user's application.
      await tab.page.goto(`${server.url}/health`);
      const url = `${server.url}${ORDERS}/events?from=0`;
      /** @param {string} url */
      const firstEvents = (url) =>
        tab.page.evaluate((url) => {
          const sources = [new EventSource(url), new WebSocket(url.replace("http", "ws"))];
          const first = sources.map(
            (source) =>
              new Promise((resolve) => {
                source.onmessage = (/** @type {MessageEvent} */ { data }) => resolve(JSON.parse(data).data);
                source.onerror = () => resolve("refused");
              }),
          );
          return Promise.all(first).finally(() => sources.forEach((source) => source.close()));
        }, url);
      const { ticket } = await server.send("POST", `${ORDERS}/tickets?ttl=300`);
      assert.deepEqual(await firstEvents(`${url}&ticket=${ticket}`), [{ quantity: 5 }, { quantity: 5 }]);
      assert.deepEqual(await firstEvents(url), ["refused", "refused"]);
    });
  });
});
