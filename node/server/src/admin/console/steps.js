// A history as a list of steps: each activity, timer, child or message with all its events.

/** The end of the identity of a request at which `everlog chaos` has injected faults. */
const INJECTED = / \(injected: ([a-z, -]{1,200})\)$/;
/** These events may have the identity of a workflow task's completion, and so name its faults again. */
const BORROWS_IDENTITY = /TASK_STARTED|TIMER_CANCELED/;
/** The kinds of steps, by the type of their first event. Any other step is named after that type. */
const KINDS = Object.entries({
  ACTIVITY_TASK: "Activity",
  TIMER: "Timer",
  CHILD_WORKFLOW: "Child",
  NEXUS_OPERATION: "Nexus operation",
  WORKFLOW_TASK: "Workflow task",
  WORKFLOW_EXECUTION_UPDATE: "Update",
  WORKFLOW_EXECUTION_SIGNALED: "Signal",
  MARKER: "Marker",
});
/** The events after which a step waits for more. */
const UNFINISHED = /(SCHEDULED|INITIATED|ACCEPTED|(TASK|TIMER|OPERATION|CHILD_WORKFLOW_EXECUTION)_STARTED)$/;

export const attributesOf = event => Object.entries(event).find(([key]) => key.endsWith("Attributes"))?.[1] ?? {};

/** The steps of each list of events, since a view is drawn again after every poll. */
const cache = new WeakMap();

export function stepsOf(events) {
  if (!cache.has(events)) cache.set(events, group(events));
  return cache.get(events);
}

function group(events) {
  const steps = new Map();
  for (const event of events) {
    const it = attributesOf(event);
    const origin = it.initiatedEventId ?? it.scheduledEventId ?? it.acceptedEventId ?? it.startedEventId;
    const step = steps.get(origin) ?? begin(event, it);
    steps.set(step.id, step);

    step.events.push(event);
    step.outcome = String(event.eventType);
    step.end = Date.parse(event.eventTime);
    if (step.outcome.endsWith("_STARTED")) step.started = step.end;
    step.attempt = Math.max(step.attempt, it.attempt ?? 1);
    const identity = BORROWS_IDENTITY.test(step.outcome) ? "" : it.identity ?? it.acceptedRequest?.meta?.identity;
    step.faults.push(...(identity?.match(INJECTED)?.[1].split(", ") ?? []));
  }

  // Every step has a workflow task, which is of interest only if something went wrong.
  const isRoutine = step => step.kind === "Workflow task" && !step.faults.length && !/FAILED|TIMED/.test(step.outcome);
  return [...steps.values()].filter(step => !isRoutine(step));
}

function begin(event, it) {
  return {
    id: event.eventId,
    kind: KINDS.find(([type]) => String(event.eventType).includes(type))?.[1],
    name: (it.activityType ?? it.workflowType ?? it.acceptedRequest?.input)?.name
      ?? it.signalName ?? it.markerName ?? it.operation ?? it.startToFireTimeout,
    activityId: it.activityId,
    begin: Date.parse(event.eventTime),
    events: [],
    attempt: 1,
    faults: [],
  };
}

export const isUnfinished = step => UNFINISHED.test(step.outcome);

/** Yields the path and the content of each payload and failure in the attributes of an event. */
export function* contents(value, path = []) {
  if (typeof value !== "object" || value === null) return;
  const isPayload = typeof value.data === "string" || typeof value.metadata?.encoding === "string";
  if (isPayload) return yield { path, payload: value };

  if (typeof value.message === "string") yield { path, failure: value };
  for (const [key, inner] of Object.entries(value)) yield* contents(inner, key === "payloads" ? path : [...path, key]);
}

/** Decodes at most `bytesMax` bytes of base64 as UTF-8. */
function decode(base64 = "", bytesMax) {
  const binary = atob(base64.slice(0, Math.ceil(bytesMax / 3) * 4));
  return new TextDecoder().decode(Uint8Array.from(binary, it => it.charCodeAt(0)));
}

/** Returns the encoding and the size of a payload, and the start of its text if it is JSON. It is never parsed. */
export function readPayload({ metadata, data = "" }, bytesMax) {
  const encoding = decode(metadata?.encoding, 100);
  const size = Math.floor(data.replace(/=?=$/, "").length * 3 / 4);
  const text = encoding === "binary/null" ? "null" : encoding.startsWith("json/") ? decode(data, bytesMax) : undefined;
  return { encoding, size, text };
}
