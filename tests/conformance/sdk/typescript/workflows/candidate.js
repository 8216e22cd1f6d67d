'use strict';

const workflow = require('@temporalio/workflow');

const remote = workflow.proxyActivities({ startToCloseTimeout: '20s' });
const local = workflow.proxyLocalActivities({ startToCloseTimeout: '1h' });

/** The workflow of `replay/candidates.py`. */
async function program({ steps, value }) {
  const received = [];
  workflow.setHandler(workflow.defineSignal('inbox'), (more) => void received.push(more));
  const actions = {
    skip: () => value,
    sleep: () => workflow.sleep(100).then(() => value),
    call: () => remote.add_one(value),
    call_failing: () => remote.reject(value),
    local: () => local.add_one(value),
    local_held: () => local.hold(),
    signal: () => workflow.condition(() => received.length > 0).then(() => value + received.shift()),
  };
  for (const step of steps) {
    value = await actions[step.split('|').at(globalThis.CHANGED ? -1 : 0)]();
  }
  return value;
}

module.exports = { program };
