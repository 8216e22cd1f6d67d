'use strict';

// The API for TypeScript SDK programs. The programs are plain JavaScript: they send the same requests, and need no
// compilation.
//
// Each case runs with the SDK's workflow cache and sticky queue. A case with a worker runs again without them, so that
// every workflow task replays the whole history. Afterwards, every run that the case started is replayed
// from the server's history.

const assert = require('node:assert/strict');

const { Client, Connection } = require('@temporalio/client');
const { NativeConnection, Worker } = require('@temporalio/worker');

const NAMESPACE = 'default';
const CHAIN_RUNS_MAX = 20;
const WAIT_SECONDS = 20;

const CASES = [];

/** Registers a case. `worker: false` says that it has no worker, so it runs once. */
function test(name, doc, body, { worker = true } = {}) {
  for (const cached of worker ? [true, false] : [true]) {
    CASES.push({ name: name + (cached ? '' : ' without cache'), doc, body, cached });
  }
}

/** Connections to all nodes, shared by the cases of one process. */
class Nodes {
  static async connect(addresses) {
    const nodes = new Nodes();
    nodes.clients = await Promise.all(
      addresses.map(async (address) => {
        return new Client({ connection: await Connection.connect({ address }), namespace: NAMESPACE });
      }),
    );
    nodes.natives = await Promise.all(addresses.map((address) => NativeConnection.connect({ address })));
    return nodes;
  }
}

/** The environment of one case. */
class Env {
  constructor(topic, definition, nodes, nonce, bundle) {
    this.cached = definition.cached;
    this.nodes = nodes;
    this.bundle = bundle;
    this.prefix = `ts-${topic}.${definition.name.replaceAll(' ', '-')}-${nonce}`;
    this.queue = `queue-${this.prefix}`;
    this.client = this.clientOf(0);
    this.handles = [];
  }

  /** Returns the client of a node. The index wraps around. */
  clientOf(node) {
    return this.nodes.clients[node % this.nodes.clients.length];
  }

  id(name) {
    return name ? `${this.prefix}-${name}` : this.prefix;
  }

  /** Creates a worker, by default on the second node if there is one, so that it does not share the client's. */
  async newWorker({ node = 1, ...options } = {}) {
    return await Worker.create({
      connection: this.nodes.natives[node % this.nodes.natives.length],
      namespace: NAMESPACE,
      taskQueue: this.queue,
      workflowBundle: this.bundle,
      maxCachedWorkflows: this.cached ? 100 : 0,
      workflowThreadPoolSize: 1,
      ...options,
    });
  }

  /** Runs a worker for as long as `body` runs. */
  async withWorker(options, body) {
    const worker = await this.newWorker(options);
    return await worker.runUntil(body);
  }

  async start(workflow, args = [], options = {}) {
    const handle = await this.client.workflow.start(workflow, {
      workflowId: this.id(),
      taskQueue: this.queue,
      args,
      ...options,
    });
    this.handles.push(handle);
    return handle;
  }

  async execute(workflow, args, options) {
    return await (await this.start(workflow, args, options)).result();
  }

  /** The histories of every run that the case started, with their successors. */
  async allHistories() {
    return (await Promise.all(this.handles.map((handle) => this.histories(handle)))).flat();
  }

  async histories({ workflowId, firstExecutionRunId, signaledRunId }) {
    const found = [];
    let run = firstExecutionRunId ?? signaledRunId;
    while (run && found.length < CHAIN_RUNS_MAX) {
      const history = await this.client.workflow.getHandle(workflowId, run).fetchHistory();
      found.push({ workflowId, history });
      run = successor(history.events.at(-1));
    }
    return found;
  }
}

/** Replays histories on the code that ran them, and returns the error of each workflow that does not replay. */
async function replay(bundle, histories) {
  const errors = new Map();
  if (histories.length > 0) {
    const options = { workflowBundle: bundle, workflowThreadPoolSize: 1 };
    for await (const { workflowId, error } of Worker.runReplayHistories(options, histories)) {
      if (error) {
        errors.set(workflowId, `the history of ${workflowId} does not replay: ${error.message}`);
      }
    }
  }
  return errors;
}

function successor(event) {
  const attributes = Object.entries(event).find(([name, value]) => name.endsWith('EventAttributes') && value);
  return attributes?.[1].newExecutionRunId;
}

const equal = (actual, expected) => assert.deepEqual(actual, expected);

/** Awaits something that must fail, and returns the error. */
async function raises(kind, promise) {
  let value;
  try {
    value = await promise;
  } catch (error) {
    if (error instanceof kind) {
      return error;
    }
    throw error;
  }
  throw new Error(`${JSON.stringify(value)} instead of ${kind.name}`);
}

/** Waits until an asynchronous condition holds, and returns its value. */
async function until(what, condition) {
  const deadline = Date.now() + WAIT_SECONDS * 1000;
  for (;;) {
    const value = await condition();
    if (value) {
      return value;
    }
    if (Date.now() > deadline) {
      throw new Error(`timed out waiting for ${what}`);
    }
    await pause(50);
  }
}

const pause = (milliseconds) => new Promise((resolve) => setTimeout(resolve, milliseconds));

module.exports = { CASES, Env, Nodes, assert, equal, pause, raises, replay, test, until };
