// Licenses for speech engines. Open one client for the process, and check a license out for each
// phone call. The client works on a thread of its own, so a blocked event loop loses no license.
'use strict';

const { types } = require('node:util');
const { addon } = require('./native');

/** @typedef {string | Uint8Array} PathOrPem The path of a PEM file, or its content. */

/**
 * @typedef {object} Settings
 * @property {string} [folder] The one that the operators hand over. It has the nodes, `ca`,
 *   `certificate` and `key`.
 * @property {string} [stateDir] A folder for the work that no node confirms in a flush or close. The
 *   next client with that folder sends it. Engines with the same certificate name may share one.
 * @property {string[] | Record<string, string>} [nodes] `host:port` of 1 to 64 nodes, or the site of
 *   each by its address. Name at least one node of each site.
 * @property {string} [site] The engine's own site, whose nodes the client prefers.
 * @property {PathOrPem} [ca] Without it, connections are not encrypted. Give this and the next two
 *   all as paths, which the client reads again for each new connection, or all as contents.
 * @property {PathOrPem} [certificate]
 * @property {PathOrPem} [key]
 * @property {string} [serverName] The name in the nodes' certificates, if it is not their host.
 * @property {readonly Uint8Array[]} [vendorKeys] The contents of 1 to 16 public key files. The
 *   client then uses only nodes that prove that this vendor licenses their cluster. This needs
 *   `ca`. Write the keys into the engine's code, because a customer can replace a file.
 * @property {boolean} [learnsNodes] Whether to use the other nodes that these nodes name (true).
 * @property {string} [buildDate] `YYYY-MM-DD`. Licenses whose maintenance ended before it are not
 *   granted.
 * @property {string} [engineVersion] A version such as `14.1.100`, for reports to the vendor.
 * @property {number} [connectMs] The time to connect (1000).
 * @property {number} [requestMs] The time for one request (2000).
 * @property {number} [checkoutMs] The time for all attempts of a checkout (5000).
 * @property {(level: 'error' | 'warning' | 'info', text: string) => void} [log] By default, errors
 *   and warnings go to `process.emitWarning`.
 */

/**
 * @typedef {object} ClusterCheck
 * @property {string} address `host:port` of the node that answered.
 * @property {string} clusterId
 * @property {string} site The node's site.
 * @property {boolean} isVendorVerified False only if the client has no vendor keys.
 * @property {string[]} features What this engine may use there. All units may be in use.
 * @property {boolean} isProvisional The node has no recent contact with a leader, so a later check
 *   may list other features.
 */

/**
 * @typedef {object} SiteCheck
 * @property {string} site
 * @property {'ANSWERS' | 'NO_ANSWER' | 'NOT_CHECKED'} reach The last means that the site's address
 *   has led to another site.
 * @property {string} detail For people: the address that has answered, or else what is wrong.
 */

const TIMEOUT_MS = 5000;
/** How long `close` may block the event loop, for checkouts that are under way. */
const LAST_ANSWERS_MS = 1000;
const LEVELS = /** @type {const} */ (['error', 'warning', 'info']);

class LeaseholdError extends Error {
  /**
   * @param {'DENIED' | 'UNAVAILABLE' | 'OVERLOADED' | 'INVALID' | 'CLOSED' | 'CANCELED' | 'INTERNAL'} code
   * @param {string} text
   * @param {{ cause?: unknown }} [options]
   */
  constructor(code, text, options) {
    super(text, options);
    this.name = 'LeaseholdError';
    this.code = code;
    /**
     * Only with `DENIED`. The manual says what to do for each reason, such as `EXHAUSTED`.
     * `rule`, such as `CAP_REACHED`, is set if the policy for tenants is the cause.
     * @type {{ reason: string, retryAfterMs: number, feature: string, unitsInUse: number,
     *   unitsFrozen: number, unitsEntitled: number, rule?: string } | undefined}
     */
    this.denial = undefined;
  }
}

/** The error with which Node's own functions reject when their signal aborts. */
class AbortError extends Error {
  name = 'AbortError';
  code = 'ABORT_ERR';
}

/**
 * The addon knows callbacks by their ids.
 * @type {Map<number, (...values: any[]) => void>}
 */
const callbacks = new Map();
let lastId = 0;
let openClients = 0;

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
    return addon.licenseIsValid(this.#handle);
  }

  /** For how long the license stays valid without a renewal. 0: it is not valid. */
  leftMs() {
    return addon.licenseLeftMs(this.#handle);
  }

  /**
   * The rule that has taken the license back, if any. An evicted license stays lapsed: end the call,
   * report its work, and check the license in.
   */
  eviction() {
    return addon.licenseEviction(this.#handle);
  }

  /**
   * Calls `watcher(false)` when the license lapses, and `watcher(true)` when it is valid again.
   * @param {(isValid: boolean) => void} watcher
   */
  watch(watcher) {
    const handle = this.#unlessCheckedIn();
    this.#watcher ||= ++lastId;
    subscribe(this.#watcher, watcher);
    check(addon.licenseWatch(handle, this.#watcher));
  }

  /**
   * Counts work for the vendor's bill. This does not wait for a node.
   * @param {string} feature
   * @param {{ recognitions?: number, syntheses?: number, cpaResults?: number }} work
   */
  report(feature, work) {
    const { recognitions = 0, syntheses = 0, cpaResults = 0, ...unknown } = object('work', work);
    refuse(unknown);
    check(
      addon.licenseReport(
        this.#unlessCheckedIn(),
        text('feature', feature),
        whole('count', recognitions),
        whole('count', syntheses),
        whole('count', cpaResults),
      ),
    );
  }

  /** Returns the units in the background. A second call does nothing. */
  checkin() {
    addon.licenseFree(this.#release());
  }

  /**
   * Returns the units, and waits until a node has confirmed that. This takes a thread meanwhile,
   * so use `checkin` for ordinary calls.
   */
  async checkinAndWait(timeoutMs = TIMEOUT_MS) {
    whole('timeoutMs', timeoutMs);
    this.#unlessCheckedIn();
    await request((id) => addon.licenseCheckinAndWait(this.#release(), timeoutMs, id));
  }

  /** `using license = await client.checkout(...)` calls `checkin` at the end of its block. */
  [Symbol.dispose]() {
    this.checkin();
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
  /** @type {Promise<void> | undefined} */
  #closed;
  #log = ++lastId;

  /**
   * Does not wait: the client connects with its first checkout. A client that is still open is
   * closed when its worker or the process ends, also by an unhandled SIGTERM, SIGINT or SIGHUP.
   * @param {Settings} settings
   */
  constructor(settings) {
    const { log = warn, vendorKeys, ...others } = object('settings', settings);
    // A misspelled import gives `undefined`, which must not turn the proof off.
    const keys = 'vendorKeys' in settings ? keyList(vendorKeys) : [];
    const parsed = { ...parseSettings(others), vendorKeys: keys };
    this.#handle = check(addon.clientOpen(parsed, dispatch, this.#log));
    subscribe(this.#log, (level, line) => log(LEVELS[level - 1], line));
    if (openClients++ === 0) process.on('removeListener', interceptSignalAgain);
  }

  /**
   * Opens a client with the folder that the operators hand over, for an engine at `site`.
   * @param {string} folder
   * @param {string} site
   * @param {Omit<Settings, 'folder' | 'site'>} [settings]
   */
  static open(folder, site, settings = {}) {
    const place = { folder: text('folder', folder), site: text('site', site) };
    return new Client({ ...object('settings', settings), ...place });
  }

  /**
   * Checks that the client reaches a cluster, and which features it may use, without taking a
   * license. Rejects with `UNAVAILABLE` and the cause after `checkoutMs`, or with `DENIED` if the
   * cluster would deny every checkout.
   * @returns {Promise<ClusterCheck>}
   */
  async check() {
    return request((id) => addon.clientCheck(this.#unlessClosed(), id));
  }

  /**
   * Checks whether the client reaches each site, as it must when its own site fails. Rejects only if
   * no node answers.
   * @returns {Promise<SiteCheck[]>}
   */
  async checkSites() {
    return request((id) => addon.clientCheckSites(this.#unlessClosed(), id));
  }

  /**
   * Checks out all of the units, or none.
   * @param {string | string[] | Record<string, number>} features One unit of each, or the units by
   *   feature.
   * @param {{ waitMs?: number, signal?: AbortSignal, tenant?: string | null, optional?: boolean }}
   *   [options] If the units are in use,
   *   the checkout waits up to `waitMs` (at most 60000) for them. `signal` cancels it:
   *   the error has the code `CANCELED`, and its `cause` is an `AbortError`. `tenant` says whose
   *   call it is. A name that the operator's policy does not declare counts as none. With
   *   `optional`, the engine has a fallback, such as the next tier. Operators then see a denial as a
   *   lack of units, and not as a caller who went without.
   * @returns {Promise<License>}
   */
  async checkout(features, options = {}) {
    const { waitMs = 0, signal, tenant, optional = false, ...unknown } = object('options', options);
    refuse(unknown);
    if (signal !== undefined && !(signal instanceof AbortSignal)) {
      throw new LeaseholdError('INVALID', 'signal is not valid: expected an AbortSignal');
    }
    const lines = entries(features, 1).map(([feature, units]) => ({
      feature: text('feature', feature),
      units: whole('units', units),
    }));
    const [handle, id] = [this.#unlessClosed(), ++lastId];
    if (signal?.aborted) throw canceled(signal);
    const ticket = check(
      addon.clientCheckout(
        handle,
        lines,
        whole('waitMs', waitMs),
        id,
        text('tenant', tenant ?? ''),
        flag('optional', optional),
      ),
    );
    const cancel = () => addon.clientCancel(handle, ticket);
    return new Promise((resolve, reject) => {
      callbacks.set(id, (answer) => {
        callbacks.delete(id);
        signal?.removeEventListener('abort', cancel);
        if (isFailure(answer)) {
          return reject(answer.code === 'CANCELED' ? canceled(signal) : toError(answer));
        }
        if (!signal?.aborted) return resolve(new License(answer, this.#held));
        // The grant was queued before the abort, and the caller may have stopped listening.
        addon.licenseFree(answer);
        reject(canceled(signal));
      });
      signal?.addEventListener('abort', cancel);
    });
  }

  /** How many checkouts the client has in each state. */
  counts() {
    const counts = { asking: 0, valid: 0, lapsed: 0, ending: 0 };
    check(addon.clientCounts(this.#unlessClosed(), counts));
    return counts;
  }

  /**
   * The node in use with its site, which are empty while none answers, and totals since the
   * client was opened. `denials` are the checkouts that have ended without a license.
   */
  state() {
    const state = { node: '', site: '', grants: 0, denials: 0, lapses: 0 };
    check(addon.clientState(this.#unlessClosed(), state));
    return state;
  }

  /**
   * Reports all work now, and waits until nodes have confirmed that and all check-ins. After the
   * timeout, it saves the work in `stateDir`, and rejects.
   */
  async flush(timeoutMs = TIMEOUT_MS) {
    await request((id) =>
      addon.clientFlush(this.#unlessClosed(), whole('timeoutMs', timeoutMs), id),
    );
  }

  /** Checks all licenses in, and waits as `flush` does. The client is closed even if that fails. */
  async close(timeoutMs = TIMEOUT_MS) {
    await (this.#closed ??= this.#close(whole('timeoutMs', timeoutMs)));
  }

  /** `await using client = new Client(...)` calls `close` at the end of its block. */
  async [Symbol.asyncDispose]() {
    await this.close();
  }

  /** @param {number} timeoutMs */
  async #close(timeoutMs) {
    this.#held.forEach((license) => license.checkin());
    try {
      await request((id) => addon.clientFlush(this.#handle, timeoutMs, id));
      check(addon.clientClose(this.#handle, Math.min(timeoutMs, LAST_ANSWERS_MS)));
    } finally {
      // If the flush has failed, waiting again would not help.
      addon.clientClose(this.#handle, 0);
      this.#held.forEach((license) => license.checkin());
      addon.clientFree(this.#handle);
      // The last log lines are queued before this.
      queueMicrotask(() => callbacks.delete(this.#log));
      if (--openClients === 0) process.off('removeListener', interceptSignalAgain);
    }
  }

  #unlessClosed() {
    if (this.#closed) throw new LeaseholdError('CLOSED', 'the client is closed');
    return this.#handle;
  }
}

/** @param {Omit<Settings, 'log' | 'vendorKeys'>} settings */
function parseSettings(settings) {
  const { nodes, site, ca, certificate, key, serverName, buildDate, engineVersion, ...others } =
    settings;
  const { folder, stateDir, learnsNodes = true, ...times } = others;
  const { connectMs = 0, requestMs = 0, checkoutMs = 0, ...unknown } = times;
  refuse(unknown);
  return {
    nodes: entries(nodes ?? [], '').map(([address, itsSite]) => ({
      address: text('address', address),
      site: optionalText('site', itsSite),
    })),
    site: optionalText('site', site),
    folder: optionalText('folder', folder),
    stateDir: optionalText('stateDir', stateDir),
    tls: {
      ...parseCredentials({ ca, certificate, key }),
      serverName: optionalText('serverName', serverName),
    },
    buildDate: optionalText('buildDate', buildDate),
    engineVersion: optionalText('engineVersion', engineVersion),
    learnsNodes: flag('learnsNodes', learnsNodes),
    connectMs: whole('connectMs', connectMs),
    requestMs: whole('requestMs', requestMs),
    checkoutMs: whole('checkoutMs', checkoutMs),
  };
}

/** @param {unknown} vendorKeys */
function keyList(vendorKeys) {
  // The addon would find no element in a Proxy of an array, so it gets a copy.
  const keys = Array.isArray(vendorKeys) ? [...vendorKeys] : [];
  if (keys.length > 0 && keys.every(types.isUint8Array)) return keys;
  throw new LeaseholdError(
    'INVALID',
    "vendorKeys is not valid: expected an array of 1 to 16 Buffers, each with a key's contents",
  );
}

/** @param {Pick<Settings, 'ca' | 'certificate' | 'key'>} credentials */
function parseCredentials(credentials) {
  const given = Object.entries(credentials)
    .filter(([, value]) => value !== undefined)
    .map(([name, value]) => [name, pathOrPem(name, value)]);
  if (new Set(given.map(([, value]) => typeof value)).size > 1) {
    throw new LeaseholdError(
      'INVALID',
      'ca, certificate and key mix paths and PEM: give all as paths, or all as PEM',
    );
  }
  return Object.fromEntries(given);
}

/**
 * Returns a path as a string, and PEM as bytes. PEM may come as a string, as it may for `node:tls`.
 * @param {string} name
 * @param {unknown} value
 */
function pathOrPem(name, value) {
  if (types.isUint8Array(value) && value.length > 0) return value;
  if (typeof value === 'string')
    return value.includes('-----BEGIN ') ? Buffer.from(value) : text(name, value);
  throw new LeaseholdError('INVALID', `${name} is not valid: expected a path, or PEM in a Buffer`);
}

/**
 * A signal's last listener leaves the system's default action behind. Libraries such as signal-exit
 * count on that: they remove their listener, and send the signal again.
 * @param {string | symbol} event
 */
function interceptSignalAgain(event) {
  if (String(event).startsWith('SIG')) addon.interceptSignals();
}

/**
 * The listener of all clients. It runs inside the C library, so it must not throw.
 * @param {number} id
 * @param {unknown[]} values
 */
function dispatch(id, ...values) {
  callbacks.get(id)?.(...values);
}

/**
 * Registers one of the engine's own functions. It runs outside of the C library, so that its
 * exceptions propagate normally, and only if it is still registered by then.
 * @param {number} id
 * @param {(...values: any[]) => void} callback
 */
function subscribe(id, callback) {
  callbacks.set(id, (...values) => queueMicrotask(() => callbacks.has(id) && callback(...values)));
}

/**
 * Starts an operation of the addon, and waits for its result.
 * @template [T=void]
 * @param {(id: number) => import('./native').Failure | undefined} start
 * @returns {Promise<T>}
 */
function request(start) {
  const id = ++lastId;
  check(start(id));
  return new Promise((resolve, reject) => {
    callbacks.set(id, (result) => {
      callbacks.delete(id);
      if (isFailure(result)) reject(toError(result));
      else resolve(result);
    });
  });
}

/**
 * Throws the result of an addon's function if it is a failure, and returns it otherwise.
 * @template T
 * @param {T | import('./native').Failure} result
 * @returns {T}
 */
function check(result) {
  if (isFailure(result)) throw toError(result);
  return result;
}

/**
 * @param {unknown} result
 * @returns {result is import('./native').Failure}
 */
function isFailure(result) {
  return typeof result === 'object' && result !== null && Object.hasOwn(result, 'code');
}

/** @param {import('./native').Failure} failure */
function toError({ code, text, ...denial }) {
  const error = new LeaseholdError(code, text);
  if (code === 'DENIED') error.denial = denial;
  return error;
}

/** @param {AbortSignal | undefined} signal */
function canceled(signal) {
  const cause = new AbortError('The operation was aborted', { cause: signal?.reason });
  return new LeaseholdError('CANCELED', 'the checkout was canceled', { cause });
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
 * @param {unknown} value
 */
function optionalText(name, value) {
  return value === undefined ? undefined : text(name, value);
}

/**
 * @param {string} name
 * @param {unknown} value
 */
function flag(name, value) {
  if (typeof value === 'boolean') return value;
  throw new LeaseholdError('INVALID', `${name} is not valid: expected true or false`);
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

exports.Client = Client;
exports.LeaseholdError = LeaseholdError;
exports.License = License;
