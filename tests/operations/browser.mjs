// Finds a dead letter and redrives it. The arguments are the URL of the dashboard, the queue, and the HTML in the letter.
/* global document */
import assert from 'node:assert/strict';
import { createRequire } from 'node:module';
import process from 'node:process';

const { chromium } = createRequire(import.meta.url)('playwright-core');
const [url, queue, html] = process.argv.slice(2);

const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM,
    args: ['--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1', '--no-proxy-server'],
});
try {
    const page = await browser.newPage();
    page.setDefaultTimeout(120_000);
    const faults = [];
    page.on('pageerror', (error) => faults.push(error.message));
    page.on('console', (message) => message.type() === 'error' && faults.push(message.text()));
    page.on('request', (request) => request.url().startsWith(url) || faults.push(request.url()));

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
    // This page is never reloaded, so only its script can show the redrive.
    const watcher = await browser.newPage();
    await watcher.goto(url);

    await page.getByRole('link', { name: queue }).click();
    await arrive('61 dead letters');
    assert.deepEqual(await page.locator('.groups .cause').allInnerTexts(), ['terminal', html]);
    await page.getByLabel('Text in the body').fill('needle');
    await page.getByRole('button', { name: 'Search' }).click();
    await arrive('1 of 61 dead letters');

    await page.locator('.letters a').click();
    await arrive(html);
    assert.equal(await page.locator('.facts dd').first().innerText(), html);
    assert.equal(await page.locator('pre').innerText(), JSON.stringify({ needle: html }, null, 2));

    await page.getByRole('button', { name: 'Redrive' }).click();
    await arrive('Redrive 1 dead letter?');
    await page.getByRole('button', { name: 'Redrive 1 dead letter' }).click();
    await page.getByRole('link', { name: 'Back to the queue' }).waitFor();
    await arrive('1 dead letter redriven');

    await watcher.locator('td.dead', { hasText: '60' }).waitFor({ timeout: 120_000 });
    assert.equal(await watcher.locator('td.ready').innerText(), '1');
    assert.deepEqual(faults, []);
} finally {
    await browser.close();
}
