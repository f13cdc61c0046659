// Finds a queue without a consumer, and repairs it in each way.
import assert from 'node:assert/strict';

import { html, queue, run } from './session.mjs';

await run(async (page, arrive) => {
    const click = (role, name) => page.getByRole(role, { name }).first().click();

    async function confirm(button, order, result) {
        await click('button', button);
        await arrive(`${order}?`);
        await click('button', order);
        await arrive(result);
    }

    assert.equal(await page.locator('tbody tr:first-child.stuck .tag').innerText(), 'no consumer');
    await page.locator('tr.stuck td.delayed a').click();
    await arrive('All delayed messages');
    await page.getByText('Nothing consumes this queue').waitFor();
    assert.equal(await page.locator('td.error').innerText(), `failed: ⟨U+202E⟩${html}`);
    assert.match(await page.locator('td.due').innerText(), /^in (1h|59m( \d+s)?)$/);
    await page.locator('.waiting a').click();
    await arrive(html);
    await confirm('Run now…', 'Run 1 delayed message now', '1 delayed message made ready');
    await click('link', 'Back to the queue');

    await click('link', 'Ready');
    await arrive('All ready messages');
    await page.getByLabel('Text in the body').fill('spam');
    await click('button', 'Search');
    await arrive('Matching ready messages');
    await confirm('Delete…', 'Delete 1,000 waiting messages', '1,000 waiting messages deleted');
    await click('link', 'Back to the queue');

    await click('link', 'Dead letters');
    await page.locator('.letters a').click();
    await click('link', 'Edit…');
    await arrive('Edit typo');
    const body = page.getByLabel('Body');
    assert.equal(await body.inputValue(), '\n{"item": "</textarea>⟨U+202E⟩"}');
    await body.fill('{"item": ');
    await click('button', 'Redrive…');
    await page.getByText('The edit is invalid').waitFor();
    assert.equal(await body.inputValue(), '{"item": ');
    await body.fill('{\n"item": "lamp"}');
    await confirm('Redrive…', 'Redrive 1 dead letter', '1 dead letter redriven');

    await click('link', 'Queues');
    await click('link', 'abandoned');
    await page.getByText('Manage').click();
    await confirm('Empty the queue…', 'Delete 2 messages', '2 messages deleted');
    await click('link', 'Back to the queue');
    await page.getByText('Manage').click();
    await confirm('Delete the queue…', 'Delete the queue with 0 messages', 'The queue was deleted');
    await click('link', 'All queues');
    await page.getByRole('link', { name: 'abandoned', exact: true }).waitFor({ state: 'detached' });
    await page.getByRole('link', { name: queue }).waitFor();
});
