"""The controller Deployment of deploy/, whose RBAC permissions the tests use for all our controllers."""

from harness.pages import ROOT

MANIFEST = (ROOT / "deploy/controller.yaml").read_text()
# The service account, with its roles and their bindings
RBAC = "---\n".join(document for document in MANIFEST.split("---\n") if "kind: Deployment" not in document)
NAME, NAMESPACE = "csi-controller", "kube-system"
