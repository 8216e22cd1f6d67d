'use strict';

// The worker of `replay/candidates.py`: `node candidate.js BUNDLE work QUEUE`.

const fs = require('node:fs');

const { NativeConnection, Worker } = require('@temporalio/worker');

async function main([bundle, , taskQueue], { TEMPORAL_ADDRESS, BUILD_ID, CHANGED }) {
  const worker = await Worker.create({
    connection: await NativeConnection.connect({ address: TEMPORAL_ADDRESS }),
    taskQueue,
    // Workflows cannot read the environment.
    workflowBundle: { code: `globalThis.CHANGED = ${Boolean(CHANGED)};${fs.readFileSync(bundle)}` },
    activities: { add_one: async (value) => value + 1, hold: () => new Promise(() => console.log('holding')) },
    debugMode: true,
    workerDeploymentOptions: BUILD_ID && {
      version: { deploymentName: taskQueue, buildId: BUILD_ID },
      useWorkerVersioning: true,
      defaultVersioningBehavior: 'AUTO_UPGRADE',
    },
  });
  await worker.run();
}

main(process.argv.slice(2), process.env);
