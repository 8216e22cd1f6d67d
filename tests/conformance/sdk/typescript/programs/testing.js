'use strict';

// The SDK's testing package, against an existing server and against one that it starts.

const { TestWorkflowEnvironment } = require('@temporalio/testing');
const { Worker } = require('@temporalio/worker');

const { equal, test } = require('../harness');

const MONTH_MS = 30 * 24 * 60 * 60 * 1000;

test(
  'existing_server',
  'The test environment of the SDK on the server under test.',
  async (env) => {
    const { options } = env.client.connection;
    const environment = await TestWorkflowEnvironment.createFromExistingServer({ address: options.address });
    try {
      const worker = await Worker.create({
        connection: environment.nativeConnection,
        taskQueue: env.queue,
        workflowBundle: env.bundle,
        workflowThreadPoolSize: 1,
      });
      const started = { workflowId: env.id(), taskQueue: env.queue };
      equal(await worker.runUntil(environment.client.workflow.execute('nothing', started)), undefined);
    } finally {
      await environment.teardown();
    }
  },
  { worker: false },
);

// Unset if the server under test was already running.
const path = process.env.EVERLOG;
if (path) {
  test(
    'time_skipping',
    'A month passes at once while a client waits for a result.',
    async (env) => {
      const server = { executable: { type: 'existing-path', path } };
      const environment = await TestWorkflowEnvironment.createTimeSkipping({ server });
      try {
        const worker = await Worker.create({
          connection: environment.nativeConnection,
          taskQueue: env.queue,
          workflowBundle: env.bundle,
          workflowThreadPoolSize: 1,
        });
        const started = { workflowId: env.id(), taskQueue: env.queue, args: [MONTH_MS] };
        const begun = await environment.currentTimeMs();
        await worker.runUntil(environment.client.workflow.execute('slept', started));
        equal((await environment.currentTimeMs()) - begun >= MONTH_MS, true);
      } finally {
        await environment.teardown();
      }
    },
    { worker: false },
  );
}
