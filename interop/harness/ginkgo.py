"""Runs a selection of Kubernetes' tests in programs/e2e, and reads their results."""

import json
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from harness import cluster
from harness.processes import BUILT, INTEROP, PROGRAMS, Failure, pinned

SOURCE = PROGRAMS / "e2e"
PROGRAM = BUILT / "e2e.test"


@dataclass(frozen=True)
class Result:
    name: str
    # "passed", "skipped", or a kind of failure such as "timedout"
    state: str
    message: str

    def __str__(self) -> str:
        return f"{self.state}: {self.name}\n    {self.message[:500]}"


class Run:
    """Tests that run in the background. `flags` are for ginkgo, `options` for the tests."""

    def __init__(
        self, folder: Path, flags: Sequence[str], options: Sequence[str] = (), env: Sequence[str] = ()
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.report, self.output = folder / "report.json", folder / "output"
        # The tests want a program of this name.
        kubectl = folder / "kubectl"
        kubectl.write_text(f'#!/bin/sh\nexec {cluster.KUBERNETES} kubectl "$@"\n')
        kubectl.chmod(0o755)
        flags = [*flags, "--no-color", f"--json-report={self.report.name}", f"--output-dir={folder}"]
        options = [*options, f"--kubectl-path={kubectl}", f"--kubeconfig={cluster.WORK}/admin.kubeconfig"]
        self.process = cluster.run("env", *env, BUILT / "ginkgo", *flags, PROGRAM, "--", *options, log=str(self.output))

    def wait(self) -> list[Result]:
        """Returns the results of the selected tests. A run that is incomplete adds a failure."""
        self.process.wait()
        if not self.report.exists():
            raise Failure(f"the tests ended early, see {self.output}")
        suite = json.loads(self.report.read_text())[0]
        results = []
        for test in suite["SpecReports"] or []:
            state, message = test["State"], test.get("Failure", {}).get("Message", "").strip()
            name = " ".join([*(test["ContainerHierarchyTexts"] or []), test["LeafNodeText"]])
            # What the flags leave out has no message.
            if message or (state == "passed" and test["LeafNodeType"] == "It"):
                results.append(Result(name, state, message))
        problems = suite.get("SpecialSuiteFailureReasons") or []
        if not any(result.state == "passed" for result in results):
            problems.append("no test passed")
        return results + [Result(str(self.output), "failed", problem) for problem in problems]


def images() -> dict[str, str]:
    """The images that tests and their manifests use, each with its name without registry and tag."""
    return {image: re.sub(".*/|:.*", "", image) for image in cluster.output([PROGRAM, "--list-images"]).split()}


def version() -> str:
    return pinned("k8s.io/kubernetes/test/e2e/framework", INTEROP)
