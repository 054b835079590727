"""The manifests of deploy/. The tests use the RBAC permissions of its Deployment for all our controllers."""

from harness.pages import ROOT

NAME, NAMESPACE = "disk-example-org-controller", "disk-example-org"
_NAMESPACE_OBJECT = f"apiVersion: v1\nkind: Namespace\nmetadata: {{name: {NAMESPACE}}}\n---\n"
_CONTROLLER = _NAMESPACE_OBJECT + (ROOT / "deploy/controller.yaml").read_text()
# The namespace and the service account, with its roles and their bindings
RBAC = "---\n".join(document for document in _CONTROLLER.split("---\n") if "kind: Deployment" not in document)
# The node pods with their namespace, and the arguments with which kubectl selects their DaemonSet
NODES = _NAMESPACE_OBJECT + (ROOT / "deploy/daemonset.yaml").read_text()
DAEMON_SET = f"daemonset/disk-example-org-node --namespace={NAMESPACE}"
