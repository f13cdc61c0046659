// Refreshes the parts of a page that have `data-live`. The server renders and escapes all of them.
/* global document, fetch, getSelection, setTimeout, window, AbortSignal, DOMParser */

/** The time limit for a refresh, in milliseconds. */
const LIMIT = 10_000;

/**
 * Returns true if the user clicks or selects in a part, and its new content can wait: it has no new alert, and is not final.
 * @param {HTMLElement} part
 * @param {string} html
 * @returns {boolean}
 */
function canWait(part, html) {
    const selection = getSelection();
    const isInUse = part.matches(':active') || (selection?.type === 'Range' && selection.containsNode(part, true));
    /** @type {(root: ParentNode) => string} */
    const news = (root) => Array.from(root.querySelectorAll('.alert strong, [data-final]'), (node) => node.textContent).join();
    return isInUse && news(new DOMParser().parseFromString(html, 'text/html')) === news(part);
}

/**
 * Replaces the content of a part and keeps the focus, or marks the part as paused.
 * @param {HTMLElement} part
 * @param {string} html
 * @returns {void}
 */
function replace(part, html) {
    if (part.classList.toggle('paused', canWait(part, html))) return;
    /** @type {() => HTMLElement[]} */
    const controls = () => Array.from(part.querySelectorAll('a, button'));
    const focused = controls().find((control) => control === document.activeElement);
    part.innerHTML = html;
    controls().find((control) => control.outerHTML === focused?.outerHTML)?.focus({ preventScroll: true });
}

/**
 * Refreshes a part until its content is final.
 * @param {HTMLElement} part
 * @returns {Promise<void>}
 */
async function follow(part) {
    while (!part.querySelector('[data-final]')) {
        await new Promise((resolve) => setTimeout(resolve, Number(part.dataset.interval ?? 2000)));
        try {
            const response = await fetch(part.dataset.live ?? '', { signal: AbortSignal.timeout(LIMIT) });
            if (response.ok) replace(part, await response.text());
            document.body.classList.toggle('offline', !response.ok);
            document.body.classList.toggle('logged-out', response.status === 401);
        } catch {
            document.body.classList.add('offline');
        }
    }
}

document.querySelectorAll('[data-live]').forEach((part) => follow(/** @type {HTMLElement} */ (part)));

// Reading a long queue takes a while.
window.addEventListener('beforeunload', () => document.body.classList.add('loading'));
window.addEventListener('pageshow', () => document.body.classList.remove('loading'));
