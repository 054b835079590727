"""Checks that the jobs of the workflows have the tools that they need, and that the manual's job is as current."""

import re

import pytest
import yaml

from harness.pages import ROOT

JOBS = {
    f"{file.stem}/{name}": job["steps"]
    for file in sorted((ROOT / ".github/workflows").glob("*.yml"))
    for name, job in yaml.safe_load(file.read_text())["jobs"].items()
    if "steps" in job
}
# These commands of scripts/runner run no Python on the runner. `kernel` has its own Python in a container.
WITHOUT_PYTHON = re.compile(r"scripts/runner (rust|maven|install|advisories|pack-logs|kernel)\b|scripts/runner(?= as-root)")


def expand(steps):
    """Replaces each of our own actions with its steps."""
    for step in steps:
        if step.get("uses", "").startswith("./"):
            yield from yaml.safe_load((ROOT / step["uses"] / "action.yml").read_text())["runs"]["steps"]
        else:
            yield step


def runs_python(script, seen=()):
    """Whether shell code runs Python, also through our scripts."""
    script = WITHOUT_PYTHON.sub("", re.sub(r"(?m)^\s*#(?!!).*", "", script))
    paths = {ROOT / word for word in re.findall(r"[\w.][\w./-]*", script) if "/" in word} - {*seen}
    scripts = [path for path in paths if path.is_file() and path.read_bytes().startswith(b"#!")]
    return bool(re.search(r"\bpython3?\b", script)) or any(
        runs_python(path.read_text(), (*seen, path)) for path in scripts
    )


@pytest.mark.parametrize("job", JOBS)
def test_a_job_sets_up_our_python_before_it_runs_a_python_script(job):
    for step in expand(JOBS[job]):
        if step.get("uses", "").startswith("actions/setup-python@"):
            assert step["with"] == {"python-version-file": ".python-version"}
            break
        assert not runs_python(step.get("run", "")), step["run"]


def test_python_is_found_behind_a_shell_script():
    assert runs_python("scripts/runner as-root .ci/run") and runs_python("parts=$(interop/cluster/run --parts)")


@pytest.mark.parametrize("page", ["guides/verify.md", "zh-CN/verify.md"])
def test_the_job_of_the_manual_has_the_major_versions_of_our_actions(page):
    workflows = "".join(file.read_text() for file in (ROOT / ".github").rglob("*.yml"))
    ours = set(re.findall(r"uses: (\S+)@\w+ # (v\d+)", workflows))
    shown = set(re.findall(r"uses: (\S+)@(v\d+)", (ROOT / "docs" / page).read_text()))
    assert shown and shown <= ours
