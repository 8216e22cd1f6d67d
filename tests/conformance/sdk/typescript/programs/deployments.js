'use strict';

// Worker versioning: pinned and auto-upgrading workflows, ramps, overrides, children.

const { isGrpcServiceError } = require('@temporalio/client');

const { equal, test, until } = require('../harness');

const versionOf = (env, buildId) => ({ deploymentName: env.prefix.replaceAll('.', '-'), buildId });

/** Runs workers of versions 1 and 2, and calls `body` once both versions are registered. */
async function withBoth(env, body) {
  const options = (buildId) => ({
    // The version of the activity's worker.
    activities: { where: async () => buildId },
    workerDeploymentOptions: {
      version: versionOf(env, buildId),
      useWorkerVersioning: true,
      defaultVersioningBehavior: 'PINNED',
    },
  });
  await env.withWorker(options('1'), () =>
    env.withWorker(options('2'), async () => {
      await until('both versions', async () => (await described(env))?.known.size === 2);
      await body();
    }),
  );
}

/** The description of the deployment, if it exists. */
async function described(env) {
  const { deploymentName } = versionOf(env, '');
  const request = { namespace: 'default', deploymentName };
  const answer = await unlessRejected(env.client.workflowService.describeWorkerDeployment(request));
  return (
    answer && {
      conflictToken: answer.conflictToken,
      current: answer.workerDeploymentInfo.routingConfig.currentDeploymentVersion?.buildId,
      known: new Set(answer.workerDeploymentInfo.versionSummaries.map((summary) => summary.deploymentVersion.buildId)),
    }
  );
}

async function unlessRejected(promise) {
  try {
    return await promise;
  } catch (error) {
    if (isGrpcServiceError(error) || isGrpcServiceError(error.cause)) {
      return undefined;
    }
    throw error;
  }
}

async function change(env, buildId, more = {}) {
  const { deploymentName } = versionOf(env, '');
  const { conflictToken } = await described(env);
  return { namespace: 'default', deploymentName, buildId, conflictToken, ...more };
}

async function setCurrent(env, buildId) {
  const request = await change(env, buildId);
  await env.client.workflowService.setWorkerDeploymentCurrentVersion(request);
  await until('the current version', async () => (await described(env)).current === buildId);
}

async function setRamp(env, buildId, percentage) {
  const request = await change(env, buildId, { percentage });
  await env.client.workflowService.setWorkerDeploymentRampingVersion(request);
}

/** Starts a workflow pinned to a version. Retries, because the version's task queue may not be registered yet. */
async function startOn(env, buildId, workflow, args = []) {
  const versioningOverride = { pinnedTo: versionOf(env, buildId) };
  return await until("the version's queue", () => unlessRejected(env.start(workflow, args, { versioningOverride })));
}

/** The version on which a new one-step workflow ran. */
async function versionsOf(env, name) {
  const handle = await env.start('pinned', [1], { workflowId: env.id(name) });
  await handle.signal('step');
  return await handle.result();
}

/** Runs a two-step workflow, and changes the current version from 1 to 2 between the steps. */
async function overAChange(env, workflow) {
  await setCurrent(env, '1');
  const handle = await env.start(workflow, [2]);
  await handle.signal('step');
  await until('the first step', async () => {
    const { events } = await handle.fetchHistory();
    return events.some((event) => event.activityTaskCompletedEventAttributes) && (await handle.query('seen')) === 1;
  });
  await setCurrent(env, '2');
  await handle.signal('step');
  return await handle.result();
}

test('pinned', 'A pinned workflow ends where it began, and a new one begins on the current version.', async (env) => {
  await withBoth(env, async () => {
    equal(await overAChange(env, 'pinned'), ['1', '1']);
    equal(await versionsOf(env, 'new'), ['2']);
  });
});

test('moving', 'The other kind goes with the current version.', async (env) => {
  await withBoth(env, async () => equal(await overAChange(env, 'moving'), ['1', '2']));
});

test('overridden', 'A start may override the version.', async (env) => {
  await withBoth(env, async () => {
    await setCurrent(env, '2');
    const handle = await startOn(env, '1', 'moving', [1]);
    await handle.signal('step');
    equal(await handle.result(), ['1']);
    const { versioningInfo } = (await handle.describe()).raw.workflowExecutionInfo;
    equal(versioningInfo.versioningOverride.pinned.version.buildId, '1');
  });
});

test('ramped', 'A ramp of 100 % gets every new workflow, one of 0 % none.', async (env) => {
  await withBoth(env, async () => {
    await setCurrent(env, '1');
    await setRamp(env, '2', 100);
    equal(await versionsOf(env, 'all'), ['2']);
    await setRamp(env, '2', 0);
    equal(await versionsOf(env, 'none'), ['1']);
  });
});

test('children', "A child of a pinned workflow begins on its parent's version, not the current one.", async (env) => {
  await withBoth(env, async () => {
    await setCurrent(env, '2');
    equal(await (await startOn(env, '1', 'pinnedParent')).result(), ['1']);
  });
});
