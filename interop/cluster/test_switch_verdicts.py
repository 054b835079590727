"""The verdict of deploy/check-switch about controllers that work, and about controllers that do not."""

import re

import pytest

from harness import status
from harness.cluster import WORK, api, kubectl
from harness.pages import ROOT
from harness.switching import User
from harness.workloads import create, wait_until_ready

CLOSED_GATE = "gate_on_readiness: true\nchecks: [{name: array, path: /none}]"
WRONG_ADDRESS = "--set address=/csi/none.sock"
# All permissions of the script, but Leases only in the driver's namespace
OPERATOR = """\
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: operator}
rules:
  - {apiGroups: ["", apps, storage.k8s.io, snapshot.storage.k8s.io], resources: ["*"], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [pods/exec], verbs: [create]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: operator}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: operator}
subjects: [{kind: ServiceAccount, name: operator, namespace: default}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: operator, namespace: storage}
rules: [{apiGroups: [coordination.k8s.io], resources: [leases], verbs: [list]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: operator, namespace: storage}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: operator}
subjects: [{kind: ServiceAccount, name: operator, namespace: default}]
"""


@pytest.fixture
def install(afterwards):
    """Installs the chart with these values, and starts an application. A rollback comes before the cleanup."""

    def install(values):
        user = User(3)
        user.install(afterwards, values)
        create("writer", "scripted", "1Gi")
        wait_until_ready("writer", seconds=90)
        afterwards.callback(user.follow, "helm rollback")
        user.directory = ROOT / "deploy"
        return user

    return install


def test_controllers_that_the_gate_pauses_fail_the_check(install):
    user = install("leaderElection=false")
    (WORK / "closed.yaml").write_text(CLOSED_GATE)
    user.follow("helm upgrade", f"--post-renderer-args --config={WORK}/closed.yaml")
    expect_failure(user, "paused: the driver is not ready: array: /none")


def test_controllers_that_have_never_reached_the_driver_fail_the_check(install):
    user = install("leaderElection=false")
    user.follow("helm upgrade", WRONG_ADDRESS)
    expect_failure(user, "paused: waiting for the driver: .*/csi/none.sock")


def test_the_leases_of_a_deleted_pod_do_not_pass_the_check(install):
    user = install("flag=--feature-gates=ReleaseLeaderElectionOnExit=false")
    user.follow("helm upgrade")
    expect_success(user)
    user.follow("helm upgrade", WRONG_ADDRESS)
    expect_failure(user, "paused: waiting for the driver: .*/csi/none.sock")
    assert len(our_leases("storage")) == 4


def test_two_replicas_and_the_node_pods_pass_the_check_after_the_takeover(install):
    user = install("leaderElection=true")
    user.follow("helm upgrade", "--post-renderer-args --nodes")
    kubectl("scale deployment/controller --namespace=storage --replicas=2")
    assert expect_success(user).count("has the image") == 2
    assert len(our_leases("storage")) == 4
    user.environment["WORKLOAD"] = "DaemonSet/node"
    expect_success(user)


def test_leases_in_a_third_namespace_pass_the_check_after_the_takeover(install, afterwards):
    afterwards.callback(kubectl, "delete leases --all --namespace=kube-public")
    user = install("flag=--leader-election-namespace=kube-public")
    user.follow("helm upgrade")
    expect_success(user)
    assert len(our_leases("kube-public")) == 4


def test_a_user_who_may_list_only_the_drivers_leases_gets_a_verdict(install):
    user = install("leaderElection=true")
    user.follow("helm upgrade")
    status.log_in("operator")
    kubectl("apply -f -", input=OPERATOR)
    user.run(f"export KUBECONFIG={status.KUBECONFIG}; kubectl get leases --all-namespaces", fails=True)
    expect_success(user, f"KUBECONFIG={status.KUBECONFIG}")
    assert len(our_leases("storage")) == 4


def run_check(user, timeout, variables=""):
    arguments = "$NAMESPACE $WORKLOAD $IMAGE $APP_NAMESPACE $APP_POD $APP_DIR"
    return user.run(f"{variables} ./check-switch --timeout={timeout} {arguments} 2>&1 && echo 0 || echo $?")


def expect_success(user, variables=""):
    output = run_check(user, "2m", variables)
    assert output.endswith("\nswitched\n0\n"), output
    return output


def expect_failure(user, cause):
    user.run("kubectl rollout status $WORKLOAD -n $NAMESPACE --timeout=2m")
    output = run_check(user, "10s")
    assert re.search(f"\na controller does not work: .*{cause}.*\nsee .*\n1\n$", output), output


def our_leases(namespace):
    leases = api(f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases")["items"]
    return [lease for lease in leases if "csi-identity/renewed-by" in lease["metadata"].get("annotations", {})]
