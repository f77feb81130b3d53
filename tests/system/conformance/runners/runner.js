// The runner of the SDK for Node.js. ../README.md lists the commands.
'use strict';

const { execFileSync } = require('node:child_process');
const { readFileSync } = require('node:fs');
const readline = require('node:readline');
const { Client, LeaseholdError } = require('leasehold');

let client;
let trusted = {};
const [started, licenses, changes] = [new Map(), new Map(), new Map()];
const pairs = (text, sign) => text.split(',').map((pair) => pair.split(sign));

async function call() {
  const license = await client.checkout('asr.tier1');
  license.report('asr.tier1', { recognitions: 1 });
  await license.checkinAndWait(60000);
}

async function crowd(callers, times) {
  const caller = async () => {
    for (let left = times; left > 0; left--) await call();
  };
  await Promise.all(Array.from({ length: callers }, caller));
}

async function timed(work) {
  const began = process.hrtime.bigint();
  await work();
  return process.hrtime.bigint() - began;
}

const commands = {
  trust(...files) {
    trusted = files.length > 0 ? { vendorKeys: files.map((file) => readFileSync(file)) } : {};
  },
  open(nodes, site, callMs, checkoutMs, ca, certificate, key) {
    const deadlines = { requestMs: Number(callMs), checkoutMs: Number(checkoutMs) };
    nodes = Object.fromEntries(pairs(nodes, '@'));
    client = new Client({ nodes, site, ca, certificate, key, ...deadlines, ...trusted });
  },
  'open-folder'(folder, site, stateDir) {
    client = Client.open(folder, site, { stateDir });
  },
  sites: async () => (await client.checkSites()).map((it) => `${it.site} ${it.reach}`).join(' '),
  state: () => Object.values(client.state()).join(' '),
  async check() {
    const it = await client.check();
    const vendor = it.isVendorVerified ? 'verified' : 'unverified';
    const state = it.isProvisional ? 'provisional' : 'current';
    return [it.address, it.clusterId, it.site, vendor, state, ...it.features].join(' ');
  },
  start(name, lines, tenant, optional) {
    const units = Object.fromEntries(pairs(lines, '=').map(([it, units]) => [it, Number(units)]));
    const controller = new AbortController();
    const answer = client.checkout(units, { signal: controller.signal, tenant, optional });
    answer.catch(() => {});
    started.set(name, { answer, controller });
  },
  async answer(name) {
    const license = await started.get(name).answer;
    licenses.set(name, license);
    changes.set(name, ['valid']);
    license.watch((isValid) => changes.get(name).push(isValid ? 'valid' : 'lapsed'));
    return 'granted';
  },
  checkout(name, lines, tenant) {
    commands.start(name, lines, tenant);
    return commands.answer(name);
  },
  optional(name, lines) {
    commands.start(name, lines, null, true);
    return commands.answer(name);
  },
  cancel: (name) => started.get(name).controller.abort(),
  valid: (name) => (licenses.get(name).isValid() ? 'yes' : 'no'),
  left: (name) => licenses.get(name).leftMs(),
  eviction: (name) => licenses.get(name).eviction() ?? 'NONE',
  changes: (name) => changes.get(name).join(' '),
  report(name, feature, ...counts) {
    const [recognitions, syntheses, cpaResults] = counts.map(Number);
    licenses.get(name).report(feature, { recognitions, syntheses, cpaResults });
  },
  checkin: (name) => licenses.get(name).checkin(),
  'checkin-wait': (name) => licenses.get(name).checkinAndWait(60000),
  counts: () => Object.values(client.counts()).join(' '),
  flush: () => client.flush(60000),
  close: (ms = 60000) => client.close(Number(ms)),
  crowd: (callers) => crowd(Number(callers), 1),
  fork: () => void execFileSync('true'),
  'time-calls': (times, callers) => timed(() => crowd(Number(callers), Number(times))),
  'time-valid': (name, times) =>
    timed(() => {
      const license = licenses.get(name);
      for (let left = Number(times); left > 0; left--) license.isValid();
    }),
};

function failure(error) {
  if (!(error instanceof LeaseholdError)) throw error;
  if (error.denial) return `denied ${Object.values(error.denial).join(' ')}`;
  const code = error.code.toLowerCase();
  return ['closed', 'canceled'].includes(code) ? code : `${code} ${error.message}`;
}

async function main() {
  for await (const line of readline.createInterface({ input: process.stdin })) {
    const [command, ...words] = line.split(' ');
    const result = await (async () => commands[command](...words))().catch(failure);
    console.log(String(result ?? 'ok'));
  }
}

main();
