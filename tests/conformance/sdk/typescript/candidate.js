'use strict';

// The worker of `replay/candidates.py`: `node candidate.js BUNDLE work QUEUE`.

const fs = require('node:fs');

const { NativeConnection, Worker } = require('@temporalio/worker');

async function main([bundle, , taskQueue], { TEMPORAL_ADDRESS, BUILD_ID, CHANGED }) {
  // Workflows cannot read the environment. The first line must remain the one with the SDK's version.
  const code = fs.readFileSync(bundle, 'utf8').replace('\n', `\nglobalThis.CHANGED = ${Boolean(CHANGED)};`);
  const worker = await Worker.create({
    connection: await NativeConnection.connect({ address: TEMPORAL_ADDRESS }),
    taskQueue,
    workflowBundle: { code },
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
