"""The cluster console, as an operator uses it."""

import os

from harness.cluster import Cluster, free_address

from .case import case

QUEUE = "<img src=x onerror=alert(1)><b>orders</b>"


@case
def console(t):
    """Three nodes: a queue without workers, drain, resume, a backup, and a node that dies."""
    cluster = t.stack.enter_context(Cluster(os.environ["EVERLOG"]))
    one, two, three = cluster.nodes
    address = free_address()
    # The page needs no file of the Web UI.
    one.settings += [f"ui.listen={address}", "ui.assets=none"]
    cluster.bootstrap("backup.target=backups")
    one.start_workflow("waits", QUEUE)
    t.base = f"http://{address}"
    t.open("/everlog")
    t.see("3 of 3 nodes ready")
    t.see(QUEUE)
    assert not t.page.locator("#queues img, #queues b").count(), "a name was taken for HTML"

    row = t.page.locator("#nodes tr", has_text=two.name)
    row.get_by_role("button", name="Drain").click()
    t.see("2 of 3 nodes ready")
    t.until(lambda: row.locator("td").nth(6).inner_text() == "0", "the drained node to lead nothing")
    row.get_by_role("button", name="Resume").click()
    t.see("3 of 3 nodes ready")

    t.see(" ago")
    before = cluster.everlog("backup", "list", "backups")
    t.press("Back up now")
    t.see("The backup is complete.")
    assert cluster.everlog("backup", "list", "backups") != before, "there is no new backup"
    cluster.everlog("backup", "verify", "backups")

    three.kill()
    t.page.locator("#nodes tr", has_text=three.name).get_by_text("not responding").wait_for()
    three.start()
    t.see("3 of 3 nodes ready")
    t.see(QUEUE)
