"""What `switch` does not change on purpose means the same to Kubernetes' own decoder before and after.

`YAML_SEEDS=50000 interop/run local/test_yaml_values.py -s` tries more inputs, and prints how often `switch` refuses.
"""

import json
import os
import re
import subprocess
from collections import Counter

import pytest

from harness.processes import go
from local.random_yaml import SIDECAR, Generator

pytestmark = pytest.mark.needs("go version")
SEEDS = range(int(os.environ.get("YAML_SEEDS", "2000")))


@pytest.fixture(scope="module")
def decode():
    """Returns the objects of each text as Kubernetes reads them, or None for a text that it refuses."""
    program = go("./decode-manifests")
    return lambda texts: json.loads(subprocess.check_output([program], input=json.dumps(texts), text=True))


def switch(ours, folder, texts):
    files = [folder / f"{index}.yaml" for index in range(len(texts))]
    for file, text in zip(files, texts):
        file.write_bytes(text.encode())
    ended = subprocess.run([ours, "switch", "--image=example.org/ours:1", *files], capture_output=True, check=False)
    return ended.returncode, ended.stdout.decode(), ended.stderr.decode()


def without_sidecars(objects):
    """Returns the objects as text, in which `1` and `true` differ."""
    for pod in objects or []:
        for container in pod.get("spec", {}).get("containers", []):
            if container.get("name") == SIDECAR["name"]:
                container.clear()
    return json.dumps(objects, sort_keys=True)


@pytest.mark.timeout(300 + len(SEEDS) // 10)
def test_switch_keeps_each_value_or_refuses_the_input_with_a_line(ours, decode, folder):
    inputs = {seed: Generator(seed).files() for seed in SEEDS}
    decoded = iter(decode([text for texts in inputs.values() for text in texts]))
    expected, outputs, refusals = {}, {}, Counter()
    for seed, texts in inputs.items():
        files = [next(decoded) for _ in texts]
        if None in files:
            continue
        code, output, errors = switch(ours, folder, texts)
        if code == 0:
            expected[seed], outputs[seed] = [pod for objects in files for pod in objects], output
        else:
            reason = re.search(r"line \d+:? (.*)", errors)
            refusals[reason[1] if code == 2 and reason and not output else f"UNCLEAR {errors}"] += 1
    print(f"Kubernetes reads {len(outputs) + refusals.total()} of {len(SEEDS)} inputs; refused: {refusals}")

    changed = [
        (seed, inputs[seed], without_sidecars(expected[seed]), without_sidecars(objects))
        for seed, objects in zip(outputs, decode(list(outputs.values())))
        if without_sidecars(objects) != without_sidecars(expected[seed])
    ]
    shortest = sorted(changed, key=lambda case: len(str(case[1])))[:5]
    report = "\n\n".join("seed {}: {!r}\nbefore: {}\nafter:  {}".format(*case) for case in shortest)
    assert not changed, f"{len(changed)} inputs changed, such as:\n{report}"
    assert not [reason for reason in refusals if reason.startswith("UNCLEAR")]
    # Refusing everything would keep each value too.
    assert len(outputs) > len(SEEDS) / 3 and refusals.total() < len(outputs) / 5, refusals
    assert sum("example.org/ours:1" in output for output in outputs.values()) > len(outputs) * 0.99
