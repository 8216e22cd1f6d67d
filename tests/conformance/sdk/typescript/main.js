'use strict';

// Runs the cases of one topic: `node main.js TOPIC ADDRESSES NONCE BUNDLE CASE..`, or lists the cases of all
// topics: `node main.js --list`. One line of JSON is written for each case; the parent kills this process on
// timeout.

const fs = require('node:fs');
const path = require('node:path');

const CASES_AT_A_TIME = 4;
const FRAMES_MAX = 8;
const CASE_SECONDS_MAX = 120;
const PREFIX = 'typescript/';

function topics() {
  const files = fs.readdirSync(path.join(__dirname, 'programs')).sort();
  return files.filter((file) => file.endsWith('.js')).map((file) => path.basename(file, '.js'));
}

/** The cases that a topic's file registers. */
function casesOf(topic) {
  const { CASES } = require('./harness');
  CASES.length = 0;
  require(`./programs/${topic}`);
  return CASES.map((definition) => ({ ...definition, title: `${PREFIX}${topic}.${definition.name}` }));
}

function list() {
  for (const topic of topics()) {
    console.log(JSON.stringify({ topic, cases: casesOf(topic).map(({ title }) => title) }));
  }
}

async function run(topic, addresses, nonce, codePath, titles) {
  const { DefaultLogger, Runtime } = require('@temporalio/worker');
  const { Env, Nodes, replay } = require('./harness');
  // Logging is off: workflows and activities fail on purpose here, and test failures are thrown.
  Runtime.install({
    logger: new DefaultLogger('ERROR', () => {}),
    telemetryOptions: { logging: { filter: 'OFF', forward: {} } },
    shutdownSignals: [],
    // The minimum interval: the topic `worker_heartbeats` waits for heartbeats.
    workerHeartbeatInterval: '1s',
  });
  const nodes = await Nodes.connect(addresses);
  const waiting = casesOf(topic).filter(({ title }) => titles.includes(title));
  const passed = [];
  const runWaiting = async () => {
    for (let definition = waiting.shift(); definition; definition = waiting.shift()) {
      const begun = performance.now();
      const env = new Env(topic, definition, nodes, nonce, { codePath });
      const seconds = () => (performance.now() - begun) / 1000;
      try {
        const histories = await limited(definition.body(env).then(() => env.allHistories()));
        passed.push({ title: definition.title, seconds: seconds(), histories });
      } catch (error) {
        report(definition.title, seconds(), describe(error));
      }
    }
  };
  await Promise.all(Array.from({ length: CASES_AT_A_TIME }, runWaiting));
  // One replay for the whole topic: starting a worker costs more CPU time than most cases.
  const everyHistory = passed.flatMap(({ histories }) => histories);
  const errors = await replay({ codePath }, everyHistory);
  for (const { title, seconds, histories } of passed) {
    report(title, seconds, histories.map(({ workflowId }) => errors.get(workflowId)).find(Boolean) ?? '');
  }
}

function report(title, seconds, complaint) {
  console.log(JSON.stringify({ case: title, seconds, complaint }));
}

/** Reports a case that hangs; it is abandoned until the process exits. */
async function limited(work) {
  let timer;
  const late = new Promise((_, reject) => {
    timer = setTimeout(() => reject(new Error(`timed out after ${CASE_SECONDS_MAX} s`)), CASE_SECONDS_MAX * 1000);
  });
  try {
    return await Promise.race([work, late]);
  } finally {
    clearTimeout(timer);
  }
}

function describe(error) {
  const lines = String(error.stack ?? error)
    .split('\n')
    .slice(0, FRAMES_MAX);
  for (let cause = error.cause; cause; cause = cause.cause) {
    lines.push(`because of ${cause.name}: ${cause.message}`);
  }
  return lines.join('\n');
}

async function main() {
  const [topic, addresses, nonce, bundle, ...titles] = process.argv.slice(2);
  if (topic === '--list') {
    list();
  } else {
    await run(topic, addresses.split(','), nonce, bundle, titles);
  }
}

main().then(
  () => process.exit(0),
  (error) => {
    console.error(error);
    process.exit(1);
  },
);
