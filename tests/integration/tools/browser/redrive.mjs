// Finds a dead letter and redrives it.
import assert from 'node:assert/strict';

import { html, queue, run, url } from './session.mjs';

await run(async (page, arrive, browser) => {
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
});
