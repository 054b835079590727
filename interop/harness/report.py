"""A pytest plugin that writes the JUnit report to the folder of the run, and names that folder at the end."""

import pytest

from harness.processes import RUN


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    if not config.option.collectonly:
        config.option.xmlpath = config.option.xmlpath or str(RUN / "report.xml")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, exitstatus: int) -> None:
    if exitstatus == pytest.ExitCode.TESTS_FAILED:
        terminalreporter.write_line(f"Logs are in {RUN}")
