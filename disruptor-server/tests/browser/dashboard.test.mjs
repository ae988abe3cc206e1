// The dashboard in a real browser, with a real server: each test does what somebody does who is called at
// night.
// `ci/page` runs them.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { browser, withServer } from "./browser.mjs";
import { Server, Target, freePort, history, startProxy } from "./server.mjs";
import { Tab } from "./tab.mjs";

/** All alerts but one: the disk of the machine that runs the tests may be nearly full. */
const ALERTS = "#alerts li:not([data-kind=disk])";

/**
 * Runs a test with a pipeline `orders` that sends its events to a web server.
 * @param {(tab: Tab, server: Server, target: Target) => Promise<void>} test
 */
async function withTarget(test) {
  const target = new Target();
  const host = await target.start();
  const notify = { http: { url: `http://${host}/`, attempts: 1, max_backoff: "200 ms" } };
  const stages = { check: { filter: ".quantity > 0" }, notify };
  const orders = { name: "orders", flow: "< journal -> check -> notify >", stages };
  try {
    await withServer({ allow: { targets: [host] }, pipelines: [orders] }, (tab, server) =>
      test(tab, server, target),
    );
  } finally {
    target.stop();
  }
}

describe("dashboard", { concurrency: 4 }, () => {
  it("behind a proxy with a path: events are published and followed until the pipeline is deleted", () =>
    withServer({ pipelines: [{ name: "orders" }] }, async (tab, server) => {
      const proxy = await startProxy(server.url);
      try {
        await tab.page.goto(`${proxy.url}/#/pipelines/orders`);
        await tab.see("#events-status", "No event yet");
        await tab.fill("#publish-data", '{"price": 19.90}');
        await tab.click("#publish button");
        await tab.see("#events", "19.90");
        await fetch(`${server.url}/api/v1/disruptor/orders`, { method: "DELETE" });
        await server.call("/api/v1/disruptor", '{"name": "orders"}');
        await tab.see("#events-status", "the pipeline was deleted");
      } finally {
        proxy.stop();
      }
    }));

  it("a service: its stages are shown, and it is called, queried and snapshotted", () =>
    withServer(
      {},
      async (tab, server) => {
        await tab.page.goto(`${server.url}/#/pipelines/ledger`);
        await tab.see("#service-summary", "Phase: live");
        await tab.see("#graph", "unmarshal");
        await tab.see("#stage-rows", "business");
        await tab.fill("#call-data", '{"from": "bank", "to": "ben", "amount": 5}');
        await tab.click("#call button", "Call");
        await tab.see("#call-status", '"ok":true');
        await tab.see("#stage-rows", "journal");
        await tab.see("#stage-rows", "replicate");
        await tab.see("#charts-stage", "(published)");
        await tab.fill("#call-data", '{"account": "ben"}');
        await tab.click("#call button", "Query");
        await tab.see("#call-status", '"balance":5');
        // The ledger has no such query, so the server's answer shows which name the page has sent.
        await tab.page.evaluate(() => {
          const parse = Response.prototype.text;
          Response.prototype.json = async function () {
            const text = await parse.call(this);
            return JSON.parse(text.replace('"outputs":"ledger-outputs"', '$&,"queries":["best"]'));
          };
        });
        await tab.see("#call-name", "best");
        await tab.page.select("#call-name", "best");
        await tab.click("#call button", "Query");
        await tab.see("#call-status", "no query `best`");
        await tab.click("#service-snapshot");
        await tab.see("#service-latest", "bytes at sequence");
        await tab.click("#service-outputs");
        await tab.see("#outputs-of", "ledger");
        await tab.see("#events", '"amount":5');
      },
      { example: "ledger" },
    ));

  it("a service with a channel: its page shows what was sent and what waits", () =>
    withServer(
      {},
      async (tab, server) => {
        await server.call("/api/v1/disruptor/wallet/call", '{"Deposit": {"owner": "anna", "cents": 500}}');
        await server.call("/api/v1/disruptor/shop/call", '{"Place": {"owner": "anna", "cents": 120}}');
        await tab.page.goto(`${server.url}/#/pipelines/shop`);
        await tab.see("#service-channels", "Channel to wallet: running. Sent: 1. Backlog: 0.");
      },
      { example: "shop" },
    ));

  it("an empty server: the first pipeline is created and gets an event by hand", () =>
    withServer({}, async (tab, server) => {
      await tab.see("main", "There is no pipeline yet");
      await tab.fill("#create-name", "orders");
      await tab.press("Enter");
      await tab.see("h1", "orders");
      await tab.fill("#publish-data", '[{"quantity": 5}, {"quantity": 12345678901234567890}]');
      await tab.fill("#publish-key", "ann");
      await tab.click("#publish button");
      await tab.see("#publish-status", "Published 2 events up to 1.");
      await tab.see("#events", "12345678901234567890");
      const events = await server.call("/api/v1/disruptor/orders/events");
      assert.match(events, /"key":"ann",.*"data":{"quantity": 5}}\n/);

      // An event is changed and published again.
      await tab.click("#events summary", '"quantity": 5');
      await tab.click("#events button", "Publish again…");
      await tab.fill("#publish-data", "twelve");
      await tab.click("#publish button");
      await tab.see("#publish-status", "Published as event 2.");
      await tab.see("#events li:last-child", 'ann"twelve"');

      // An attribute has the same name as the field with the data.
      const attributes = { specversion: "1.0", id: "1", source: "shop", type: '"}', data: "decoy" };
      const headers = Object.entries(attributes).map(([name, value]) => [`ce-${name}`, value]);
      const init = { method: "POST", headers: Object.fromEntries(headers), body: "real" };
      assert.ok((await fetch(`${server.url}/api/v1/disruptor/orders/events`, init)).ok);
      await tab.until("#events code", (data) => data.at(-1) === '"real"');
    }));

  it("an event that is published again without an edit equals the original", () =>
    withServer({ pipelines: [{ name: "orders" }] }, async (tab, server) => {
      const path = "/api/v1/disruptor/orders/events";
      const cloudEvent = { "ce-specversion": "1.0", "ce-id": "1", "ce-source": "/%C3%BC", "ce-type": "t" };
      const structured = JSON.stringify({ specversion: "1.0", id: "2", source: "/", type: "t" });
      /** @type {[string, Record<string, string>, BodyInit][]} */
      const originals = [
        ["key=a%0Ab&causation=c", { "Content-Type": "application/json" }, "[[1, 2]]"],
        ["correlation=c", { ...cloudEvent, "Content-Type": "application/json" }, "[1]"],
        ["", { "Content-Type": "text/csv" }, "a,b\r\n1,2\r\n"],
        ["", { "Content-Type": "image/png" }, new Uint8Array([137, 80, 0, 255])],
        ["", { "Content-Type": "application/cloudevents+json" }, structured],
        ["", cloudEvent, new Uint8Array()],
      ];
      for (const [index, [query, headers, body]] of originals.entries()) {
        const url = `${server.url}${path}?kind=case-${index}&${query}`;
        assert.ok((await fetch(url, { method: "POST", headers, body })).ok);
      }
      await tab.click("#pipelines a", "orders");
      for (const index of originals.keys()) {
        await tab.click("#events summary", `case-${index}`);
        await tab.click(`#events li:nth-child(${index + 1}) button`, "Publish again…");
        await tab.click("#publish button");
        await tab.see("#publish-status", `Published as event ${originals.length + index}.`);
      }
      const lines = (await server.call(path)).trim().split("\n");
      const events = lines.map((line) => ({ ...JSON.parse(line), sequence: 0, time: "", id: "" }));
      assert.deepEqual(events.slice(originals.length), events.slice(0, originals.length));
    }));

  it("a stage whose target is down: every view says which, at which event, since when and what to do", () =>
    withTarget(async (tab, server, target) => {
      target.status = 503;
      await server.publish("orders", { quantity: 1 }, { quantity: 2 });
      const alert = await tab.see("#alerts li", "notify can't get past event 0: the target answered 503");
      assert.match(alert, /since (\S+ )?\d\d:\d\d \(\d+ s\)Check that http:\S+ works/);
      await tab.see("#pipelines tr", "notify makes no progress");
      assert.match(await tab.page.title(), /^\(\d\) /);
      await tab.click("#alerts a", "Show event 0");
      await tab.see("#alerts li", "notify can't get past");
      await tab.see("#graph .warning", "no progress");
      await tab.see("#events", '{"quantity":1}');
      assert.equal(await tab.page.$eval("select#charts-stage", (select) => select.value), "notify");

      target.status = 200;
      await tab.until(ALERTS, (alerts) => alerts.length === 0);
      await tab.see("#state", "running");
    }));

  it("failed events are read, edited and sent again, and leave the list for good", () =>
    withTarget(async (tab, server, target) => {
      [target.status, target.text] = [422, "<b>no</b> quantity"];
      await server.publish("orders", ...[1, 2, 3, 4].map((quantity) => ({ quantity })));
      await tab.see("#alerts li", "4 dead letters are open, the newest from notify: ");
      await tab.click("#alerts a", "Show them");
      const summary = await tab.see("#dead summary", "Event 3");
      assert.match(summary, /notify.*422.*<b>no<\/b> quantity/);

      target.status = 200;
      // By keyboard: the focus is on the heading, and moves to the next letter.
      await tab.tabTo("Event 3");
      await tab.press("Enter", "Tab");
      await tab.page.keyboard.down("Control");
      await tab.press("a");
      await tab.page.keyboard.up("Control");
      await tab.page.keyboard.type('{"quantity": 44}');
      await tab.press("Tab", "Enter");
      await tab.see("#dead-result", "Event 3 was sent again, as event 4.");
      await tab.until("#dead li", (letters) => letters.length === 3);
      assert.match(await tab.page.evaluate(() => document.activeElement?.textContent ?? ""), /^Event 2/);
      await tab.see("#events li:last-child", '{"quantity": 44}');

      await tab.click("#dead summary", "Event 2");
      await tab.click("#dead button", "Dismiss");
      await tab.see("#dead-result", "Event 2 was dismissed.");
      await tab.click("#dead-send-all", "Send all 2 again");
      await tab.see("#dead-result", "2 sent again.");
      await tab.until(ALERTS, (alerts) => alerts.length === 0);
      await tab.see("#dead-status", "None.");

      await server.pause();
      await server.resume();
      await tab.page.reload();
      await tab.see("#dead-status", "None.");
      await tab.click("#dead-with-done");
      await tab.see("#dead summary", "sent again as 4");
      assert.equal((await tab.texts("#dead summary")).length, 4);
    }));

  it("events are found by text and by key, and read from a sequence, from a time and behind a stage", () =>
    withTarget(async (tab, server) => {
      await server.publish("orders", ...Array.from({ length: 80 }, (_, quantity) => ({ quantity })));
      await tab.click("#pipelines a", "orders");
      await tab.until("#events li", (events) => events.length === 50);
      await tab.fill("#events-filter", ":7");
      await tab.until(
        "#events li",
        (events) => events.length === 10 && events.every((event) => event.includes(":7")),
      );
      await tab.fill("#events-filter", "");
      await tab.press("Backspace");

      await tab.fill("#events-from", "0");
      await tab.click("#events-form button", "Read");
      await tab.until("#events li", (events) => events.length === 80);
      await tab.page.select("#events-after", "check");
      await tab.click("#events-form button", "Read");
      await tab.until("#events li", (events) => events.length === 79 && events[0]?.startsWith("1") === true);

      await server.call("/api/v1/disruptor/orders/events?key=a%26b", '{"quantity": 80}');
      await tab.fill("#events-from", "2020-01-01 0:00");
      await tab.fill("#events-key", "a&b");
      await tab.click("#events-form button", "Read");
      await tab.until("#events li", (events) => events.length === 1 && events[0]?.startsWith("80") === true);
      await tab.fill("#events-from", "2100-01-01");
      await tab.click("#events-form button", "Read");
      await tab.see("#events-status", "No event yet");
      await tab.fill("#events-from", "yesterday");
      await tab.press("Enter");
      await tab.see("#events-status", "“yesterday” is not a sequence or a time");
    }));

  it("charts show the time before a restart, also by keyboard and as a table", () => {
    const late = history({ orders: ["save"] }, (stage, time) => [
      100,
      time > 0.99 && stage ? 4000 : 0,
      0.001,
      0.02,
      0,
    ]);
    const orders = { name: "orders", stages: { save: { file: {} } } };
    return withServer(
      { pipelines: [orders] },
      async (tab, server) => {
        await tab.click("#pipelines a", "orders");
        // The last five minutes are the default.
        assert.match(await tab.see("figure", "Waiting events"), / at (\S+ )?\d\d:\d\d:\d\d/);
        await tab.click("#charts-span label", "Last hour");
        await tab.see('#charts [aria-valuemax="359"]', "");
        const plots = await tab.page.$$("#charts [role=slider]");
        const value = () => plots[1]?.evaluate((plot) => plot.getAttribute("aria-valuetext"));
        await plots[1]?.focus();
        await tab.press("Home");
        assert.match((await value()) ?? "", /^0 at (\S+ )?\d\d:\d\d$/);
        await tab.press("End", "PageUp");
        assert.match((await value()) ?? "", /^4,000 at /);
        await tab.see("figure .value", "4,000 at ");
        await tab.click("#charts-span label", "Last day");
        await tab.click("#charts-table summary");
        await tab.until(
          "#charts-rows tr",
          (rows) => rows.length === 12 && rows[0]?.includes("4,000") === true,
        );
        assert.match((await tab.texts("#charts-rows tr"))[3] ?? "", /10001.0 ms20.0 ms0$/);

        await server.pause();
        await tab.see("#offline", "The server hasn't answered since");
        await server.resume();
        await tab.until("#offline", (notices) => notices.length === 0);
        await tab.page.reload();
        await tab.see("figure .value", "at ");
        await tab.click("#charts-span label", "Last hour");
        await tab.until("#charts-rows tr", (rows) => rows.length === 0);
        await tab.click("#charts-table summary");
        await tab.until("#charts-rows tr", (rows) => rows.some((row) => row.includes("4,000")));
      },
      { files: { "history.json": late } },
    );
  });

  it("one of 100 pipelines is found and opened by keyboard", () => {
    const pipelines = Array.from({ length: 100 }, (_, index) => ({ name: `market-${index}` }));
    return withServer({ pipelines }, async (tab) => {
      await tab.until("#pipelines tr", (rows) => rows.length === 100);
      await tab.see("#summary", "100 pipelines, 0 events/s");
      await tab.press("/");
      await tab.page.keyboard.type("ket-42");
      await tab.until("#pipelines tr", (rows) => rows.length === 1);
      await tab.tabTo("market-42");
      await tab.press("Enter");
      await tab.see("h1", "market-42");
      await tab.page.goBack();
      await tab.click("#pipelines-table button", "Pipeline");
      await tab.fill("#pipeline-filter", "nothing");
      await tab.see("main", "No pipeline matches.");
    });
  });

  it("of many alerts, the worst are shown first, and on a pipeline's page its own", () => {
    const names = Array.from({ length: 8 }, (_, index) => `sums-${index}`);
    const pipelines = names.map((name) => ({ name, stages: { double: { map: ". * 2" } } }));
    return withServer({ pipelines }, async (tab, server) => {
      await Promise.all(names.map((name) => server.publish(name, {})));
      await tab.click("#alerts-more", "Show");
      await tab.until(ALERTS, (alerts) => alerts.length === 8);
      await tab.page.reload();
      await tab.until("#alerts li", (alerts) => alerts.length === 5);
      await tab.click(`${ALERTS} a`, "sums-");
      await tab.until(ALERTS, (alerts) => alerts.length === 1);
      await tab.see("#alerts-elsewhere", "7 alerts in other pipelines");
    });
  });

  it("stages are stopped, and started again", () =>
    withTarget(async (tab) => {
      await tab.click("#pipelines a", "orders");
      await tab.click("#toggle", "Stop the stages");
      await tab.see("#alerts li", "stages were stopped");
      await tab.click("#toggle", "Start the stages");
      await tab.see("#state", "running");
    }));

  it("a server with tokens asks for one, and says what its role allows", async () => {
    const sha256 = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"; // of `abc`
    const tokens = [{ name: "night", role: "read", sha256 }];
    await withServer({ server: { tokens }, pipelines: [{ name: "orders" }] }, async (tab) => {
      await tab.see("#login", "This server needs a token");
      await tab.fill("#token", "wrong");
      await tab.press("Enter");
      await tab.see("#login-reason", "doesn't know this token");
      await tab.fill("#token", "“abc”");
      await tab.press("Enter");
      await tab.see("#login-reason", "only ASCII");
      await tab.fill("#token", "abc");
      await tab.press("Enter");
      await tab.click("#pipelines a", "orders");
      await tab.see("#role", "Role: read");
      await tab.see("#definition", '"name": "orders"');
      assert.deepEqual(await tab.texts("#publish, #edit, #group-create"), []);
    });
  });

  it("a double click publishes once", () =>
    withServer({ pipelines: [{ name: "orders" }] }, async (tab) => {
      await tab.click("#pipelines a", "orders");
      await tab.fill("#publish-data", "1");
      await tab.doubleClick("#publish button", () => tab.see("#publish-status", "Published as event 0."));
      await tab.fill("#publish-data", "2");
      await tab.click("#publish button");
      await tab.see("#events li:nth-child(2) code", "2");
    }));

  it("counts outlast a restart, and the graph follows someone else's edit", () =>
    withTarget(async (tab, server) => {
      await server.publish("orders", { quantity: 0 }, { quantity: 1 }, { quantity: 2 });
      await tab.click("#pipelines a", "orders");
      const passed = "#stage-rows td:nth-child(6)";
      await tab.until(passed, (counts) => counts.join() === "2,2");
      await server.pause();
      await server.resume();
      await tab.page.reload();
      await tab.until(passed, (counts) => counts.join() === "2,2");

      await tab.see("#graph", "notify");
      const { definition } = JSON.parse(await server.call("/api/v1/disruptor/orders"));
      await server.send("PUT", "/api/v1/disruptor/orders", { ...definition, flow: "< (check, notify) >" });
      await tab.until('#graph svg:not([aria-label*="check -> notify"])', (graphs) => graphs.length === 1);
    }));

  it("the list of events is what its controls say", () =>
    withTarget(async (tab, server) => {
      await server.publish("orders", { quantity: 0 }, { quantity: 7 });
      await tab.click("#pipelines a", "orders");
      await tab.fill("#events-filter", "sequence");
      await server.publish("orders", { quantity: 8 });
      await tab.see("#events-status", "Read up to 2, 0 with this text from 0 on");
      await tab.fill("#events-filter", "");
      await tab.until("#events li", (events) => events.length === 3);
      await tab.page.select("#events-after", "check");
      await tab.until("#events li", (events) => events.length === 2);
      await tab.page.goto(`${server.url}/#/`);
      await tab.click("#pipelines a", "orders");
      await tab.see("#graph", "notify");
      assert.equal(await tab.value("#events-after"), "check");
    }));

  it("a deleted group's letter holds up no other, and dismissing all needs a confirmation", () =>
    withTarget(async (tab, server, target) => {
      const group = "/api/v1/disruptor/orders/groups/billing";
      await server.publish("orders", { quantity: 0 });
      await server.send("PUT", group, {});
      const { lease } = await server.send("POST", `${group}/pull`);
      await server.send("POST", `${group}/reject`, { sequences: [0], lease });
      await fetch(server.url + group, { method: "DELETE" });
      target.status = 400;
      await server.publish("orders", { quantity: 1 });
      await tab.click("#pipelines a", "orders");
      await tab.click("#dead-send-all", "Send all 2 again");
      await tab.see("#dead-result", "1 sent again. 1 refused");
      await tab.see("#dead summary", "Event 2");
      await tab.click("#dead-dismiss-all");
      await tab.click("#dialog-submit", "Dismiss all");
      await tab.see("#dead-result", "2 dismissed.");
    }));

  it("a killed leader leads nothing, and its lag is unknown", async () => {
    const names = ["node-0", "node-1", "node-2"];
    const peers = (await Promise.all(names.map(async (it) => `${it}=127.0.0.1:${await freePort()}`))).join();
    const config = { server: { cluster: { balance: false } }, pipelines: [{ name: "orders" }] };
    const start = (/** @type {string} */ it) => Server.start(config, {}, ["--node", it, "--peers", peers]);
    const servers = await Promise.all(names.map(start));
    try {
      const tab = await Tab.open(browser, `${servers[0]?.url}/#/cluster`);
      await tab.see("#copies td:nth-child(4)", names.join(", "));
      const leader = await tab.see("#copies td:nth-child(2)", "node-");
      await tab.page.goto(`${servers[leader === "node-0" ? 1 : 0]?.url}/#/cluster`);
      await servers[names.indexOf(leader)]?.kill();
      await tab.see("#copies td:nth-child(3)", `${leader} (down)`);
      await tab.see("#members tr", "unknown");
      await tab.until("#members td:nth-child(3)", (leads) => leads.toSorted().join() === "0,0,1");
      await tab.close();
    } finally {
      await Promise.all(servers.map((server) => server.stop()));
    }
  });

  it("a service's partitions stay below its row, however the table is sorted", () =>
    withServer(
      { pipelines: [{ name: "bank-1a" }] },
      async (tab, server) => {
        const parts = [0, 1, 2, 3, 4, 5].flatMap((index) => [`bank-${index}`, `bank-${index}-outputs`]);
        const service = ["bank (service)", ...parts];
        await tab.see("#pipelines tr", "6 partitions");
        await tab.click("th button", "Pipeline");
        await tab.until("#pipelines th", (names) => names.join() === [...service, "bank-1a"].join());
        await tab.click("th button", "Pipeline");
        await tab.until("#pipelines th", (names) => names.join() === ["bank-1a", ...service].join());
        assert.deepEqual(await tab.texts("#pipelines .part th"), parts);
        await tab.until("#pipelines .state", (states) => states.filter((it) => it === "live").length === 6);
        await tab.checkLayout();
        await tab.page.goto(`${server.url}/#/pipelines/bank-4`);
        await tab.see("#service-summary", "One of the 6 partitions of bank. Phase: live.");
      },
      { example: "bank" },
    ));

  it("a server shows the pipelines that only others have, and marks a remote standby", async () => {
    const names = ["node-0", "node-1", "node-2", "node-3"];
    const peers = (await Promise.all(names.map(async (it) => `${it}=127.0.0.1:${await freePort()}`))).join();
    const config = {
      server: { cluster: { balance: false } },
      pipelines: [{ name: "bank", replicas: 3 }],
    };
    const start = (/** @type {string[]} */ ...words) => Server.start(config, {}, words, "bank");
    const servers = await Promise.all([
      ...names.map((it) => start("--node", it, "--peers", peers)),
      start("--node", "far", "--peers", `far=127.0.0.1:${await freePort()},${peers}`, "--second-site"),
    ]);
    try {
      const tab = await Tab.open(browser, `${servers[0]?.url}`);
      const states = "#pipelines .part .state";
      const isLed = (/** @type {string} */ state) => /^(live|standby), led by node-\d$/.test(state);
      await tab.until(states, (all) => all.filter(isLed).length === 6);
      const row = await tab.see("#pipelines .part th", "(on other servers)");
      const [absent = ""] = row.split(" ");
      await tab.click("#pipelines a", absent);
      await tab.see("#copy", "Only other servers have replicas. node-");
      await tab.see("#state", "live");
      await tab.see("#graph", "book");
      await tab.see("#service-replicas", "far: remote standby");
      await tab.page.select("#call-name", "total");
      await tab.click("#call button", "Query");
      await tab.see("#call-status", '"reply":0');
      await tab.click("#cluster-link");
      await tab.see("#members th", "far (remote standby)");
      await tab.see("#copies td", "remote standby far");
      assert.deepEqual(await tab.texts(`#copies tr:has(th [href$=${absent}]) button`), []);
      await tab.click("nav a", "Pipelines");
      await Promise.all(servers.slice(1).map((server) => server.kill()));
      await tab.see(`#pipelines .part:has([href$=${absent}]) .critical`, "led by no server");
      await tab.see("#pipelines .critical", "6 partitions");
      await tab.close();
    } finally {
      await Promise.all(servers.map((server) => server.stop()));
    }
  });

  it("a cluster: who leads what, and what to do while a server is down", async () => {
    const peers = `node-0=127.0.0.1:${await freePort()},node-1=127.0.0.1:${await freePort()}`;
    const [first, second] = await Promise.all(
      ["node-0", "node-1"].map((name) => {
        const words = ["--node", name, "--peers", peers];
        // Only the test may move the leadership, however slow the machine is.
        return Server.start({ server: { cluster: { lease: "1 min", balance: false } } }, {}, words);
      }),
    );
    try {
      assert.ok(first && second);
      const tab = await Tab.open(browser, second.url);
      await tab.click("#cluster-link");
      await tab.until(
        "#members tr",
        (rows) => rows.length === 2 && rows.every((row) => row.includes("alive")),
      );
      const orders = { name: "orders", stages: { check: { filter: "true" } } };
      await first.call("/api/v1/disruptor", JSON.stringify(orders));
      const led = await tab.see("#copies tr", "orders");
      if (led.includes("node-1")) {
        await first.call("/api/v1/cluster/pipelines/orders/promote", "");
      }
      await tab.see("#copies tr", "node-0");
      await tab.click("#copies a", "orders");
      await tab.see("#copy", "This is a standby replica. node-0 leads the pipeline");
      // Its stages don't run here, which is no problem. On a slow machine, an alert lasts until it follows.
      await tab.until(ALERTS, (alerts) => alerts.length === 0);
      await tab.click("#cluster-link");
      await tab.click("#copies button", "Make this server the leader");
      await tab.see("#copies-status", "This server took over orders");
      await first.pause();
      await tab.see("#members tr", "left");
      await tab.close();
    } finally {
      await Promise.all([first?.stop(), second?.stop()]);
    }
  });

  for (const [phone, dark] of [
    [false, false],
    [false, true],
    [true, false],
    [true, true],
  ]) {
    it(`${phone ? "phone" : "desktop"}, ${dark ? "dark" : "light"}: it fits, and is legible for all`, () => {
      const text = '<img src=x onerror="document.title=1">\u202e';
      const save = "save_each_order_in_the_daily_archive";
      const stages = { check: { map: `error("${"<i>wrong</i>"}")` }, [save]: { file: {} } };
      const orders = { name: "orders", flow: `< journal -> check -> ${save} >`, stages };
      const other = { name: "a-name-that-is-much-too-long-".repeat(3) };
      const options = {
        phone,
        dark,
        files: { "history.json": history({ orders: ["check"] }, () => [1, 2, 3, 4, 5]) },
      };
      return withServer(
        { pipelines: [orders, other] },
        async (tab, server) => {
          await server.publish("orders", text, { [text]: "long".repeat(200) });
          await server.send("PUT", `/api/v1/disruptor/orders/groups/${"long-".repeat(10)}`, {});
          await tab.see("#alerts li", "<i>wrong</i>");
          for (const [view, expected] of [
            ["", "a-name-that"],
            ["pipelines/orders/letters", "Event 1"],
            ["edit/orders", "Edit orders"],
          ]) {
            await tab.page.goto(`${server.url}/#/${view}`);
            await tab.see("main", expected ?? "");
            await tab.checkLayout();
          }
          assert.equal((await tab.page.$$("main img, main i")).length, 0);
        },
        options,
      );
    });
  }
});
