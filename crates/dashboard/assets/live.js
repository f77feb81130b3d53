// Keeps a page up to date. The node sends the page again each second, over one stream, and this
// script changes only what differs. So the focus, the selection and typed text stay as they are.
'use strict';

/** A page without news for so long is marked as stale. A node sends something every 2 s. */
const STALE_MS = 5000;
/** How often a tab asks that has no stream. */
const POLL_MS = 2000;
const SIGNED_OUT = 401;

const live = /** @type {HTMLElement} */ (document.getElementById('live'));
const stale = /** @type {HTMLElement} */ (document.getElementById('stale'));
const address = live.dataset.stream ?? '';
// The only place where text becomes HTML. The node has escaped everything that people typed.
const policy = Reflect.get(window, 'trustedTypes')?.createPolicy('leasehold', {
  createHTML: String,
});

/** @type {EventSource | undefined} */
let stream;
let updatedAt = new Date();
let expectedAt = Date.now() + STALE_MS;
let isSignedOut = false;

/** @param {string} html */
function show(html) {
  const page = new DOMParser().parseFromString(policy?.createHTML(html) ?? html, 'text/html');
  updateChildren(live, page.body);
  updatedAt = new Date();
  expectedAt = Date.now() + STALE_MS;
  markStale();
}

/**
 * @param {Element} shown
 * @param {Element} wanted
 */
function updateChildren(shown, wanted) {
  const children = [...wanted.childNodes];
  const keys = new Set(children.map(keyOf));
  for (const child of [...shown.childNodes]) {
    if (!keys.has(keyOf(child))) child.remove();
  }
  children.forEach((child, index) => {
    const old = shown.childNodes[index] ?? null;
    if (old && keyOf(old) === keyOf(child)) update(old, child);
    else shown.insertBefore(child, old);
  });
  while (shown.childNodes.length > children.length) shown.lastChild?.remove();
}

/**
 * Nodes with the same key stand for the same thing.
 * @param {Node} node
 */
function keyOf(node) {
  return node instanceof Element ? `${node.tagName}#${node.id}` : node.nodeName;
}

/**
 * @param {Node} shown
 * @param {Node} wanted
 */
function update(shown, wanted) {
  if (shown.isEqualNode(wanted)) return;
  if (!(shown instanceof Element && wanted instanceof Element)) {
    shown.nodeValue = wanted.nodeValue;
    return;
  }
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  updateChildren(shown, wanted);
}

function markStale() {
  const since = `The numbers below are from ${updatedAt.toISOString().slice(11, 19)} UTC.`;
  const cause = isSignedOut
    ? 'Your session has ended. Run "leasehold dashboard" to sign in again.'
    : 'This node does not answer. Run "leasehold dashboard" at another node.';
  const text = isSignedOut || Date.now() > expectedAt ? `${cause} ${since}` : '';
  if (stale.textContent !== text) stale.textContent = text;
  stale.className = text ? 'banner bad' : '';
}

/** Opens the stream while the tab is visible. A browser has only six connections to a node. */
function follow() {
  stream?.close();
  stream = undefined;
  if (document.hidden || isSignedOut) return;
  expectedAt = Date.now() + STALE_MS;
  stream = new EventSource(address);
  stream.onmessage = (event) => show(event.data);
  stream.addEventListener('alive', () => {
    expectedAt = Date.now() + STALE_MS;
  });
  stream.onerror = () => {
    expectedAt = Math.min(expectedAt, Date.now() + POLL_MS);
  };
}

/** Asks for the page if the node has refused the stream, because other tabs have all of them. */
async function poll() {
  if (stream?.readyState === EventSource.CLOSED && !isSignedOut) {
    try {
      // The node may wait for others, so an answer takes some seconds at times.
      if (!stale.textContent) expectedAt = Date.now() + 2 * STALE_MS;
      const answer = await fetch(`${address}&once=1`);
      isSignedOut = answer.status === SIGNED_OUT;
      if (answer.ok) show(await answer.text());
    } catch {
      expectedAt = 0;
    }
  }
  setTimeout(poll, POLL_MS);
}

document.addEventListener('visibilitychange', follow);
window.addEventListener('pagehide', () => stream?.close());
window.addEventListener('pageshow', follow);
setInterval(() => document.hidden || markStale(), 500);
setTimeout(poll, POLL_MS);
