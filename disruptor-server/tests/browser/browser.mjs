// The browser that the tests of a file share.

import { after, before } from "node:test";
import puppeteer from "puppeteer-core";

import { Server } from "./server.mjs";
import { Tab } from "./tab.mjs";

/** @import { Browser } from "puppeteer-core" */

/** @type {Browser} */
export let browser;
before(async () => {
  // Chromium refuses its sandbox to root.
  const args = process.getuid?.() === 0 ? ["--no-sandbox"] : [];
  browser = await puppeteer.launch({ executablePath: process.env.CHROMIUM, args, timeout: 120_000 });
});
after(() => browser.close());

/**
 * Runs a test with a server and a tab.
 * @param {object} config
 * @param {(tab: Tab, server: Server) => Promise<void>} test
 * @param {{files?: Record<string, string>, phone?: boolean, dark?: boolean, example?: string}} [options]
 */
export async function withServer(config, test, { files, example, ...kind } = {}) {
  const server = await Server.start(config, files, [], example);
  try {
    const tab = await Tab.open(browser, server.url, kind);
    await test(tab, server);
    await tab.close();
  } finally {
    await server.stop();
  }
}
