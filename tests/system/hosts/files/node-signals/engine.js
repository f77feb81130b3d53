// `node engine.js KIND` begins a call, prints `ready`, and runs until a signal ends it.
'use strict';

const { Worker, isMainThread, parentPort } = require('node:worker_threads');

async function main(kind) {
  // These listeners are older than the client, and the others are newer.
  if (kind === 'signal-exit') require('signal-exit').onExit(() => void console.log('cleaned up'));
  if (kind === 'exit-in-listener') process.on('SIGTERM', () => process.exit(7));

  const { Client } = require('leasehold');
  const client = new Client({ nodes: [process.env.LEASEHOLD_ENGINES] });
  const license = await client.checkout('asr.tier1');
  const server = setInterval(() => {}, 1000);

  if (kind === 'graceful') {
    process.once('SIGTERM', async () => {
      clearInterval(server);
      license.report('asr.tier1', { recognitions: 1 });
      await client.close();
    });
  } else {
    license.report('asr.tier1', { recognitions: 1 });
  }
  if (kind === 'throw-in-listener') {
    process.on('SIGTERM', () => {
      throw 'this exception is part of the test';
    });
  }

  if (isMainThread) console.log('ready');
  else parentPort.postMessage('ready');
  // This throws if the program ever sees its client closed.
  while (kind === 'busy') license.report('asr.tier1', {});
}

if (process.argv[2] === 'worker') new Worker(__filename).on('message', console.log);
else main(process.argv[2]);
