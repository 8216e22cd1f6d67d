"""Settings that would change the responses in many scripts, for the scripts that request them."""

COMPLETION_BYTES = 10_000

SETTINGS = {
    "frontend.enableCancelWorkerPollsOnShutdown": "true",
    "frontend.pollerAutoscalingAutoEnroll": "true",
    "frontend.WorkerCommandsEnabled": "true",
    "system.enableCancelActivityWorkerCommand": "true",
    "history.enableCHASMSignalBacklinks": "true",
    "history.enableWorkflowTaskCompletionPagination": "true",
    "history.workflowTaskCompletionBufferSizeLimit": COMPLETION_BYTES,
    # Temporal's development server ignores the whole policy if the interval is a JSON number.
    "history.defaultActivityRetryPolicy": (
        '{"InitialIntervalInSeconds":"3s","BackoffCoefficient":3,"MaximumAttempts":4}'
    ),
    "history.defaultWorkflowRetryPolicy": '{"MaximumIntervalCoefficient":7,"MaximumAttempts":2}',
}
