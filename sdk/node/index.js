// Licenses for speech engines. Open one client for the process, and check a license out for each
// phone call. The client works on a thread of its own, so a blocked event loop loses no license.
'use strict';

const fs = require('node:fs');
const { promisify } = require('node:util');
const { koffi, lh } = require('./native');

/**
 * @typedef {object} Settings
 * @property {string[] | Record<string, string>} nodes `host:port` of 1 to 64 nodes, or the site of
 *   each by its address. Name at least one node of each site.
 * @property {string} [site] The engine's own site, whose nodes the client prefers.
 * @property {string} [ca] The path of a PEM file. Without it, connections are not encrypted. The
 *   client reads this file and the next two again for each new connection.
 * @property {string} [certificate]
 * @property {string} [key]
 * @property {string} [serverName] The name in the nodes' certificates, if it is not their host.
 * @property {boolean} [learnsNodes] Whether to use the other nodes that these nodes name (true).
 * @property {string} [buildDate] `YYYY-MM-DD`. Licenses whose maintenance ended before it are not
 *   granted.
 * @property {number} [connectMs] The time to connect (1000).
 * @property {number} [requestMs] The time for one request (2000).
 * @property {number} [checkoutMs] The time for all attempts of a checkout (5000).
 * @property {(level: 'error' | 'warning' | 'info', text: string) => void} [log] By default, errors
 *   and warnings go to `process.emitWarning`.
 */

const TIMEOUT_MS = 5000;
/** How long `close` may block the event loop, for checkouts that are under way. */
const LAST_ANSWERS_MS = 1000;
const LEVELS = /** @type {const} */ (['error', 'warning', 'info']);
const ERROR_BYTES = koffi.sizeof('lh_error');

class LeaseholdError extends Error {
  /**
   * @param {'DENIED' | 'UNAVAILABLE' | 'OVERLOADED' | 'INVALID' | 'CLOSED' | 'CANCELED' | 'INTERNAL'} code
   * @param {string} text
   */
  constructor(code, text) {
    super(text);
    this.name = 'LeaseholdError';
    this.code = code;
    /**
     * Only with `DENIED`. The manual says what to do for each reason, such as `EXHAUSTED`.
     * @type {{ reason: string, retryAfterMs: number, feature: string, unitsInUse: number,
     *   unitsFrozen: number, unitsEntitled: number } | undefined}
     */
    this.denial = undefined;
  }
}

/**
 * The C library knows callbacks by their numbers.
 * @type {Map<number, (...values: any[]) => void>}
 */
const callbacks = new Map();
let lastCallback = 0;
const onAnswer = koffi.register(callNow, 'lh_on_answer *');
const onChange = koffi.register(callSoon, 'lh_on_change *');
const onLog = koffi.register(callSoon, 'lh_on_log *');

/** Units that the engine holds. They are renewed until the check-in, even without a reference. */
class License {
  /** @type {unknown} `null` after the check-in. */
  #handle;
  #held;
  #watcher = 0;

  /**
   * Only the client makes licenses.
   * @param {unknown} handle
   * @param {Set<License>} held
   */
  constructor(handle, held) {
    this.#handle = handle;
    this.#held = held.add(this);
  }

  /**
   * Whether the engine may start work with the license. If it has lapsed, the engine may finish the
   * running phone call, and the client tries to get a new one.
   * @returns {boolean}
   */
  isValid() {
    return lh.license_is_valid(this.#handle);
  }

  /** For how long the license stays valid without a renewal. 0: it is not valid. */
  leftMs() {
    return Number(lh.license_left_ms(this.#handle));
  }

  /**
   * Calls `watcher(false)` when the license lapses, and `watcher(true)` when it is valid again.
   * @param {(isValid: boolean) => void} watcher
   */
  watch(watcher) {
    const handle = this.#unlessCheckedIn();
    callbacks.set((this.#watcher ||= ++lastCallback), watcher);
    call(lh.license_watch, handle, onChange, this.#watcher);
  }

  /**
   * Counts work for the vendor's bill. This does not wait for a node.
   * @param {string} feature
   * @param {{ recognitions?: number, syntheses?: number, cpaResults?: number }} work
   */
  report(feature, work) {
    const { recognitions = 0, syntheses = 0, cpaResults = 0, ...unknown } = object('work', work);
    refuse(unknown);
    const counts = [recognitions, syntheses, cpaResults].map((count) => whole('count', count));
    call(lh.license_report, this.#unlessCheckedIn(), text('feature', feature), ...counts);
  }

  /** Returns the units in the background. A second call does nothing. */
  checkin() {
    lh.license_free(this.#release());
  }

  /**
   * Returns the units, and waits until a node has confirmed that. This takes a thread of Node's pool
   * meanwhile, so use `checkin` for ordinary calls.
   */
  async checkinAndWait(timeoutMs = TIMEOUT_MS) {
    whole('timeoutMs', timeoutMs);
    this.#unlessCheckedIn();
    const handle = this.#release();
    await callOnPool(lh.license_checkin_wait, handle, timeoutMs).finally(() =>
      lh.license_free(handle),
    );
  }

  #unlessCheckedIn() {
    if (this.#handle === null)
      throw new LeaseholdError('INVALID', 'the license is checked in already');
    return this.#handle;
  }

  #release() {
    const handle = this.#handle;
    this.#handle = null;
    this.#held.delete(this);
    callbacks.delete(this.#watcher);
    return handle;
  }
}

class Client {
  /** @type {unknown} */
  #handle;
  /** @type {Set<License>} */
  #held = new Set();
  /** @type {Set<Promise<unknown>>} Checkouts and flushes. The process runs while there are any. */
  #waiting = new Set();
  /** @type {Promise<void> | undefined} */
  #closed;
  /** @type {ReturnType<typeof koffi.node.poll> | undefined} */
  #events;
  #log = ++lastCallback;
  #closeAtExit = () => {
    this.#closed ??= Promise.resolve();
    try {
      this.#closeNow(TIMEOUT_MS);
    } catch (error) {
      fs.writeSync(process.stderr.fd, `${error}\n`);
    }
  };

  /**
   * Does not wait: the client connects with its first checkout. A client that is open when the
   * process exits is closed then.
   * @param {Settings} settings
   */
  constructor(settings) {
    const { log = warn, ...others } = object('settings', settings);
    const [config, opened] = [lh.config_new(), [null]];
    try {
      configure(config, others);
      lh.config_set_log(config, onLog, this.#log);
      call(lh.client_open, config, opened);
    } finally {
      lh.config_free(config);
    }
    this.#handle = opened[0];
    callbacks.set(this.#log, (level, line) => log(LEVELS[level - 1], line));
    this.#events = koffi.node.poll(lh.client_event_fd(this.#handle), { readable: true }, () => {
      if (lh.client_dispatch(this.#handle, 0, null) !== 0) this.#events?.stop();
    });
    this.#events.unref();
    process.on('exit', this.#closeAtExit);
  }

  /**
   * Checks out all of the units, or none.
   * @param {string | string[] | Record<string, number>} features One unit of each, or the units by
   *   feature.
   * @param {{ waitMs?: number, signal?: AbortSignal }} [options] If the units are in use, the
   *   checkout waits up to `waitMs` (at most 60000) for them. `signal` cancels it.
   * @returns {Promise<License>}
   */
  async checkout(features, options = {}) {
    const { waitMs = 0, signal, ...unknown } = object('options', options);
    refuse(unknown);
    if (signal !== undefined && !(signal instanceof AbortSignal)) {
      throw new LeaseholdError('INVALID', 'signal is not valid: expected an AbortSignal');
    }
    const lines = entries(features, 1).map(([feature, units]) => ({
      feature: text('feature', feature),
      units: whole('units', units),
    }));
    const [handle, number, ticket] = [this.#unlessClosed(), ++lastCallback, [0]];
    if (signal?.aborted) throw new LeaseholdError('CANCELED', 'the checkout was canceled');
    call(
      lh.checkout_start,
      handle,
      lines,
      lines.length,
      whole('waitMs', waitMs),
      onAnswer,
      number,
      ticket,
    );
    const cancel = () => lh.checkout_cancel(handle, ticket[0]);
    signal?.addEventListener('abort', cancel);
    const answer = new Promise((resolve, reject) => {
      callbacks.set(number, (license, error) => {
        callbacks.delete(number);
        signal?.removeEventListener('abort', cancel);
        if (error) reject(errorAt(error));
        else resolve(new License(license, this.#held));
      });
    });
    return this.#waitFor(answer);
  }

  /** How many checkouts the client has in each state. */
  counts() {
    const counts = { asking: 0, valid: 0, lapsed: 0, ending: 0 };
    call(lh.client_counts, this.#unlessClosed(), counts);
    return counts;
  }

  /** Reports all work now, and waits until nodes have confirmed that and all check-ins. */
  async flush(timeoutMs = TIMEOUT_MS) {
    await this.#waitFor(
      callOnPool(lh.client_flush, this.#unlessClosed(), whole('timeoutMs', timeoutMs)),
    );
  }

  /** Checks all licenses in, and waits as `flush` does. The client is closed even if that fails. */
  async close(timeoutMs = TIMEOUT_MS) {
    await (this.#closed ??= this.#close(whole('timeoutMs', timeoutMs)));
  }

  /** @param {number} timeoutMs */
  async #close(timeoutMs) {
    this.#held.forEach((license) => license.checkin());
    let lastMs = 0;
    try {
      await this.#waitFor(callOnPool(lh.client_flush, this.#handle, timeoutMs));
      lastMs = Math.min(timeoutMs, LAST_ANSWERS_MS);
    } finally {
      process.off('exit', this.#closeAtExit);
      await this.#closeAndFree(lastMs);
    }
  }

  /** @param {number} timeoutMs */
  async #closeAndFree(timeoutMs) {
    try {
      this.#closeNow(timeoutMs);
    } catch (error) {
      // Without time to wait, this only repeats the failure of the flush.
      if (timeoutMs > 0) throw error;
    } finally {
      await Promise.allSettled(this.#waiting);
      this.#held.forEach((license) => license.checkin());
      lh.client_free(this.#handle);
      callbacks.delete(this.#log);
    }
  }

  /**
   * This runs the last callbacks, so it is not for the pool: a process that exits would wait for the
   * pool, and the pool for this thread.
   * @param {number} timeoutMs
   */
  #closeNow(timeoutMs) {
    // Node.js would crash if the descriptor called back while it ends.
    this.#events?.close();
    this.#events = undefined;
    call(lh.client_close, this.#handle, timeoutMs);
  }

  #unlessClosed() {
    if (this.#closed) throw new LeaseholdError('CLOSED', 'the client is closed');
    return this.#handle;
  }

  /**
   * @template T
   * @param {Promise<T>} answer
   */
  async #waitFor(answer) {
    this.#waiting.add(answer);
    this.#events?.ref();
    try {
      return await answer;
    } finally {
      this.#waiting.delete(answer);
      if (this.#waiting.size === 0) this.#events?.unref();
    }
  }
}

/**
 * @param {unknown} config
 * @param {Omit<Settings, 'log'>} settings
 */
function configure(config, settings) {
  const { nodes, site, ca, certificate, key, serverName, buildDate, ...others } = settings;
  const { learnsNodes = true, connectMs = 0, requestMs = 0, checkoutMs = 0, ...unknown } = others;
  refuse(unknown);
  /** @param {Record<string, string | undefined>} named */
  const texts = (named) =>
    Object.entries(named).map(([name, it]) => (it === undefined ? null : text(name, it)));
  for (const [address, itsSite] of entries(nodes ?? [], '')) {
    lh.config_add_node(config, ...texts({ address, site: itsSite }));
  }
  lh.config_set_site(config, ...texts({ site }));
  const tls = texts({ ca, certificate, key, serverName });
  if (tls.some((it) => it !== null)) lh.config_set_tls(config, ...tls);
  lh.config_set_build_date(config, ...texts({ buildDate }));
  lh.config_set_learns_nodes(config, learnsNodes);
  const deadlines = Object.entries({ connectMs, requestMs, checkoutMs });
  lh.config_set_deadlines(config, ...deadlines.map(([name, ms]) => whole(name, ms)));
  lh.config_use_event_loop(config);
}

/**
 * Calls a function whose last parameter is an `lh_error`, and throws that error.
 * @param {Function} native
 * @param {unknown[]} values
 */
function call(native, ...values) {
  const error = Buffer.alloc(ERROR_BYTES);
  if (native(...values, error) !== 0) throw errorAt(error);
}

/**
 * The same for a function that blocks.
 * @param {{ async: Function }} native
 * @param {unknown[]} values
 */
async function callOnPool(native, ...values) {
  const error = Buffer.alloc(ERROR_BYTES);
  if ((await promisify(native.async)(...values, error)) !== 0) throw errorAt(error);
}

/** @param {unknown} pointer */
function errorAt(pointer) {
  const raw = koffi.decode(pointer, 'lh_error');
  const error = new LeaseholdError(lh.status_name(raw.status), raw.text);
  if (error.code === 'DENIED') {
    const { retryAfterMs, feature, unitsInUse, unitsFrozen, unitsEntitled } = raw;
    const reason = lh.reason_name(raw.reason);
    error.denial = { reason, retryAfterMs, feature, unitsInUse, unitsFrozen, unitsEntitled };
  }
  return error;
}

/**
 * @param {number} number
 * @param {unknown[]} values
 */
function callNow(number, ...values) {
  callbacks.get(number)?.(...values);
}

/**
 * The engine's own functions run outside of the C library, so that their exceptions propagate normally.
 * @param {number} number
 * @param {unknown[]} values
 */
function callSoon(number, ...values) {
  queueMicrotask(() => callNow(number, ...values));
}

/** @type {NonNullable<Settings['log']>} */
function warn(level, line) {
  if (level !== 'info') process.emitWarning(line, 'LeaseholdWarning');
}

/**
 * @template T
 * @param {string | string[] | Record<string, T>} names
 * @param {T} usual The value of names that have none.
 * @returns {[string, T][]}
 */
function entries(names, usual) {
  if (typeof names === 'string') return [[names, usual]];
  return Array.isArray(names) ? names.map((name) => [name, usual]) : Object.entries(names);
}

/**
 * @param {string} name
 * @param {unknown} value
 */
function text(name, value) {
  if (typeof value === 'string' && !value.includes('\0')) return value;
  throw new LeaseholdError('INVALID', `${name} is not valid: expected a string`);
}

/**
 * @param {string} name
 * @param {number} value
 */
function whole(name, value) {
  if (Number.isInteger(value) && value >= 0 && value < 2 ** 32) return value;
  throw new LeaseholdError(
    'INVALID',
    `${name} ${value} is not valid: expected a whole number, 0 or more`,
  );
}

/**
 * @template T
 * @param {string} name
 * @param {T} value
 */
function object(name, value) {
  if (typeof value === 'object' && value !== null) return value;
  throw new LeaseholdError('INVALID', `${name} is not valid: expected an object with named fields`);
}

/**
 * A misspelled field could lose billed work, or switch TLS off.
 * @param {object} unknown
 */
function refuse(unknown) {
  const [name] = Object.keys(unknown);
  if (name !== undefined) throw new LeaseholdError('INVALID', `there is no field \`${name}\``);
}

module.exports = { Client, LeaseholdError, License };
