"""`temporal workflow update`, and updates with a start."""

from ..case import scenario


def start(t, name=""):
    t.quietly(f"workflow start --type Box --task-queue {t.queue} -w {t.id}{name}")
    # The history depends on whether the update is delivered with the first workflow task or after it.
    t.until(f"workflow show -w {t.id}{name} -o json", "EVENT_TYPE_WORKFLOW_TASK_COMPLETED")


def with_start(t, verb, name, *more):
    return (
        f"workflow {verb} --update-name {name} --type Box --task-queue {t.queue} -w {t.id}"
        f" --id-conflict-policy UseExisting {' '.join(more)}"
    )


@scenario
def execute(t):
    """`update execute` waits for the outcome."""
    start(t)
    t.run(f"workflow update execute -w {t.id} --name add -i '\"one\"' --update-id first", text=True)
    t.run(f"workflow update execute -w {t.id} --name add -i '\"two\"'")
    t.run(f"workflow update execute -w {t.id} --name add -i '\"three\"'", json=False)
    t.run(f"workflow query -w {t.id} --type count")
    t.run(f"workflow signal -w {t.id} --name finish")
    t.run(f"workflow result -w {t.id}")
    t.run(f"workflow show -w {t.id}", text=True)


@scenario
def rejected(t):
    """The validator rejects the update."""
    start(t)
    t.run(f"workflow update execute -w {t.id} --name add -i '\"\"' --update-id empty", text=True)
    t.run(f"workflow update start -w {t.id} --name add -i '\"\"' --wait-for-stage accepted --update-id e", text=True)
    t.run(f"workflow update execute -w {t.id} --name nonsense --update-id nonsense")
    t.run(f"workflow update describe -w {t.id} --update-id empty", text=True)
    t.run(f"workflow signal -w {t.id} --name finish")


@scenario
def started_and_waited_for(t):
    """Accepted first, then described; its result is fetched when it is available."""
    start(t)
    t.run(
        f"workflow update start -w {t.id} --name wait_until_done --wait-for-stage accepted --update-id w",
        text=True,
    )
    t.run(f"workflow update describe -w {t.id} --update-id w", text=True)
    t.run(f"workflow signal -w {t.id} --name put -i '\"one\"'")
    t.run(f"workflow signal -w {t.id} --name put -i '\"two\"'")
    t.run(f"workflow update result -w {t.id} --update-id w", text=True)
    t.run(f"workflow update describe -w {t.id} --update-id w", text=True)
    t.run(f"workflow signal -w {t.id} --name finish")
    t.run(f"workflow result -w {t.id}")
    t.run(f"workflow update result -w {t.id} --update-id w")


@scenario
def not_found(t):
    """Workflows and updates that do not exist."""
    t.run(f"workflow update execute -w {t.id} --name add -i '\"one\"'", text=True)
    t.run(f"workflow update result -w {t.id} --update-id w", text=True)
    start(t)
    t.run(f"workflow update result -w {t.id} --update-id w", text=True)
    t.run(f"workflow update describe -w {t.id} --update-id w", text=True)
    t.run(f"workflow signal -w {t.id} --name finish")
    t.run(f"workflow result -w {t.id}")
    t.run(f"workflow update execute -w {t.id} --name add -i '\"one\"'", text=True)


@scenario
def execute_with_start(t):
    """The first call starts the workflow, the second one does not."""
    for number in ("one", "two"):
        t.run(
            with_start(t, "execute-update-with-start", "add", f"--update-input '\"{number}\"' --update-id {number}"),
        )
    t.run(with_start(t, "execute-update-with-start", "add", "--update-input '\"\"' --update-id e"), text=True)
    t.run(
        f"workflow execute-update-with-start --update-name add --type Box --task-queue {t.queue} -w {t.id}"
        f" --id-conflict-policy Fail --update-input '\"x\"'",
        text=True,
    )
    t.run(f"workflow signal -w {t.id} --name finish")
    t.run(f"workflow result -w {t.id}")


@scenario
def start_with_start(t):
    """Update-with-start that waits only for the Accepted stage."""
    stage = "--update-wait-for-stage accepted --update-id w"
    t.run(with_start(t, "start-update-with-start", "wait_until_done", stage), text=True)
    t.run(f"workflow signal -w {t.id} --name put -i '\"one\"'")
    t.run(f"workflow signal -w {t.id} --name put -i '\"two\"'")
    t.run(f"workflow update result -w {t.id} --update-id w", text=True)
    t.run(f"workflow signal -w {t.id} --name finish")
    t.run(f"workflow result -w {t.id}")
