'use strict';

const {
  condition,
  defineQuery,
  defineSignal,
  proxyActivities,
  setHandler,
  setWorkflowOptions,
  startChild,
} = require('@temporalio/workflow');

const step = defineSignal('step');
const seen = defineQuery('seen');

/** Returns the version on which each of its steps ran. */
async function toldByStep(count) {
  const { where } = proxyActivities({ startToCloseTimeout: '20s' });
  const versions = [];
  let steps = 0;
  setHandler(step, () => {
    steps += 1;
  });
  setHandler(seen, () => steps);
  while (versions.length < count) {
    await condition(() => steps > versions.length);
    versions.push(await where());
  }
  return versions;
}

async function pinned(count) {
  return await toldByStep(count);
}

async function moving(count) {
  return await toldByStep(count);
}

async function pinnedParent() {
  const child = await startChild('pinned', { args: [1] });
  await child.signal('step');
  return await child.result();
}

setWorkflowOptions({ versioningBehavior: 'PINNED' }, pinned);
setWorkflowOptions({ versioningBehavior: 'AUTO_UPGRADE' }, moving);
setWorkflowOptions({ versioningBehavior: 'PINNED' }, pinnedParent);

module.exports = { pinned, moving, pinnedParent };
