'use strict';

/**
 * A client of the Leasehold license cluster. Copy this file and `licensing.proto` into your engine.
 *
 *   const client = new LeaseholdClient(['license-1:7400', 'license-2:7400'], { ca: 'ca.pem' });
 *   const license = await client.checkout({ 'asr.tier1': 1 }); // before the call
 *   license.worked('asr.tier1', { recognitions: 1 }); // for the bill
 *   client.checkin(license); // after the call
 *   await client.close(); // before the process ends
 *
 * If a node fails, its calls move to another node. They stay there until they end.
 */

const { randomBytes } = require('node:crypto');
const { readFileSync } = require('node:fs');
const { isIP } = require('node:net');
const os = require('node:os');
const path = require('node:path');
const { setTimeout: sleep } = require('node:timers/promises');
const { checkServerIdentity } = require('node:tls');
const { promisify } = require('node:util');
const grpc = require('@grpc/grpc-js');
const protoLoader = require('@grpc/proto-loader');

const PROTO = path.join(__dirname, '../../proto/leasehold/v1/licensing.proto');
const definition = protoLoader.loadSync(PROTO, { longs: Number, enums: String, defaults: true });
const { Licensing } = /** @type {any} */ (grpc.loadPackageDefinition(definition)).leasehold.v1;

const MOST_ITEMS = 1024; // in one request
const REPORT_MS = 10_000; // between reports, unless a node asks for a longer pause

const CHANNEL_OPTIONS = {
  // Pings find a dead connection before a request needs it.
  'grpc.keepalive_time_ms': 5000,
  'grpc.keepalive_timeout_ms': 1000,
  'grpc.keepalive_permit_without_calls': 1,
  // Otherwise gRPC connects through the proxy for web pages that `http_proxy` names.
  'grpc.enable_http_proxy': 0,
};

// No node grants the license until a person has done this.
const WHAT_TO_DO = new Map([
  ['REASON_NO_ENTITLEMENT', 'install an entitlement in the license cluster'],
  ['REASON_NOT_ENTITLED', 'correct the feature or units, or ask the vendor for more'],
  ['REASON_CONTRACT_ENDED', 'ask the vendor for a new entitlement'],
  ['REASON_MAINTENANCE_ENDED', 'use an older engine, or ask the vendor for new maintenance'],
  ['REASON_CONTACT_LAPSED', 'connect the license cluster with its vendor'],
  ['REASON_BAD_REQUEST', 'fix the engine'],
]);

/** @typedef {{ recognitions?: number, syntheses?: number, cpaResults?: number }} Counts */
/** @typedef {{ ca: string, cert?: string, key?: string }} TlsFiles Names of PEM files */

// Milliseconds on a clock that nobody sets. It runs on while the machine is suspended, because
// licenses run out meanwhile.
const now = () => Math.round(os.uptime() * 1000);

class LeaseholdClient {
  /** @type {Set<License>} */ #licenses = new Set(); // until their work is reported
  #engineInstance = randomBytes(16); // names this process for the nodes
  #reports = 0;
  #nextReportAt = now() + REPORT_MS;
  #roundBeganAt = now(); // work that no report has taken is younger
  #reporting = Promise.resolve();

  /**
   * @param {string[]} addresses HOST:PORT of each node, beginning with the engine's own site. Use
   * another order in other engines of the site, so that they share its nodes.
   * @param {TlsFiles} [tls] Without them, the client speaks plain text.
   */
  constructor(addresses, tls) {
    this.nodes = addresses.map((address) => new ClusterNode(address, tls));
    this.timers = [
      setInterval(() => this.#renewDue(), 250),
      setInterval(() => now() >= this.#nextReportAt && this.#report(), 250),
    ];
  }

  /** Gets these units of each feature, or fails. @param {Record<string, number>} features */
  async checkout(features, patienceMs = 10_000, tenant = '') {
    const license = new License(features, tenant);
    await this.#obtain(license, now() + patienceMs);
    license.isRunning = true;
    this.#licenses.add(license);
    return license;
  }

  /** Returns the units. You need not wait for this. @param {License} license */
  checkin(license) {
    return (license.checkin ??= this.#checkin(license));
  }

  /** Returns all licenses, and waits until a node has the last report, however long that takes. */
  async close() {
    await Promise.all([...this.#licenses].map((license) => this.checkin(license)));
    await this.#report();
    this.timers.forEach(clearInterval);
    this.nodes.forEach((node) => node.close());
  }

  /** @param {License} license @param {number} giveUpAt */
  async #obtain(license, giveUpAt) {
    const lines = Object.entries(license.features).map(([feature, units]) => ({ feature, units }));
    const { tenant, receipt } = license;
    const item = { requestId: randomBytes(16), lines, tenant, replacedReceipt: receipt };
    let problem = 'no node answers';
    await this.#askAll(giveUpAt, async (node) => {
      const sent = now();
      const request = { items: [item], engineInstance: this.#engineInstance };
      const response = await node.ask('Checkout', request);
      const { granted, denied } = response?.answers[0] ?? {};
      if (granted) {
        license.receipt = granted.receipt;
        license.extend(node, sent, granted);
      }
      if (denied) {
        const { reason, rule, feature, field, expected, retryAfterMs } = denied;
        problem = [reason, feature, field, expected].filter(Boolean).join(' ');
        license.isEvicted = /EVICTED|TOO_OLD/.test(rule);
        const isByPolicy = rule && rule !== 'POLICY_RULE_UNSPECIFIED';
        if (isByPolicy) problem += ` ${rule}`;
        if (isByPolicy && retryAfterMs === 0) throw new Error(`No license: ${problem}`);
        const advice = retryAfterMs === 0 && WHAT_TO_DO.get(reason);
        if (advice) throw new Error(`No license: ${problem}: ${advice}`);
        // No node has free units at the moment, so wait.
        if (isByPolicy || /EXHAUSTED|NOT_ENTITLED/.test(reason)) await sleep(retryAfterMs);
      }
      return license.valid;
    });
    if (!license.valid) throw new Error(`No license: ${problem}`);
  }

  /** Renews the licenses of which a third has passed: those of one node with one request. */
  #renewDue() {
    const time = now();
    const idle = [...this.#licenses].filter((it) => !it.renewal && !it.checkin && !it.isEvicted);
    for (const node of this.nodes) {
      const due = idle.filter((license) => license.node === node && license.renewAt <= time);
      const batch = due.slice(0, MOST_ITEMS); // the others follow soon
      const renewal = this.#renew(node, batch);
      for (const license of batch) license.renewal = renewal;
    }
  }

  /** @param {ClusterNode} last The node that has these licenses @param {License[]} licenses */
  async #renew(last, licenses) {
    const renewOnce = async (/** @type {ClusterNode} */ node) => {
      const sent = now();
      const due = licenses.filter((it) => it.renewAt <= sent && sent < it.until);
      if (due.length === 0) return true;
      const items = due.map((it) => ({ receipt: it.receipt, ageMs: sent - it.sent }));
      const request = { items, engineInstance: this.#engineInstance };
      const answers = (await node.ask('Renew', request))?.answers ?? [];
      due.forEach((license, i) => {
        const { renewed, denied } = answers[i] ?? {};
        if (renewed?.receipt.length > 0) license.receipt = renewed.receipt;
        if (renewed && license.valid) license.extend(node, sent, renewed);
        // An answer that comes after the license has lapsed does not extend it: return the units.
        else if (renewed) node.ask('Checkin', { items: [{ receipt: license.receipt }] });
        license.isEvicted = /EVICTED|TOO_OLD/.test(denied?.rule);
        if (/RECEIPT_(EXPIRED|INVALID)/.test(denied?.reason)) license.until = now();
      });
    };
    await this.#askAll(now(), renewOnce, last);
    // A call may go on without a license. Ask for a new one until the call ends.
    const lapsed = licenses.filter((license) => !license.valid && !license.isEvicted);
    await Promise.all(lapsed.map((it) => this.#obtain(it, now()).catch(() => sleep(1000))));
    for (const license of licenses) license.renewal = undefined;
  }

  /** @param {License} license */
  async #checkin(license) {
    await license.renewal; // its answer may contain a new receipt
    license.countLapse();
    const item = { receipt: license.receipt };
    const returnTo = async (/** @type {ClusterNode} */ node) => {
      const answer = (await node.ask('Checkin', { items: [item] }))?.answers[0];
      return answer && !(answer.denied?.retryAfterMs > 0);
    };
    await this.#askAll(now() + 30_000, returnTo, license.node); // later, the units are free anyway
    license.isRunning = false;
  }

  /** Reports the work since the last report. */
  #report() {
    this.#nextReportAt = Infinity; // until this round has ended
    this.#reporting = this.#reporting.then(async () => {
      const workSince = this.#roundBeganAt;
      this.#roundBeganAt = now();
      let waitMs = REPORT_MS;
      // Each license once: in a busy engine, there is new work whenever a node has answered.
      const worked = [...this.#licenses].filter((license) => license.hasReport);
      while (worked.length > 0) {
        const items = worked.splice(0, MOST_ITEMS).map((license) => license.takeWork());
        const report = { engineInstance: this.#engineInstance, number: ++this.#reports, items };
        // Repeat the same report until a node has answered: the cluster counts each number once.
        await this.#askAll(Infinity, async (node) => {
          const ageMs = now() - workSince;
          // By now, the cluster may have counted and forgotten it.
          const clock = ageMs > 1_800_000 ? { firstAttemptClockMs: 0 } : {};
          const response = await node.ask('Report', { ...report, ageMs, ...clock });
          waitMs = response?.nextAfterMs || REPORT_MS;
          return response;
        });
      }
      this.#nextReportAt = now() + waitMs;
      for (const license of this.#licenses) {
        if (!license.isRunning && !license.hasReport) this.#licenses.delete(license);
      }
    });
    return this.#reporting;
  }

  /**
   * Asks each node, and again until `giveUpAt`, until `ask` returns true.
   * @param {number} giveUpAt @param {(node: ClusterNode) => Promise<any>} ask
   */
  async #askAll(giveUpAt, ask, first = this.nodes[0]) {
    do {
      const time = now();
      const nodes = [first, ...this.nodes.filter((node) => node !== first)];
      // Those that failed lately come last.
      nodes.sort((a, b) => Number(a.avoidUntil > time) - Number(b.avoidUntil > time));
      for (const node of nodes) {
        if (await ask(node)) return;
        await sleep(100);
      }
    } while (now() < giveUpAt);
  }
}

/** The license of one call. */
class License {
  /** @type {ClusterNode | undefined} */ node;
  receipt = Buffer.alloc(0);
  sent = 0; // when the request was sent that last granted or renewed the license
  until = 0; // when the license lapses
  renewAt = 0;
  hasLapsed = false; // at any time
  isEvicted = false; // the license was taken back for good: end the call
  isRunning = false; // from the checkout until the units are back
  /** @type {Promise<void> | undefined} */ renewal;
  /** @type {Promise<void> | undefined} */ checkin;
  /** @type {({ feature: string } & Required<Counts>)[]} */ #usage = []; // not reported yet
  #overrunMs = 0; // the time without a valid license, not reported yet

  /** @param {Record<string, number>} features @param {string} tenant */
  constructor(features, tenant) {
    this.tenant = tenant;
    this.features = features;
  }

  /** If false, the call may go on to its end, but must not start another with this license. */
  get valid() {
    return now() < this.until;
  }

  get hasReport() {
    return this.#usage.length > 0 || this.#overrunMs > 0;
  }

  /** Counts work, until the check-in. @param {string} feature @param {Counts} counts */
  worked(feature, { recognitions = 0, syntheses = 0, cpaResults = 0 }) {
    let sum = this.#usage.find((entry) => entry.feature === feature);
    if (!sum) this.#usage.push((sum = { feature, recognitions: 0, syntheses: 0, cpaResults: 0 }));
    sum.recognitions += recognitions;
    sum.syntheses += syntheses;
    sum.cpaResults += cpaResults;
  }

  /** The work since the last report, as an item of the next one. */
  takeWork() {
    const item = { receipt: this.receipt, usage: this.#usage, overrunMs: this.#overrunMs };
    this.#usage = [];
    this.#overrunMs = 0;
    return item;
  }

  countLapse() {
    const overrunMs = this.isRunning ? Math.max(0, now() - this.until) : 0;
    this.hasLapsed ||= overrunMs > 0;
    this.#overrunMs += overrunMs;
  }

  /** @param {ClusterNode} node @param {number} sent @param {{ validForMs: number }} answer */
  extend(node, sent, { validForMs }) {
    this.countLapse();
    this.node = node;
    this.sent = sent;
    this.until = Math.max(this.until, sent + 0.99 * validForMs); // clocks differ by up to 1 %
    this.renewAt = sent + (this.until - sent) / 3;
  }
}

/** A node, and the connection to it. */
class ClusterNode {
  /** @type {any} */ #stub;
  #problem = 0; // the last one that was logged
  avoidUntil = 0;

  /** @param {string} address @param {TlsFiles} [tls] */
  constructor(address, tls) {
    this.address = address;
    this.tls = tls;
  }

  /** Returns nothing if the request failed. @param {string} method @param {any} request */
  async ask(method, request) {
    try {
      const stub = this.#connection();
      const deadline = Date.now() + 2000;
      const response = await promisify(stub[method]).call(stub, request, { deadline });
      this.#problem = 0;
      for (const { denied } of response.answers ?? []) {
        const isLeaving = /DRAINING|QUARANTINED/.test(denied?.reason);
        if (isLeaving) this.avoidUntil = now() + denied.retryAfterMs;
      }
      for (const { feature, reason } of response.uncounted ?? []) {
        console.error(`The vendor won't count this work: ${feature} ${reason}`);
      }
      return response;
    } catch (/** @type {any} */ error) {
      if (this.#problem !== error.code) console.error(`${this.address}: ${error.message}`);
      this.#problem = error.code;
      // No node accepts such a request, so don't repeat it.
      if (error.code === grpc.status.INVALID_ARGUMENT) return { answers: [] };
      this.avoidUntil = now() + 5000;
    }
  }

  /** The open connection, or a new one with the certificates that the files hold now. */
  #connection() {
    const { READY, CONNECTING } = grpc.connectivityState;
    const state = this.#stub?.getChannel().getConnectivityState(false);
    if (state === READY || state === CONNECTING) return this.#stub;
    this.close();
    const read = (/** @type {string | undefined} */ file) => (file ? readFileSync(file) : null);
    // grpc-js sends the host as the TLS server name, and Node.js refuses an IP address there.
    // So send another name, and still check the certificate against the host.
    const host = this.address.replace(/^\[|\]?:\d+$/g, '');
    const serverName = isIP(host) ? { 'grpc.ssl_target_name_override': 'node.invalid' } : {};
    const credentials = this.tls
      ? grpc.credentials.createSsl(read(this.tls.ca), read(this.tls.key), read(this.tls.cert), {
          checkServerIdentity: (_, certificate) => checkServerIdentity(host, certificate),
        })
      : grpc.credentials.createInsecure();
    this.#stub = new Licensing(this.address, credentials, { ...CHANNEL_OPTIONS, ...serverName });
    this.#stub.getChannel().getConnectivityState(true); // connects at once
    return this.#stub;
  }

  close() {
    this.#stub?.close();
  }
}

module.exports = { LeaseholdClient };
