// For each pair of credentials, a client starts an activity and a worker runs it.
const assert = require('node:assert');
const { readFileSync: read } = require('node:fs');
const { Client, Connection } = require('@temporalio/client');
const { NativeConnection, Worker } = require('@temporalio/worker');

const [address, pairs] = process.argv.slice(2);

function options([token, certificate, key, ca]) {
  const tls = { serverRootCACertificate: read(ca), serverNameOverride: 'localhost' };
  if (certificate) tls.clientCertPair = { crt: read(certificate), key: read(key) };
  return { address, tls, apiKey: token ?? undefined, connectTimeout: '2m' };
}

async function main() {
  for (const [number, [ofClient, ofWorker]] of JSON.parse(pairs).entries()) {
    const taskQueue = `typescript-${number}`;
    const client = new Client({ connection: await Connection.connect(options(ofClient)) });
    const connection = await NativeConnection.connect(options(ofWorker));
    const worker = await Worker.create({ connection, taskQueue, activities: { greet: async () => 'Hello' } });
    const result = client.activity.execute('greet', { id: taskQueue, taskQueue, startToCloseTimeout: '2m' });
    assert.equal(await worker.runUntil(result), 'Hello');
  }
  process.exit(0);
}

main();
