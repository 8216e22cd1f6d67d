"""A pytest plugin that ends the output with the lines that `scripts/src/tally.rs` reads."""

import textwrap

import pytest


def reports(config, *outcomes):
    stats = config.pluginmanager.get_plugin("terminalreporter").stats
    return [report for outcome in outcomes for report in stats.get(outcome, [])]


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_sessionfinish(session):
    yield
    config = session.config
    suite = config.rootpath.name
    passed = reports(config, "passed")
    failed = reports(config, "failed", "error")
    skipped = reports(config, "skipped")

    # In place of pytest's own section of failures. CI repeats these blocks at the end of its log.
    if config.option.no_summary:
        for report in failed:
            details = "\n".join([report.longreprtext, *(text for _title, text in report.sections)])
            print(f"FAIL {report.nodeid}\n{textwrap.indent(details, '     ')}")
    for report in failed:
        print(f"failed: {suite}: {report.nodeid}")
    for report in skipped:
        _file, _line, message = report.longrepr
        # The reason may quote several lines of a program's output.
        reason = " ".join(message.removeprefix("Skipped: ").split())
        print(f"skipped: {suite}: {report.nodeid}: {reason}")
    print(f"{len(passed)} passed, {len(failed)} failed, {len(skipped)} skipped")

    if not passed and not config.option.collectonly:
        session.exitstatus = session.exitstatus or pytest.ExitCode.TESTS_FAILED
