'use strict';

// Helpers for Nexus programs: the handlers of the `Desk` service, an endpoint that routes to them, and their worker.

const { randomUUID } = require('node:crypto');

const { WorkflowRunOperationHandler, startWorkflow } = require('@temporalio/nexus');
const { HandlerError, OperationError, serviceHandler } = require('nexus-rpc');

const { desk } = require('./workflows/desk');

/** Creates a workflow-backed operation. */
const byWorkflow = (workflow) =>
  new WorkflowRunOperationHandler(async (ctx, number) => {
    const workflowId = `${ctx.operation}-${ctx.requestId}`;
    return await startWorkflow(ctx, workflow, { workflowId, args: [number] });
  });

function handlers() {
  let stumbles = 0;
  return serviceHandler(desk, {
    echo: async (_, text) => text,
    async reject(_, text) {
      throw text === 'handler' ? new HandlerError('UNAUTHORIZED', 'not you') : new OperationError('failed', 'no');
    },
    async stumble(_, text) {
      stumbles += 1;
      if (stumbles === 1) {
        throw new HandlerError('UNAVAILABLE', 'later');
      }
      return `${text} ${stumbles}`;
    },
    double: byWorkflow('doubler'),
    breaks: byWorkflow('breaker'),
    endless: byWorkflow('endless'),
  });
}

/** Creates an endpoint that targets the case's task queue, and returns its name. */
async function newEndpoint(env) {
  const name = `sdk-${randomUUID()}`;
  const target = { worker: { namespace: 'default', taskQueue: env.queue } };
  await env.client.connection.operatorService.createNexusEndpoint({ spec: { name, target } });
  return name;
}

/** Runs a worker with workflows and Nexus handlers until `body` returns. `body` receives the endpoint's name. */
async function withDesk(env, body) {
  const endpoint = await newEndpoint(env);
  return await env.withWorker({ nexusServices: [handlers()] }, () => body(endpoint));
}

module.exports = { desk, newEndpoint, withDesk };
