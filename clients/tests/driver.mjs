// Passes the conformance suite's commands to commands.mjs: in Node.js, or with `--browser` in a page.
// A browser trusts no file, so TRUSTED_KEY has the hash of the key of the trusted certificate.
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createInterface } from "node:readline";
import { Connection } from "disruptor-pipeline";
import WebSocket from "ws";

import { driver } from "./commands.mjs";

const { CHROMIUM, PAGE_PORT, TRUSTED_KEY } = process.env;
const write = (/** @type {object} */ event) => console.log(JSON.stringify(event));
const commands = () => createInterface({ input: process.stdin });

async function driveNode() {
  const options = (/** @type {any} */ { ca }) => ({ WebSocket, socketOptions: { ca: readFileSync(ca) } });
  const obey = driver(Connection, write, options);
  for await (const line of commands()) obey(JSON.parse(line));
}

async function driveBrowser() {
  /** @type {Record<string, string>} */
  const scripts = { "/index.js": "disruptor-pipeline", "/commands.mjs": "./commands.mjs" };
  const site = createServer(({ url = "" }, response) => {
    const script = scripts[url];
    response.setHeader("Content-Type", script ? "text/javascript" : "text/html");
    response.end(script ? readFileSync(new URL(import.meta.resolve(script))) : "");
  });
  await once(site.listen(Number(PAGE_PORT), "127.0.0.1"), "listening");
  const args = [`--ignore-certificate-errors-spki-list=${TRUSTED_KEY}`];
  // Chromium refuses its sandbox to root.
  if (process.getuid?.() === 0) args.push("--no-sandbox");
  const { default: puppeteer } = await import("puppeteer-core");
  const browser = await puppeteer.launch({ executablePath: CHROMIUM, args, timeout: 120_000 });
  const page = await browser.newPage();
  page.on("pageerror", (error) => console.error(error));
  await page.goto(`http://127.0.0.1:${PAGE_PORT}`, { timeout: 0 });
  await page.exposeFunction("report", write);
  const obey = await page.evaluateHandle(async (paths) => {
    const [client, commands] = await Promise.all(paths.map((path) => import(path)));
    return commands.driver(client.Connection, Reflect.get(globalThis, "report"), () => ({}));
  }, Object.keys(scripts));
  for await (const line of commands()) await obey.evaluate((it, command) => it(command), JSON.parse(line));
  await browser.close();
}

await (process.argv.includes("--browser") ? driveBrowser() : driveNode());
process.exit();
