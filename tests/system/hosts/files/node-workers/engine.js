// `node engine.js ROUNDS ENDING...` runs a worker for each ending, and then exits while two workers
// still have a call. The main thread never loads the package, so the last worker that ends is the
// last user of the addon.
'use strict';

const assert = require('node:assert/strict');
const { once } = require('node:events');
const { Worker, isMainThread, parentPort, workerData } = require('node:worker_threads');

/** All that the node has. So a worker is denied if an earlier one has kept its units. */
const ALL_UNITS = { 'asr.tier1': 10 };

async function work({ ending, units }) {
  const { Client } = require('leasehold');
  const client = new Client({ nodes: [process.env.LEASEHOLD_ENGINES] });
  const license = await client.checkout(units);
  license.watch(() => {});
  license.report('asr.tier1', { recognitions: 1 });

  if (ending === 'close') return client.close();
  if (ending === 'return') return;
  if (ending === 'exit') process.exit(0);
  if (ending === 'throw') throw new Error('the decoder has failed');
  if (ending === 'terminate-waiting') {
    client.checkout(units, { waitMs: 60000 });
    client.flush();
  }
  setInterval(() => {}, 1000);
  parentPort.postMessage('granted');
  while (ending === 'terminate-busy') license.isValid();
}

async function runWorker(ending) {
  const worker = new Worker(__filename, { workerData: { ending, units: ALL_UNITS } });
  const errors = [];
  worker.on('error', (error) => errors.push(error.message));
  worker.on('message', () => worker.terminate());
  await new Promise((resolve) => worker.on('exit', resolve));
  assert.deepEqual(errors, ending === 'throw' ? ['the decoder has failed'] : []);
}

async function main([rounds, ...endings]) {
  for (let round = 0; round < Number(rounds); round++) {
    for (const ending of endings) await runWorker(ending);
  }
  for (const ending of ['terminate', 'terminate-busy']) {
    await once(new Worker(__filename, { workerData: { ending, units: 'asr.tier1' } }), 'message');
  }
  process.exit(0);
}

if (isMainThread) main(process.argv.slice(2));
else work(workerData);
