// Tests what only the SDK for Node.js has, against a development node. `tests/system/conformance/run node`
// starts this file, with the package in NODE_PATH and the program `leasehold` in PATH.
'use strict';

const assert = require('node:assert/strict');
const { execFileSync, spawn } = require('node:child_process');
const { generateKeyPairSync } = require('node:crypto');
const { once } = require('node:events');
const fs = require('node:fs');
const net = require('node:net');
const os = require('node:os');
const path = require('node:path');
const readline = require('node:readline');
const { after, before, describe, it } = require('node:test');
const tls = require('node:tls');
const { inspect } = require('node:util');
const { Client } = require('leasehold');

/** The node has one unit of this. */
const FEATURE = 'asr.tier1';
/** Far below the 30 s after which a forgotten unit is free anyway. */
const WAIT_MS = 10000;

async function firstLine(child) {
  for await (const line of readline.createInterface({ input: child.stdout })) return line;
  throw new Error('the process has ended without a line');
}

function isCanceledBy(signal) {
  return ({ code, cause }) =>
    code === 'CANCELED' && cause.name === 'AbortError' && cause.cause === signal.reason;
}

async function listen(server) {
  await once(server.listen(0, '127.0.0.1'), 'listening');
  return `127.0.0.1:${server.address().port}`;
}

/** Returns a self-signed certificate for 127.0.0.1 and its key, as PEM. */
function newIdentity() {
  const command = `req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout - -days 1
    -subj /CN=engine -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE`;
  const pem = execFileSync('openssl', command.split(/\s+/), { encoding: 'utf8', stdio: 'pipe' });
  const start = pem.indexOf('-----BEGIN CERTIFICATE');
  return { key: pem.slice(0, start), cert: pem.slice(start) };
}

describe('the SDK for Node.js', { timeout: 120000 }, () => {
  let node, address, client;

  before(async () => {
    const options = ['serve', '--dev', '--free-ports', '--features', FEATURE];
    node = spawn('leasehold', options, { stdio: ['ignore', 'pipe', 'ignore'] });
    address = JSON.parse(await firstLine(node)).engines;
    client = new Client({ nodes: [address] });
  });

  after(() => client.close().finally(() => node.kill()));

  async function assertUnitIsFree() {
    await (await client.checkout(FEATURE, { waitMs: WAIT_MS })).checkinAndWait();
  }

  /** Source text that checks the unit out, and then runs `next`. */
  function holding(next) {
    return `const client = new (require('leasehold').Client)({ nodes: ['${address}'] });
      client.checkout('${FEATURE}').then((license) => { ${next} });
      setInterval(() => {}, 1000);`;
  }

  /** The same in a worker, while the main thread runs `next` without the package. */
  function holdingInWorker(next) {
    const source = holding(`client.checkout('${FEATURE}', { waitMs: 60000 }); client.flush();
      require('node:worker_threads').parentPort.postMessage('granted');`);
    return `const { Worker } = require('node:worker_threads');
      const worker = new Worker(${JSON.stringify(source)}, { eval: true });
      worker.once('message', async () => { ${next} });`;
  }

  /** Runs an engine, sends it `signal` after its first line, and returns its status or signal. */
  async function run(source, signal) {
    const engine = spawn(process.execPath, ['--eval', source], {
      stdio: ['ignore', 'pipe', 'inherit'],
      timeout: 30000,
      killSignal: 'SIGKILL',
    });
    const exited = once(engine, 'exit');
    if (signal) await firstLine(engine).then(() => engine.kill(signal));
    const [status, killer] = await exited;
    return status ?? killer;
  }

  it('returns the unit of a terminated worker while the process runs', async () => {
    const takeOver = holding('process.exit(0)');
    assert.equal(await run(holdingInWorker(`await worker.terminate(); ${takeOver}`)), 0);
    await assertUnitIsFree();
  });

  it('survives process.exit() while a worker has a client', async () => {
    assert.equal(await run(holdingInWorker('process.exit(7)')), 7);
    await assertUnitIsFree();
  });

  it('lets a listener for `exit` report work', async () => {
    const report = `license.report('${FEATURE}', { recognitions: 1 }); process.exitCode = 7;`;
    assert.equal(await run(holding(`process.on('exit', () => { ${report} }); process.exit()`)), 7);
    await assertUnitIsFree();
  });

  it('does not swallow exceptions that follow a checkout', async () => {
    const source = `process.on('uncaughtException', () => process.exit(7));
      ${holding('process.nextTick(() => { throw new Error(); })')}`;
    assert.equal(await run(source), 7);
  });

  it('lets SIGTERM kill a busy process, and returns its unit', async () => {
    assert.equal(await run(holding('console.log(); for (;;);'), 'SIGTERM'), 'SIGTERM');
    await assertUnitIsFree();
  });

  it('leaves a signal to its listener', async () => {
    const listener = `process.on('SIGTERM', () => process.exit(license.isValid() ? 7 : 8));`;
    assert.equal(await run(holding(`${listener} console.log();`), 'SIGTERM'), 7);
  });

  it('dies within process.kill() if the last listener sends the signal again', async () => {
    const listener = `process.once('SIGINT', () => {
      process.kill(process.pid, 'SIGINT');
      process.kill(process.pid, 'SIGKILL');
    });`;
    assert.equal(await run(holding(`${listener} console.log();`), 'SIGINT'), 'SIGINT');
    await assertUnitIsFree();
  });

  it('can be loaded twice', async () => {
    // Jest reloads only JavaScript. Other tools empty the whole cache.
    for (const reloaded of [/\.js$/, /./]) {
      for (const file in require.cache) if (reloaded.test(file)) delete require.cache[file];
      const again = require('leasehold');
      const second = new again.Client({ nodes: [address] });
      await assert.rejects(second.checkout('unknown'), again.LeaseholdError);
      await second.close();
    }
    await assertUnitIsFree();
  });

  it('cancels a checkout that is aborted while it waits', async () => {
    const license = await client.checkout(FEATURE);
    const signal = AbortSignal.timeout(1);
    await assert.rejects(client.checkout(FEATURE, { waitMs: 60000, signal }), isCanceledBy(signal));
    await license.checkinAndWait();
    await assertUnitIsFree();
  });

  it('returns a unit whose grant was queued before the abort', async () => {
    const controller = new AbortController();
    const answer = client.checkout(FEATURE, { signal: controller.signal });
    // This blocks the event loop, so the grant stays in the queue.
    const deadline = Date.now() + WAIT_MS;
    while (client.counts().valid === 0) assert.ok(Date.now() < deadline);
    controller.abort();
    await assert.rejects(answer, isCanceledBy(controller.signal));
    await assertUnitIsFree();
  });

  it('gives an AbortError as the cause if the signal has aborted already', async () => {
    const signal = AbortSignal.abort('the caller has hung up');
    await assert.rejects(client.checkout(FEATURE, { signal }), isCanceledBy(signal));
  });

  it('disposes of a license and a client, also twice', async () => {
    const second = new Client({ nodes: [address] });
    const license = await second.checkout(FEATURE);
    license[Symbol.dispose]();
    license[Symbol.dispose]();
    await second.checkout(FEATURE, { waitMs: WAIT_MS });
    await second[Symbol.asyncDispose]();
    await second[Symbol.asyncDispose]();
    await assert.rejects(second.check(), { code: 'CLOSED' });
    await assertUnitIsFree();
  });

  it('lists a feature in the start check while its units are in use', async () => {
    const license = await client.checkout(FEATURE);
    const { clusterId, isProvisional, ...others } = await client.check();
    assert.ok(clusterId && typeof isProvisional === 'boolean');
    assert.deepEqual(others, {
      address,
      site: 'dev',
      isVendorVerified: false,
      features: [FEATURE],
    });
    await license.checkinAndWait();
  });

  it('ends a start check when the client is closed', async (test) => {
    const server = net.createServer((socket) => socket.destroy());
    test.after(() => server.close());
    const second = new Client({ nodes: [await listen(server)], checkoutMs: 60000, log() {} });
    const rejected = assert.rejects(second.check(), { code: 'CLOSED' });
    await once(server, 'connection');
    await second.close();
    await rejected;
  });

  it('lets no mistake turn the proof off', () => {
    const pem = generateKeyPairSync('ed25519').publicKey.export({ type: 'spki', format: 'pem' });
    const key = Buffer.from(pem);
    const mistakes = [
      [/array of 1 to 16/, [undefined, null, [], key, pem, [pem], new Array(1), new Set([key])]],
      [/vendor key 2/, [[key, Buffer.alloc(0)]]],
      [/TLS/, [[key], new Proxy([key], {})]],
    ];
    for (const [message, values] of mistakes) {
      for (const vendorKeys of values) {
        assert.throws(() => new Client({ nodes: [address], vendorKeys }), {
          code: 'INVALID',
          message,
        });
      }
    }
    assert.throws(() => new Client({ nodes: [address], vendorKey: key }), /no field `vendorKey`/);
  });

  it('connects with a certificate and key from memory', async (test) => {
    const { cert, key } = newIdentity();
    const server = tls.createServer({ ca: cert, cert, key, requestCert: true });
    server.on('secureConnection', (socket) => socket.destroy());
    test.after(() => server.close());
    const nodes = [await listen(server)];
    for (const convert of [Buffer.from, (pem) => new TextEncoder().encode(pem), String]) {
      const pem = { ca: convert(cert), certificate: convert(cert), key: convert(key) };
      const secure = new Client({ nodes, ...pem, log() {} });
      // The server rejects a client without the certificate before this event.
      const accepted = once(server, 'secureConnection');
      secure.checkout(FEATURE).catch(() => {});
      await accepted;
      await secure.close(0).catch(() => {});
    }
  });

  it('keeps the key out of exceptions', (test) => {
    const { cert, key } = newIdentity();
    const [, ...lines] = key.split('\n');
    const folder = fs.mkdtempSync(path.join(os.tmpdir(), 'leasehold-'));
    test.after(() => fs.rmSync(folder, { recursive: true }));
    const file = path.join(folder, 'certificate.pem');
    fs.writeFileSync(file, cert);
    const paths = { ca: file, certificate: file };
    const good = { nodes: [address], ca: cert, certificate: cert, key };
    const mistakes = [
      { ca: key },
      { certificate: Buffer.from(key) },
      { key: key.slice(0, -40) },
      { key: lines.join('\n') },
      { ...paths, key: lines.join('\n') },
      { ...paths, key: lines.slice(0, -2).join('') },
      { key: [key] },
      { key: Buffer.alloc(0) },
    ];
    for (const mistake of mistakes) {
      assert.throws(
        () => new Client({ ...good, ...mistake }),
        (error) => error.code === 'INVALID' && !inspect(error).includes(lines[1].slice(0, 16)),
      );
    }
  });

  it('refuses an engine version without numbers', () => {
    assert.throws(() => new Client({ nodes: [address], engineVersion: 'new' }), /three numbers/);
  });
});
