// Runs a story in Chromium. The arguments of the process are the URL of the dashboard with its token, the queue, and a text with HTML.
/* global document */
import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import process from 'node:process';

const { chromium } = createRequire(import.meta.url)('playwright-core');
export const [url, queue, html] = process.argv.slice(2);

/** Calls `story` with a page, with a function that waits for the next page, and with the browser. */
export async function run(story) {
    const browser = await chromium.launch({
        executablePath: process.env.CHROMIUM,
        args: ['--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1', '--no-proxy-server'],
    });
    try {
        const page = await browser.newPage();
        page.setDefaultTimeout(120_000);
        const faults = [];
        page.on('pageerror', (error) => faults.push(error.message));
        // The page for a mistake in a form has the status 400.
        page.on('console', (message) => message.type() === 'error' && !message.text().includes('400') && faults.push(message.text()));
        page.on('request', (request) => request.url().startsWith(url.split('?')[0]) || faults.push(request.url()));

        /** Waits for a heading. Checks that no text has become an element, and that a narrow window has room. */
        async function arrive(name) {
            await page.getByRole('heading', { name }).first().waitFor();
            await page.waitForLoadState();
            assert.equal(await page.locator('body :is(img, script, b)').count(), 0);
            await page.setViewportSize({ width: 360, height: 740 });
            assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), 360);
            await page.setViewportSize({ width: 1280, height: 800 });
        }

        await page.goto(url);
        await arrive('Queues');
        await story(page, arrive, browser);
        assert.deepEqual(faults, []);
    } finally {
        await browser.close();
    }
}
