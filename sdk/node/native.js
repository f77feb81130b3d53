// Loads the addon, and gives its functions their types. The header `leasehold.h` documents the C
// functions behind them.
'use strict';

const path = require('node:path');

/**
 * An `lh_error`. The fields after `text` have a meaning only with `DENIED`.
 * @typedef {object} Failure
 * @property {'DENIED' | 'UNAVAILABLE' | 'OVERLOADED' | 'INVALID' | 'CLOSED' | 'CANCELED' | 'INTERNAL'} code
 * @property {string} text
 * @property {string} reason
 * @property {number} retryAfterMs
 * @property {string} feature
 * @property {number} unitsInUse
 * @property {number} unitsFrozen
 * @property {number} unitsEntitled
 * @property {string} [rule]
 */

/**
 * Functions return a `Failure`, and never throw. One that takes an `id` passes its results to the
 * client's listener later, unless it fails at once. `licenseFree`, `licenseCheckinAndWait` and
 * `clientFree` free their handle. `null` stands for a license that is freed.
 * @typedef {object} Addon
 * @property {(settings: object, listener: (id: number, ...values: unknown[]) => void,
 *   logId: number) => unknown} clientOpen
 * @property {(client: unknown, id: number) => Failure | undefined} clientCheck
 * @property {(client: unknown, id: number) => Failure | undefined} clientCheckSites
 * @property {(client: unknown, lines: { feature: string, units: number }[], waitMs: number,
 *   id: number, tenant: string, optional: boolean) => number | Failure} clientCheckout Returns the
 *   ticket.
 * @property {(client: unknown, ticket: number) => void} clientCancel
 * @property {(client: unknown, counts: object) => Failure | undefined} clientCounts Fills `counts`.
 * @property {(client: unknown, state: object) => Failure | undefined} clientState Fills `state`.
 * @property {(client: unknown, timeoutMs: number, id: number) => Failure | undefined} clientFlush
 * @property {(client: unknown, timeoutMs: number) => Failure | undefined} clientClose Blocks, and
 *   passes all outstanding results to the listener.
 * @property {(client: unknown) => void} clientFree
 * @property {(license: unknown) => boolean} licenseIsValid
 * @property {(license: unknown) => number} licenseLeftMs
 * @property {(license: unknown) => 'EVICTED' | 'TOO_OLD' | undefined} licenseEviction
 * @property {(license: unknown, id: number) => Failure | undefined} licenseWatch
 * @property {(license: unknown, feature: string, recognitions: number, syntheses: number,
 *   cpaResults: number) => Failure | undefined} licenseReport
 * @property {(license: unknown, timeoutMs: number, id: number) => Failure | undefined}
 *   licenseCheckinAndWait
 * @property {(license: unknown) => void} licenseFree
 * @property {() => void} interceptSignals
 */

/** @type {Addon} */
const addon = require(path.join(__dirname, 'lib', process.arch, 'leasehold.node'));

module.exports = { addon };
