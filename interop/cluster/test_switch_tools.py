"""Each way to apply the output of `switch` leaves exactly one set of controllers."""

import shutil

from harness.cluster import WORK, api
from harness.switching import SIDECARS, User, expect_controllers, sidecars

RENDER = "helm template $RELEASE $CHART -n $NAMESPACE"
SWITCH = "csi-identity switch --image=$IMAGE"
APPLY = "kubectl apply -n $NAMESPACE -f -"


def test_helm_upgrade_without_the_post_renderer_after_a_failed_switch(afterwards):
    user = User(3)
    user.install(afterwards)
    user.follow("helm upgrade", "--wait --timeout=1s", fails=True)
    user.run("helm upgrade $RELEASE $CHART -n $NAMESPACE --reuse-values")
    assert sidecars(template()) == [(name, False) for name in SIDECARS]
    # The page's repair for the command that Helm has kept
    user.run("helm rollback $RELEASE 2 -n $NAMESPACE", fails=True)
    user.follow("helm rollback")
    assert not [container for container in template()["containers"] if "command" in container]
    expect_controllers(False, "restored")


def test_helm_upgrade_without_the_post_renderer_after_a_failed_switch_was_repeated(afterwards):
    user = User(3)
    user.install(afterwards)
    user.follow("helm upgrade", "--wait --timeout=1s", fails=True)
    user.follow("helm upgrade")
    user.run("helm upgrade $RELEASE $CHART -n $NAMESPACE --reuse-values")
    assert not [container for container in template()["containers"] if "command" in container]
    expect_controllers(False, "restored")


def test_kubectl_apply_of_an_exported_workload(afterwards):
    user = User(3)
    user.install(afterwards)
    expect_controllers(False, "before")
    # The export has a resourceVersion, so a later status update would cause a conflict.
    user.follow("kubectl rollout status")
    user.run(f"{RENDER} | {SWITCH} --format=kustomize | sed '1,/^---$/d' | {APPLY}")
    assert "do not apply" in user.run(f"kubectl get deploy -n $NAMESPACE -o yaml | {SWITCH} | {APPLY}")
    expect_controllers(True, "switched")


def test_server_side_apply_by_a_new_field_manager(afterwards):
    user = User(3)
    user.install(afterwards)
    user.run(f"{RENDER} | {SWITCH} | {APPLY} --server-side --field-manager=kustomize-controller --force-conflicts")
    expect_controllers(True, "switched")


def test_kubectl_apply_after_a_server_side_installation(afterwards):
    user = User(3)
    install_without_helm(user, afterwards, "--server-side")
    user.run(f"{RENDER} | {SWITCH} | {APPLY}")
    expect_controllers(True, "switched")
    user.run(f"{RENDER} | {APPLY}")
    expect_controllers(False, "restored")


def test_kustomize_patches_follow_the_values_but_not_another_sidecar_version(afterwards):
    user = User(3)
    user.directory = WORK / "gitops"
    user.directory.mkdir()
    afterwards.callback(shutil.rmtree, user.directory)
    install_without_helm(user, afterwards)
    (user.directory / "values.yaml").write_text("leaderElection: false")
    (user.directory / "kustomization.yaml").write_text("resources: [chart.yaml]\ncomponents: [csi-identity]")
    user.follow("--format=kustomize", page="guides/switch-gitops")

    user.run(f"{RENDER} --set leaderElection=true >chart.yaml; kubectl kustomize . | {APPLY}")
    expect_controllers(True, "switched")
    assert "--leader-election=true" in template()["containers"][-1]["args"]
    remedy = "run-csi-identity-switch-again"
    for change, error in [
        ("s/v6.4.1/v6.5.0/", remedy),
        ("s/name: driver/name: plugin/", remedy),
        ("s/args: .--csi-address=.(/command: [sidecar, --csi-address=$(/", remedy),
        ("s/serviceAccountName: controller/serviceAccountName: other/", remedy),
        ("s/create, patch, delete/create, delete/", remedy),
        ("s/{name: controller}/{name: renamed}/", "failed to find unique target"),
    ]:
        assert error in user.run(f"{RENDER} | sed '{change}' >chart.yaml; kubectl kustomize .", fails=True)


def test_preview_of_running_pods_names_the_missing_permissions(afterwards):
    user = User(3)
    user.install(afterwards)
    summary = user.follow("kubectl get -n", page="reference/switch")
    assert "with an operator" in summary and "list on events" in summary
    assert "kind: ClusterRoleBinding" in (WORK / "changes.yaml").read_text()


def install_without_helm(user, afterwards, flags=""):
    user.import_images()
    user.run("kubectl create namespace $NAMESPACE --dry-run=client -o yaml | kubectl apply -f -")
    user.run(f"{RENDER} | {APPLY} {flags}")
    afterwards.callback(user.uninstall, f"{RENDER} | kubectl delete -n $NAMESPACE -f -")


def template():
    return api("/apis/apps/v1/namespaces/storage/deployments/controller")["spec"]["template"]["spec"]
