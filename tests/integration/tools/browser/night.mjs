// Pages through dead letters, searches, purges and edits them, and watches two outages. Each printed line asks for one.
/* global getSelection */
import assert from 'node:assert/strict';
import { stdout } from 'node:process';

import { run, url } from './session.mjs';

await run(async (page, arrive, browser) => {
    const click = (role, name) => page.getByRole(role, { name, exact: true }).first().click();
    const texts = (selector) => page.locator(selector).allInnerTexts();

    async function open(queue, heading) {
        await click('link', 'windlass');
        await click('link', queue);
        await arrive(heading);
    }

    async function search(label, text, heading) {
        await page.getByLabel(label, { exact: true }).fill(text);
        await click('button', 'Search');
        await arrive(heading);
    }

    async function confirm(order, result) {
        await click('button', order);
        await arrive(result);
        await click('link', 'Back to the queue');
    }

    /** Opens the form of a dead letter, lets `change` fill it, and leads to the confirmation. */
    async function edit(id, change) {
        await click('link', id);
        await click('link', 'Edit…');
        await change(page.getByLabel('Body'));
        await click('button', 'Redrive…');
        await arrive('Redrive 1 dead letter?');
    }

    // The token has left the address, and a browser without its cookie gets nothing.
    assert.equal(page.url(), url.replace(/\?.*/, 'overview'));
    const stranger = await browser.newPage();
    await stranger.goto(url);
    await stranger.context().clearCookies();
    assert.equal((await stranger.request.get(page.url())).status(), 401);

    await page.locator('tr', { hasText: 'parcels' }).getByText('measuring').waitFor();
    await page.getByText('Still measuring').waitFor();
    // The dead letter of the deleted queue is in only one of these.
    await page.locator('.card.ready .value', { hasText: /^~?2$/ }).waitFor();
    await page.locator('.card.dead .value', { hasText: /^156$/ }).waitFor();

    await open('builds', '1 dead letter in parked');
    assert.deepEqual(await texts('.letters .id'), ['build-7']);

    await open('orders', '150 dead letters');
    await click('link', 'Show the oldest first');
    const ids = [];
    for (let end = 25; end <= 150; end += 25) {
        await page.getByText(`to ${end} of 150`).waitFor();
        await page.waitForLoadState();
        ids.push(...(await texts('.letters .id')));
        if (end < 150) await click('link', 'Next');
    }
    assert.deepEqual(ids, Array.from({ length: 150 }, (_, number) => `m-${number}`));

    await open('parcels', '4 dead letters');
    await click('link', 'terminal');
    await arrive('3 of 4 dead letters');
    assert.deepEqual(await texts('.chips q'), ['terminal: declined']);
    await search('Id', 'long ', '1 of 4 dead letters');
    assert.deepEqual([await texts('.letters .id'), await texts('.chips q')], [['long'], ['long ']]);
    await click('link', '×');
    await page.locator('.chips').waitFor({ state: 'detached' });

    await search('Older than', '1d', '1 of 4 dead letters');
    await click('button', 'Purge…');
    await confirm('Delete 1 dead letter', '1 dead letter deleted');

    await edit('header', () => page.getByLabel('Set a header').fill('tenant = initech'));
    assert.deepEqual(await texts('.changes td'), ['tenant', 'acme', 'initech']);
    await page.getByText('The body stays as it is.').waitFor();
    await confirm('Redrive 1 dead letter', '1 dead letter redriven');

    await edit('csv', async (body) => body.fill((await body.inputValue()).replace('lamp', 'desk')));
    await confirm('Redrive 1 dead letter', '1 dead letter redriven');

    await click('link', 'long');
    await arrive('long');
    assert.equal(JSON.parse(await page.locator('pre').innerText()).length, 670);
    await click('link', 'Show all of it');
    await page.getByText(`${'x'.repeat(1200)}end`).waitFor();
    await click('link', 'parcels');
    await edit('long', async (body) => body.fill((await body.inputValue()).replace('item', 'thing')));
    await confirm('Redrive 1 dead letter', '1 dead letter redriven');

    await click('link', 'windlass');
    await arrive('Queues');
    stdout.write('stop the management API\n');
    await page.getByText('The management API is unavailable').waitFor();
    assert.equal(await page.getByText('The broker is unreachable').count(), 0);
    await open('orders', '150 dead letters');

    await page.locator('.card .label').first().evaluate((word) => getSelection().selectAllChildren(word));
    await page.getByText('Updates are paused').waitFor();
    stdout.write('stop the broker\n');
    await page.getByText('The broker is unreachable').waitFor();
    await page.getByText('Updates are paused').waitFor({ state: 'hidden' });
    await stranger.getByText('The dashboard has a new token').waitFor();
});
