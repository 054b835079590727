"""A real Prometheus in the cluster's network, which also scrapes the kubelet."""

import json
import shutil
import signal
import subprocess
from contextlib import ExitStack, suppress
from urllib.parse import urlencode
from urllib.request import ProxyHandler, build_opener

from harness import cluster
from harness.cluster import WORK, Json, kubectl, until

FOLDER = WORK / "prometheus"
ADDRESS = "127.0.0.1:9090"
KUBELET: Json = {
    "job_name": "kubelet",
    "scheme": "https",
    "tls_config": {"insecure_skip_verify": True},
    "scrape_interval": "5s",
    "static_configs": [{"targets": [f"{cluster.ADDRESS}:10250"]}],
}


def define_resources(afterwards: ExitStack) -> None:
    """Creates the CRDs of the Prometheus Operator, without their schemas."""
    for kind in ("PodMonitor", "PrometheusRule"):
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec: Json = {"group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural}}
        spec["versions"] = [{"name": "v1", "served": True, "storage": True, "schema": schema}]
        definition = {"metadata": {"name": f"{plural}.monitoring.coreos.com"}, "spec": spec}
        cluster.api("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
    afterwards.callback(kubectl, "delete crd podmonitors.monitoring.coreos.com prometheusrules.monitoring.coreos.com")
    kubectl("wait --for=condition=Established crd --all --timeout=60s")


def start(afterwards: ExitStack, rules: Json, scrape_config: Json) -> subprocess.Popen[str]:
    """Runs Prometheus until the end of the test."""
    FOLDER.mkdir()
    afterwards.callback(shutil.rmtree, FOLDER)
    # JSON is YAML.
    (FOLDER / "rules.yaml").write_text(json.dumps(rules))
    config: Json = {"global": {"evaluation_interval": "1s"}, "rule_files": ["rules.yaml"]}
    (FOLDER / "config.yaml").write_text(json.dumps(config | {"scrape_configs": [scrape_config, KUBELET]}))
    options = [f"--config.file={FOLDER}/config.yaml", f"--storage.tsdb.path={FOLDER}/data"]
    server = cluster.run("prometheus", *options, f"--web.listen-address={ADDRESS}", log="prometheus")
    afterwards.callback(cluster.terminate, server)
    until("Prometheus is ready", is_ready, 60)
    return server


def reload_rules(server: subprocess.Popen[str]) -> None:
    """Gives Prometheus the rules of the cluster's PrometheusRules, as the operator does."""
    objects = cluster.api("/apis/monitoring.coreos.com/v1/prometheusrules")["items"]
    groups = [group for rules in objects for group in rules["spec"]["groups"]]
    (FOLDER / "rules.yaml").write_text(json.dumps({"groups": groups}))
    server.send_signal(signal.SIGHUP)


def relabel_configs(endpoint: Json) -> list[Json]:
    """What the operator makes of the relabelings in an endpoint of a PodMonitor."""
    return [{key.replace("Label", "_label"): value for key, value in rule.items()} for rule in endpoint["relabelings"]]


def is_ready() -> bool:
    with suppress(OSError):
        return bool(get(f"{ADDRESS}/-/ready"))
    return False


def alerts() -> dict[str, Json]:
    """The pending and firing alerts, by name. The default pool is on the machine's disk, which others may fill."""
    found = json.loads(get(f"{ADDRESS}/api/v1/alerts"))["data"]["alerts"]
    return {alert["labels"]["alertname"]: alert for alert in found if alert["labels"].get("pool") != "default"}


def query(expression: str) -> list[Json]:
    return json.loads(get(f"{ADDRESS}/api/v1/query?{urlencode({'query': expression})}"))["data"]["result"]


def get(address: str) -> str:
    with build_opener(ProxyHandler({})).open(f"http://{address}", timeout=10) as response:
        return response.read().decode()
