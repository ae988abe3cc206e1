// A tab of a real browser, used as a person does: by what is visible, with the pointer and the keyboard.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { createRequire } from "node:module";
import { setTimeout as pause } from "node:timers/promises";

/** @import { Browser, KeyInput, Page } from "puppeteer-core" */

/** A test gives up after so many looks at the page, with 100 ms between them. */
const PATIENCE = 400;

export class Tab {
  /** What went wrong in the page's scripts, or against its security policy. @type {string[]} */
  #errors = [];

  /** @param {Page} page */
  constructor(page) {
    this.page = page;
    page.on("pageerror", (error) => this.#errors.push(String(error)));
    page.on("console", (message) => {
      // The browser itself reports each answer that isn't 200, and some tests stop the server.
      if (
        message.type() === "error" &&
        !/^(Failed to load resource|WebSocket connection to)/.test(message.text())
      ) {
        this.#errors.push(message.text());
      }
    });
  }

  /**
   * @param {Browser} browser
   * @param {string} url
   * @param {{phone?: boolean, dark?: boolean}} [kind]
   */
  static async open(browser, url, { phone = false, dark = false } = {}) {
    const context = await browser.createBrowserContext();
    const page = await context.newPage();
    page.setDefaultNavigationTimeout(120_000);
    const size = phone
      ? { width: 390, height: 844, isMobile: true, hasTouch: true }
      : { width: 1280, height: 900 };
    await page.setViewport(size);
    await page.emulateMediaFeatures([{ name: "prefers-color-scheme", value: dark ? "dark" : "light" }]);
    const tab = new Tab(page);
    await page.goto(url);
    return tab;
  }

  /** Closes the tab, and fails if a script has failed. */
  async close() {
    await this.page.browserContext().close();
    assert.deepEqual(this.#errors, []);
  }

  /**
   * Returns the texts of the visible elements.
   * @param {string} selector
   * @returns {Promise<string[]>}
   */
  texts(selector) {
    // One call finds and reads the elements, because a refresh may replace them between two calls.
    return this.page.evaluate(
      (selector) =>
        [...document.querySelectorAll(selector)]
          .filter((element) => element.checkVisibility())
          .map((element) => element.textContent ?? ""),
      selector,
    );
  }

  /**
   * Waits until the texts of the visible elements are as wanted, and returns them.
   * @param {string} selector
   * @param {(texts: string[]) => boolean} isWanted
   */
  async until(selector, isWanted) {
    /** @type {string[]} */
    let texts = [];
    for (let looks = 0; looks < PATIENCE; looks++) {
      texts = await this.texts(selector);
      if (isWanted(texts)) {
        return texts;
      }
      await pause(100);
    }
    throw new Error(`${selector} is still ${JSON.stringify(texts).slice(0, 1000)}, not ${isWanted}`);
  }

  /**
   * Waits until a visible element has this text.
   * @param {string} selector
   * @param {string} text
   */
  async see(selector, text) {
    const isThere = (/** @type {string} */ found) => found.includes(text);
    const texts = await this.until(selector, (texts) => texts.some(isThere)).catch((error) => {
      throw new Error(`looking for “${text}”: ${error.message}`);
    });
    return texts.find(isThere) ?? "";
  }

  /**
   * Clicks the first visible element with this text.
   * @param {string} selector
   * @param {string} [text]
   */
  async click(selector, text = "") {
    // A refresh of the page may replace or move the element between finding it and clicking it.
    for (let tries = 0; tries < PATIENCE; tries++) {
      await this.see(selector, text);
      if (await this.#tryClick(selector, text)) {
        return;
      }
    }
    throw new Error(`no click reaches ${selector} with “${text}”`);
  }

  /**
   * Returns false if the click didn't reach the element. Such a click has no effect.
   * @param {string} selector
   * @param {string} text
   */
  async #tryClick(selector, text) {
    for (const element of await this.page.$$(selector)) {
      const isWanted = await element.evaluate(
        (element, text) => element.checkVisibility() && (element.textContent ?? "").includes(text),
        text,
      );
      if (isWanted) {
        const guard = await element.evaluateHandle((element) => {
          const guard = { isHit: false, done: new AbortController() };
          const check = (/** @type {Event} */ event) => {
            guard.isHit = event.composedPath().includes(element);
            if (!guard.isHit) {
              event.preventDefault();
              event.stopImmediatePropagation();
            }
          };
          addEventListener("click", check, { capture: true, once: true, signal: guard.done.signal });
          return guard;
        });
        try {
          await element.click();
        } catch (error) {
          if (await element.evaluate((element) => element.isConnected)) {
            throw error;
          }
        }
        const isHit = guard.evaluate((guard) => {
          guard.done.abort();
          return guard.isHit;
        });
        // The guard is gone if the click has loaded another page.
        return isHit.catch(() => true);
      }
    }
    return false;
  }

  /**
   * Double-clicks a button, so slowly that the first click's request has finished before the second.
   * @param {string} selector
   * @param {() => Promise<unknown>} finished
   */
  async doubleClick(selector, finished) {
    await this.click(selector);
    await finished();
    await this.page.$eval(selector, (button) =>
      button.dispatchEvent(new MouseEvent("click", { detail: 2, bubbles: true, cancelable: true })),
    );
  }

  /**
   * Replaces what a field has.
   * @param {string} selector
   * @param {string} text
   */
  async fill(selector, text) {
    await this.see(selector, "");
    await this.page.click(selector, { count: 3 });
    await this.press("Backspace");
    await this.page.type(selector, text);
  }

  /**
   * Replaces a field's whole text in one step, as pasting does.
   * @param {string} selector
   * @param {string} text
   */
  async paste(selector, text) {
    await this.see(selector, "");
    await this.page.$eval(selector, (field) => /** @type {HTMLTextAreaElement} */ (field).select());
    await this.page.focus(selector);
    await this.page.keyboard.sendCharacter(text);
  }

  /**
   * Waits until a field is visible, and returns its text.
   * @param {string} selector
   */
  async value(selector) {
    await this.see(selector, "");
    return this.page.$eval(selector, (field) => /** @type {HTMLTextAreaElement} */ (field).value);
  }

  /** Fails if the page violates an accessibility rule, or is wider than the screen. */
  async checkLayout() {
    await this.page.evaluate(await readFile(createRequire(import.meta.url).resolve("axe-core"), "utf8"));
    const violations = /** @type {{id: string, nodes: {html: string, failureSummary: string}[]}[]} */ (
      await this.page.evaluate('axe.run({ resultTypes: ["violations"] }).then((report) => report.violations)')
    );
    assert.deepEqual(
      violations.map(({ id, nodes }) => [id, nodes[0]?.html, nodes[0]?.failureSummary]),
      [],
    );
    const [width, page] = await this.page.evaluate(() => [innerWidth, document.documentElement.scrollWidth]);
    assert.ok((page ?? 0) <= (width ?? 0), `${this.page.url()} is ${page} pixels wide, on ${width}`);
  }

  /** @param {KeyInput[]} keys */
  async press(...keys) {
    for (const key of keys) {
      await this.page.keyboard.press(key);
    }
  }

  /**
   * Presses Tab until an element with this text has the focus.
   * @param {string} text
   */
  async tabTo(text) {
    for (let presses = 0; presses < 100; presses++) {
      await this.press("Tab");
      if ((await this.page.evaluate(() => document.activeElement?.textContent ?? "")).includes(text)) {
        return;
      }
    }
    throw new Error(`Tab doesn't lead to ${text}`);
  }
}
