// Keeps a page up to date. The node sends the page again each second, over one stream, and this
// script changes only what differs. So the focus, the selection and typed text stay as they are.
//
// A watchdog marks the page as stale. Only news that is certainly from the node resets it, because
// a proxy may answer in place of a dead node with an error, with a page of its own, or not at all.
'use strict';

/** How often the watchdog runs. */
const TICK_MS = 250;
/** A page without news for so long is stale. With one tick, that is within the promised 5 s. */
const STALE_MS = 4500;
/** A page this old is stale even if the node is up. Slow pages update every 10 s. */
const MAX_PAGE_AGE_MS = 30000;
/** A stream without events for so long is broken or buffered. A node sends one every 2 s. */
const QUIET_MS = 3000;
/** How often a tab without a working stream polls, and how often it tries a new stream. */
const POLL_MS = 2000;
const REOPEN_MS = 10000;
/** A node may wait for other nodes, so a page can take several seconds. */
const POLL_TIMEOUT_MS = 15000;
/** While a poll is in flight, the tab asks this often whether the node is still up. */
const PING_MS = 750;
const SIGNED_OUT = 401;
/** Behind a load balancer, one node may reject a session that the others accept. */
const MAX_REJECTIONS = 3;
/** During a rolling upgrade, nodes have different assets. A tab reloads at most this often. */
const RELOAD_MS = 60000;

const live = /** @type {HTMLElement} */ (document.getElementById('live'));
const stale = /** @type {HTMLElement} */ (document.getElementById('stale'));
const address = live.dataset.stream ?? '';
// The only place where text becomes HTML. The node has escaped everything that people typed.
const policy = Reflect.get(window, 'trustedTypes')?.createPolicy('leasehold', {
  createHTML: String,
});

/** @type {EventSource | undefined} */
let stream;
let streamOpenedAt = Date.now();
let streamHeardAt = Date.now();
let polledAt = 0;
let isPolling = false;
let pingedAt = 0;
let isPinging = false;
/** When the node was last known to be up. */
let heardAt = Date.now();
/** When the page last changed, and when the tab last became visible. */
let updatedAt = Date.now();
let visibleAt = Date.now();
let isStale = false;
/** How many requests were rejected for lack of a session since the last page. */
let rejections = 0;

/**
 * The time since `moment`. If the clock was set back, that counts as a long time, too.
 * @param {number} moment
 */
function since(moment) {
  return Math.abs(Date.now() - moment);
}

/**
 * Shows a page, unless it lacks the headline that each live page of a node has.
 * @param {string} html
 * @returns {boolean} whether the page is shown
 */
function show(html) {
  const page = new DOMParser().parseFromString(policy?.createHTML(html) ?? html, 'text/html');
  if (!page.getElementById('health')) return false;
  document.dispatchEvent(new CustomEvent('live:parsed', { detail: page.body }));
  updateChildren(live, page.body);
  document.dispatchEvent(new CustomEvent('live:patched'));
  updatedAt = Date.now();
  isStale = false;
  rejections = 0;
  return true;
}

/**
 * Elements with `data-keep` belong to other scripts, and stay.
 * @param {Element} shown
 * @param {Element} wanted
 */
function updateChildren(shown, wanted) {
  const children = [...wanted.childNodes];
  const keys = new Set(children.map(keyOf));
  /** @type {ChildNode[]} */
  const unmatched = [];
  for (const child of [...shown.childNodes]) {
    if (child instanceof Element && child.hasAttribute('data-keep')) continue;
    if (keys.has(keyOf(child))) unmatched.push(child);
    else child.remove();
  }
  for (const child of children) {
    // A removed element leaves its white space behind.
    while (child instanceof Element && unmatched[0]?.nodeValue?.trim() === '') {
      unmatched.shift()?.remove();
    }
    const old = unmatched[0] ?? null;
    if (old && keyOf(old) === keyOf(child)) {
      update(old, child);
      unmatched.shift();
    } else {
      shown.insertBefore(child, old);
    }
  }
  for (const child of unmatched) child.remove();
}

/**
 * Nodes with the same key stand for the same thing. A link must never turn into another one while it
 * has the focus or is being clicked. A button's key is its label, because its URL may have the time.
 * @param {Node} node
 */
function keyOf(node) {
  if (node instanceof HTMLAnchorElement) {
    return `A ${node.matches('.button') ? node.textContent : node.getAttribute('href')}`;
  }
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
  if (shown instanceof HTMLDetailsElement) wanted.toggleAttribute('open', shown.open);
  for (const name of shown.getAttributeNames()) {
    if (!wanted.hasAttribute(name)) shown.removeAttribute(name);
  }
  for (const { name, value } of wanted.attributes) {
    if (shown.getAttribute(name) !== value) shown.setAttribute(name, value);
  }
  updateChildren(shown, wanted);
}

/** Once a page is stale, only a new page ends that. A sign of life is not enough. */
function markStale() {
  const pageAgeMs = Math.min(since(updatedAt), since(visibleAt));
  isStale ||=
    rejections >= MAX_REJECTIONS || since(heardAt) > STALE_MS || pageAgeMs > MAX_PAGE_AGE_MS;
  const cause = rejections
    ? 'Your session has ended. Reload the page to sign in again.'
    : 'This node does not answer. The page keeps trying. Another node may work.';
  const time = document.getElementById('source')?.dataset.time ?? 'an earlier time';
  const text = isStale ? `${cause} The numbers below are from ${time}.` : '';
  if (stale.textContent !== text) stale.textContent = text;
  stale.className = text ? 'banner bad' : '';
}

function openStream() {
  streamOpenedAt = Date.now();
  stream = new EventSource(address);
  const noteEvent = () => {
    heardAt = streamHeardAt = Date.now();
  };
  stream.onmessage = (event) => show(event.data) && noteEvent();
  stream.addEventListener('alive', noteEvent);
  stream.addEventListener('upgraded', reloadIfIdle);
}

/** Fetches the style and scripts of a new release, because no user reloads a wall screen. */
function reloadIfIdle() {
  const isTyping = document.activeElement?.matches('input, select, textarea');
  if (performance.now() > RELOAD_MS && !isTyping) location.reload();
}

function closeStream() {
  stream?.close();
  stream = undefined;
}

/**
 * Sends a request with a new number, which the node repeats at the start of its response.
 * @param {'once' | 'ping'} field
 * @param {number} timeoutMs
 * @returns {Promise<string | undefined>} the rest of the response, if it is from the node
 */
async function ask(field, timeoutMs) {
  const sentAt = Date.now();
  try {
    const signal = AbortSignal.timeout(timeoutMs);
    const response = await fetch(`${address}&${field}=${sentAt}`, { signal, redirect: 'error' });
    if (response.status === SIGNED_OUT) rejections += 1;
    const text = await response.text();
    const proof = `<!--leasehold ${sentAt}-->`;
    if (!text.startsWith(proof)) return undefined;
    if (response.headers.has('leasehold-upgraded')) reloadIfIdle();
    // A proxy may have held the response back, so it shows only that the node was up at `sentAt`.
    if (since(sentAt) < since(heardAt)) heardAt = sentAt;
    return text.slice(proof.length);
  } catch {
    return undefined;
  }
}

async function poll() {
  isPolling = true;
  polledAt = pingedAt = Date.now();
  const html = await ask('once', POLL_TIMEOUT_MS);
  isPolling = false;
  // If the stream has delivered meanwhile, its page is the newer one.
  if (html && since(updatedAt) >= since(polledAt)) show(html);
  // A load balancer may send the next request to a node that works, so retry at the next tick.
  if (!html && !isStale) polledAt = 0;
}

async function ping() {
  isPinging = true;
  pingedAt = Date.now();
  await ask('ping', STALE_MS);
  isPinging = false;
}

/** Polls while the stream delivers nothing, and tries a new stream from time to time. */
function tick() {
  if (document.hidden) return;
  // A quiet stream is closed, so that old events from a proxy's buffer never look like news.
  const isQuiet = Math.min(since(streamOpenedAt), since(streamHeardAt)) > QUIET_MS;
  if (isQuiet || stream?.readyState === EventSource.CLOSED) closeStream();
  const isStreaming = stream && since(streamHeardAt) <= QUIET_MS;
  if (!stream && since(streamOpenedAt) > REOPEN_MS) openStream();
  if (!isStreaming && !isPolling && since(polledAt) >= POLL_MS) poll();
  if (isPolling && !isPinging && since(pingedAt) >= PING_MS) ping();
  markStale();
}

/** Only a visible tab has a stream, because a browser has only six connections to a node. */
function follow() {
  closeStream();
  if (document.hidden) return;
  heardAt = streamHeardAt = visibleAt = Date.now();
  openStream();
}

document.addEventListener('visibilitychange', follow);
window.addEventListener('pagehide', closeStream);
window.addEventListener('pageshow', follow);
setInterval(tick, TICK_MS);
