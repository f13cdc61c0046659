// Confirms actions while their queues change. Each line of output names an event, which the test then causes.
import assert from 'node:assert/strict';
import process from 'node:process';
import { createInterface } from 'node:readline';

import { run, url } from './session.mjs';

const input = createInterface({ input: process.stdin });
const replies = input[Symbol.asyncIterator]();

async function meanwhile(event) {
    process.stdout.write(`${event}\n`);
    await replies.next();
}

const click = (page, role, name) => page.getByRole(role, { name }).first().click();
const heading = (page, name) => page.getByRole('heading', { name }).first().waitFor();

async function messagesArriveBeforeTheConfirmation(page, arrive) {
    await page.goto(`${url}queue?name=new`);
    await page.getByText('Manage').click();
    await click(page, 'button', 'Delete the queue…');
    await arrive('Delete the queue with 0 messages?');
    await meanwhile('1,000 messages arrive');
    await click(page, 'button', 'Delete the queue with 0 messages');
    await arrive('The queue was not deleted');
    await page.getByText('has grown from 0 to 1000').waitFor();

    await page.goto(`${url}queue?name=busy`);
    await page.getByText('Manage').click();
    await click(page, 'button', 'Empty the queue…');
    await arrive('Delete 5 messages?');
    await meanwhile('5 messages are handled, and 100 arrive');
    await click(page, 'button', 'Delete 5 messages');
    await arrive(/^0 messages deleted/);
}

async function theSecondOfTwinsIsDeleted(page, arrive) {
    await page.goto(`${url}messages?name=twins&list=delayed`);
    await page.locator('.waiting a').nth(1).click();
    await arrive('twin');
    await click(page, 'button', 'Delete…');
    await click(page, 'link', 'Cancel');
    await page.getByText('in 23h').waitFor();
    await click(page, 'button', 'Delete…');
    await arrive('Delete 1 waiting message?');
    assert.match(await page.locator('.chosen').innerText(), /^id "twin", key "acme", due in 23h \d+m$/);
    await click(page, 'button', 'Delete 1 waiting message');
    await arrive('1 waiting message deleted');
}

async function cancelKeepsTheFilter(page, arrive) {
    await page.goto(`${url}queue?name=orders`);
    await page.getByLabel('Cause').fill('panic');
    await click(page, 'button', 'Search');
    await arrive('1,000 of 1,001 dead letters');
    await click(page, 'button', 'Purge…');
    await arrive('Delete 1,000 dead letters?');
    await page.getByText('Filter: cause "panic"').waitFor();
    await page.getByText('and 990 more').waitFor();
    await click(page, 'link', 'Cancel');
    await arrive('1,000 of 1,001 dead letters');
    assert.equal(await page.getByLabel('Cause').inputValue(), 'panic');
}

async function startRedrive(page, queue, rate) {
    await page.goto(`${url}queue?name=${queue}&cause=panic`);
    await click(page, 'button', 'Redrive…');
    await page.getByLabel('At most').fill(rate);
    await click(page, 'button', /^Redrive [\d,]+ dead letters/);
}

// The test cuts the connection after 198 copies.
async function theConnectionIsLost(page, arrive) {
    await startRedrive(page, 'parcels', '100');
    await arrive('It is unknown how many dead letters were redriven');
    const text = await page.locator('main').innerText();
    assert.match(text, /some may be in both queues/);
    assert.doesNotMatch(text, /were not changed/);
}

// These pages get errors on purpose, which the first page of a session must not.
async function anEditAndARestartMeetARunningAction(browser) {
    const [editor, job] = [await browser.newPage(), await browser.newPage()];
    [editor, job].forEach((page) => page.setDefaultTimeout(120_000));
    await editor.goto(`${url}edit?name=orders&id=typo`);
    await editor.getByLabel('Body').fill('{"item": "lamp"}');
    await editor.getByLabel('Set a header').fill('fixed=yes');
    await startRedrive(job, 'orders', '1');
    await heading(job, 'redriven…');
    await click(editor, 'button', 'Redrive…');
    await editor.getByText('Another action is in progress').waitFor();
    assert.equal(await editor.getByLabel('Body').inputValue(), '{"item": "lamp"}');
    assert.equal(await editor.getByLabel('Set a header').inputValue(), 'fixed=yes');

    await meanwhile('the dashboard restarts');
    await heading(job, 'The result of this action is unknown');
    assert.doesNotMatch(await job.locator('main').innerText(), /continues|redriven…|not responding/);

    await click(editor, 'button', 'Redrive…');
    await click(editor, 'button', 'Redrive 1 dead letter');
    await heading(editor, '1 dead letter redriven');
}

try {
    await run(async (page, arrive, browser) => {
        await messagesArriveBeforeTheConfirmation(page, arrive);
        await theSecondOfTwinsIsDeleted(page, arrive);
        await cancelKeepsTheFilter(page, arrive);
        await theConnectionIsLost(page, arrive);
        await anEditAndARestartMeetARunningAction(browser);
    });
} finally {
    input.close();
}
