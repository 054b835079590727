"""The commands of docs/guides/switch.md, on a chart with the upstream controllers."""

import re
import shutil
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from tempfile import mkdtemp
from threading import Event, Thread

import pytest

from harness import cluster, scripted, status
from harness.cluster import NODE, WORK, api, kubectl, until
from harness.objects import CLAIMS, EVENTS, VOLUMES
from harness.pages import ROOT, blocks, section
from harness.registry import CTR, REGISTRY, start_registry
from harness.switching import CHART, IMAGE, SIDECARS, User, expect_controllers, pods
from harness.workloads import count, create, execute, start_pod, wait_until_ready

pytestmark = pytest.mark.usefixtures("viewer")

PAGE = ROOT / "docs/guides/switch.md"
TROUBLESHOOTING = ROOT / "docs/guides/troubleshooting.md"
# The file stays open, so that it does not come back when the test deletes it.
ABSENT_DRIVER = scripted.Driver.manifest.replace("scripted", "absent")
WRITE = "i=0; while true; do i=$((i + 1)); echo $i; sleep 0.1; done > /data/count"
CONTROLLER = "/apis/apps/v1/namespaces/storage/deployments/controller"
# Scaling to 0 would cause no conflict.
SCALE = "scale deployment/controller --namespace=storage --replicas=2"
SET_IMAGE = "set image deployment/controller --namespace=storage driver=localhost:1/hotfix:1"
DATABASE = """\
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  replicas: {{ .Values.databases | default 1 }}
  persistentVolumeClaimRetentionPolicy: {whenScaled: Delete, whenDeleted: Delete}
  selector: {matchLabels: {app: db}}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 0
      containers: [{name: main, image: busybox, imagePullPolicy: Never, command: [sleep, infinity]}]
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], storageClassName: scripted, resources: {requests: {storage: 1Gi}}}
"""
WITHOUT_POST_RENDERER = "helm upgrade $RELEASE $CHART -n $NAMESPACE --reuse-values"
AS_IN_THE_CHART = (1, "example.org/scripted-driver:1")


@pytest.mark.parametrize(("helm", "has_leases"), [(3, False), (4, True)])
def test_switch_and_rollback(helm, has_leases, afterwards):
    user = User(helm)
    user.install(afterwards, f"leaderElection={has_leases}")
    create("writer", "scripted", "1Gi", WRITE)
    wait_until_ready("writer")
    [node_pod], old_roles = pods("node"), roles()

    user.directory = ROOT / "deploy"
    user.follow("verify --manifests")
    preview = user.follow(">/dev/null")
    stays = "stays: node pods change only with --nodes"
    assert stays in preview and ("without Leases" in preview) != has_leases
    assert "is not switched" in user.follow("check-switch", fails=True)
    with new_claims():
        # Helm 3 shows the messages of a post-renderer only after an error.
        assert stays in user.follow("helm upgrade") or helm == 3
        assert "switched" in user.follow("check-switch").splitlines()
        leases = api("/apis/coordination.k8s.io/v1/namespaces/storage/leases")["items"]
        assert len(leases) == 4 * has_leases
        assert all("csi-identity/renewed-by" in lease["metadata"].get("annotations", {}) for lease in leases)
        expect_controllers(True, "switched")
        assert roles() > old_roles
        log = "".join(kubectl(f"logs --namespace=storage deployment/controller {name}") for name in SIDECARS)
        # Group snapshots are optional, and the chart does not allow them.
        assert not [line for line in log.splitlines() if "forbidden" in line and "groupsnapshot" not in line]
        kubectl("apply -f -", input=ABSENT_DRIVER)
        assert "absent.example.org" in user.run("csi-identity status", fails=True)
        assert "switched" in user.follow("check-switch").splitlines()
        kubectl("delete -f -", input=ABSENT_DRIVER)
        user.environment["APP_DIR"] = "/data/missing"
        assert "cannot use /data/missing" in user.follow("check-switch", fails=True)
        user.follow("helm rollback")
        expect_controllers(False, "restored")

    until("all PVCs are bound", lambda: {it["status"]["phase"] for it in api(CLAIMS)["items"]} == {"Bound"}, 60)
    claims, twice = len(api(CLAIMS)["items"]), provisioned_twice()
    print(f"\n{claims} PVCs, of which {twice} were provisioned by two controllers")
    # A leader that is stopped may leave one PVC unfinished.
    assert twice <= 2 or not has_leases
    assert claims == len(api(VOLUMES)["items"]) == len(list(scripted.DIR.glob("volumes/*")))
    assert roles() == old_roles
    assert [pod["metadata"]["uid"] for pod in pods("node")] == [node_pod["metadata"]["uid"]]
    assert "Unpublish" not in (scripted.DIR / "calls").read_text()
    written = count("writer")
    until("the pod still writes", lambda: count("writer") > written)
    execute("writer", "rm /data/count")


def test_a_driver_that_always_pulls_switches_to_an_imported_image_and_goes_back(afterwards):
    user = User(4)
    [imported] = re.findall("`IMAGE=(.*?)`", PAGE.read_text())
    user.environment["IMAGE"], user.directory = imported, ROOT / "deploy"
    afterwards.callback(remove_images, imported, REGISTRY)
    cluster.import_image(imported)
    start_registry(afterwards)
    for image in re.findall(f"{REGISTRY}/.*", user.run(f"helm template $CHART --set registry={REGISTRY}")):
        cluster.import_image(image)
        cluster.output([*CTR, "images", "push", "--plain-http", image])
    user.install(afterwards, f"registry={REGISTRY},pullPolicy=Always")
    create("writer", "scripted", "1Gi")
    wait_until_ready("writer", seconds=90)
    assert pull_policies() == ["Always"] * 4

    preview = user.follow(">/dev/null")
    user.follow("helm upgrade")
    assert "switched" in user.follow("check-switch", "--timeout=90s").splitlines()
    expect_controllers(True, "switched", imported)
    assert pull_policies() == ["IfNotPresent"] * 4 and preview.count("imagePullPolicy: IfNotPresent") == 4

    user.follow("helm rollback")
    user.follow("kubectl rollout status")
    expect_controllers(False, "restored", imported)
    assert pull_policies() == ["Always"] * 4


@pytest.mark.parametrize("helm", [3, 4])
@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet"])
def test_way_back_after_two_attempts_with_a_wrong_image(helm, kind, afterwards):
    user = User(helm)
    user.install(afterwards, f"kind={kind}")
    expect_controllers(False, "before")
    user.environment["IMAGE"] = "localhost:1/csi-identty:1"
    for _ in range(2):
        user.follow("helm upgrade", "--wait --timeout=8s", fails=True)
    [broken] = until("a pod cannot pull the image", pods_without_image, 60)
    report = status.status(scripted.NAME)
    assert report.returncode == 1 and f"pod {broken} does not run" in report.stdout, report.stdout
    assert "cannot get its image localhost:1/csi-identty:1" in report.stdout

    user.follow("helm rollback")
    if kind == "StatefulSet":
        user.environment["POD"] = broken
        user.follow("kubectl delete pod", page="guides/troubleshooting")
    expect_controllers(False, "restored")
    assert not [role for role in roles() if "csi-identity:" in role]

    user.environment["IMAGE"] = IMAGE
    user.follow("helm upgrade")
    expect_controllers(True, "switched")
    until("status suggests our image", lambda: f"--image={IMAGE} " in status.status(scripted.NAME).stdout)


@pytest.mark.parametrize(
    ("tool", "change"),
    [("helm", SCALE), ("helm", SET_IMAGE), ("helm-keep-mounts", SCALE)],
    ids=["scale", "set image", "script"],
)
def test_helm_4_switches_and_goes_back_after_a_change_by_hand(tool, change, afterwards):
    user = install_with_replicas(4, afterwards)
    user.directory, old_roles = ROOT / "deploy", roles()
    for command, is_switched in [("upgrade", True), ("rollback", False)]:
        kubectl(change)
        changed = replicas_and_image()
        error = user.follow(f"{tool} {command}", fails=True)
        assert replicas_and_image() == changed != AS_IN_THE_CHART
        for _ in range(2):
            user.follow(f"{tool} {command}", remedy_for(error))
            assert replicas_and_image() == AS_IN_THE_CHART
        expect_controllers(is_switched, command)

    # As the page says, because Helm compares the second rollback with the failed one
    assert roles() > old_roles
    kubectl(f"delete clusterrole,clusterrolebinding {added_role()}")
    assert roles() == old_roles
    expect_controllers(False, "without-roles")


def test_way_back_after_helm_4_was_killed_in_a_forced_switch(afterwards):
    user, old_roles = install_with_replicas(4, afterwards), roles()
    kubectl(SCALE)
    flag = remedy_for(user.follow("helm upgrade", fails=True))
    is_applied = "[[ $(kubectl get $WORKLOAD -n $NAMESPACE -o yaml) == *$IMAGE* ]]"
    user.follow("helm upgrade", f"{flag} --wait & until {is_applied}; do sleep 0.1; done; kill -KILL $!")
    assert "STATUS: pending-upgrade" in user.run("helm status $RELEASE -n $NAMESPACE")

    user.follow("helm rollback")
    expect_controllers(False, "restored")
    assert roles() == old_roles
    user.follow("helm upgrade")
    expect_controllers(True, "switched")


def test_a_forced_rollback_of_helm_4_can_be_repeated_after_it_was_killed(afterwards):
    user = install_with_replicas(4, afterwards)
    user.follow("helm upgrade")
    expect_controllers(True, "switched")
    kubectl(SCALE)
    flag = remedy_for(user.follow("helm rollback", fails=True))
    is_applied = "[[ $(kubectl get $WORKLOAD -n $NAMESPACE -o yaml) != *$IMAGE* ]]"
    user.follow("helm rollback", f"{flag} --wait & until {is_applied}; do sleep 0.1; done; kill -KILL $!")
    assert "STATUS: pending-rollback" in user.run("helm status $RELEASE -n $NAMESPACE")

    user.follow("helm rollback", flag)
    assert "STATUS: deployed" in user.run("helm status $RELEASE -n $NAMESPACE")
    assert replicas_and_image() == AS_IN_THE_CHART
    expect_controllers(False, "restored")


def test_helm_4_keeps_a_change_by_hand_that_the_values_repeat(afterwards):
    user = install_with_replicas(4, afterwards)
    kubectl(SCALE)
    user.follow("helm upgrade", fails=True)
    user.follow("helm upgrade", "--set replicas=2")
    assert replicas_and_image()[0] == 2 and IMAGE in str(api(CONTROLLER)["spec"])


@pytest.mark.needs_kubernetes("1.27", reason="the PVC retention policy of StatefulSets")
@pytest.mark.parametrize("helm", [3, 4])
def test_a_statefulset_that_was_scaled_up_by_hand_keeps_its_pvcs_in_a_switch_and_on_the_way_back(helm, afterwards):
    for heading in ("3. Switch", "5. Go back"):
        assert "#stop-an-application-without-losing-its-volumes" in section(PAGE, heading).split("```")[0]
    user = install_with_database(helm, afterwards)

    for replicas, command, is_switched in [(2, "helm upgrade", True), (3, "helm rollback", False)]:
        kubectl(f"scale statefulset/db --namespace=storage --replicas={replicas}")
        old_claims = database_claims()
        if helm == 4:
            assert ".spec.replicas" in user.follow(command, fails=True)
        if is_switched:
            user.follow(command, f"--set databases={replicas}")
        else:
            user.run(f"{WITHOUT_POST_RENDERER} --set databases={replicas}")
        expect_controllers(is_switched, f"with-{replicas}")
        assert database_claims() == old_claims and len(old_claims) == replicas
    kubectl("delete statefulset/db --namespace=storage --cascade=foreground --timeout=90s")


@pytest.mark.needs_kubernetes("1.27", reason="the PVC retention policy of StatefulSets")
def test_the_steps_for_a_conflict_that_does_not_list_the_replicas_keep_all_pvcs(afterwards):
    user, old_roles = install_with_database(4, afterwards), roles()
    stop = section(TROUBLESHOOTING, "Stop an application without losing its volumes")
    for replicas, command, is_switched in [(3, "helm upgrade", True), (4, "helm rollback", False)]:
        scale = f"scale statefulset/db --namespace=storage --replicas={replicas}"
        kubectl(scale)
        old_claims = database_claims()
        user.run("\n".join(re.findall("`(kubectl .*?)`", stop)).replace(" NAME ", " db "))
        until("the pods are gone", lambda: not pods("db"), 60)
        kubectl(scale)
        assert database_claims() == old_claims and len(old_claims) == replicas

        error = user.follow(command, fails=True)
        assert "whenScaled" in error and (".spec.replicas" not in error or not is_switched)
        flags = remedy_for(error)
        for listing in conflict_commands():
            [current] = re.findall(r"^db +(\d+)$", user.run(listing), re.MULTILINE)
            flags += f" --set databases={current}"
            assert f"replicas: {replicas}" in user.run(f"{WITHOUT_POST_RENDERER} {flags} --dry-run=server")
        for _ in range(2):
            if is_switched:
                user.follow(command, flags)
            else:
                user.run(f"{WITHOUT_POST_RENDERER} {flags}")
        expect_controllers(is_switched, f"with-{replicas}")
        assert database_claims() == old_claims

    # The last step stops halfway, and is then repeated twice.
    assert "reference/rbac.md" in section(TROUBLESHOOTING, "Helm 4 reports a conflict") and roles() > old_roles
    kubectl(f"delete clusterrole {added_role()}")
    expect_controllers(False, "halfway")
    for _ in range(2):
        kubectl(f"delete clusterrole,clusterrolebinding {added_role()} --ignore-not-found")
    assert roles() == old_roles and database_claims() == old_claims
    expect_controllers(False, "without-roles")
    kubectl("delete statefulset/db --namespace=storage --cascade=foreground --timeout=90s")


@pytest.mark.parametrize("helm", [3, 4])
def test_an_upgrade_undoes_a_change_by_hand_if_helm_3_has_installed_the_release(helm, afterwards):
    user = User(helm)
    user.environment["CHART"] = install_with_replicas(3, afterwards).environment["CHART"]
    kubectl(SCALE)
    kubectl(SET_IMAGE)
    user.follow("helm upgrade")
    assert replicas_and_image() == AS_IN_THE_CHART


@pytest.mark.parametrize("helm", [3, 4])
def test_configuration_and_node_pods(helm, afterwards):
    user = User(helm)
    user.install(afterwards)
    file = WORK / "config.yaml"
    flags = f"--post-renderer-args --nodes --post-renderer-args --config={file}"
    file.write_text("checks: [{name: array, tpc: x}]")
    assert "tpc" in user.follow(">/dev/null", f"--config={file}", fails=True)
    assert "tpc" in user.follow("helm upgrade", flags, fails=True)

    file.write_text("publish_identity: true\nchecks: [{name: archive, path: /none, on_failure: degraded}]")
    assert "FUSE" in user.follow(">/dev/null", "--nodes")
    user.follow("helm upgrade", flags)
    # This needs a binding for the service account of the nodes, whose namespace no object shows.
    until("the node publishes its check", lambda: "archive: /none" in kubectl("get csinodes --output=json"), 90)
    user.follow("helm rollback")
    assert "csi-identity" not in kubectl("get configmaps --namespace=storage")


@pytest.mark.parametrize(("helm", "shell"), [(3, "zsh"), (4, "bash")])
def test_the_printed_values_switch_and_go_back_in_a_new_shell(helm, shell, afterwards):
    user = User(helm, shell)
    user.import_images()
    [values] = [block for block in blocks(PAGE, "bash") if block.startswith("RELEASE=")]
    printed = dict(word.split("=") for word in values.split())
    for name in printed:
        del user.environment[name]
    cluster.import_image(printed["IMAGE"])
    serve_chart(user, afterwards, printed["CHART"], printed["VERSION"])
    user.run(f"{values}helm install $RELEASE $CHART -n $NAMESPACE --create-namespace --wait")

    def follow(heading, change="", fails=False):
        return user.run(f"{values}{change}\n{blocks(PAGE, 'bash', heading)[0]}", fails)

    def is_switched():
        return printed["IMAGE"] in user.run(f"{values}kubectl get deployment controller -n $NAMESPACE -o yaml")

    follow("1. Check")
    assert "Changed" in follow("2. Preview")
    for name in ("RELEASE", "NAMESPACE", "CHART", "VERSION", "IMAGE"):
        assert f"{name}: parameter" in follow("3. Switch", f"unset {name}", fails=True)
    follow("3. Switch")
    for name in ("RELEASE", "NAMESPACE", "REVISION"):
        assert f"{name}: parameter" in follow("5. Go back", f"{name}=", fails=True)
    assert is_switched()
    follow("5. Go back")
    assert not is_switched()
    user.run(f"{values}helm uninstall $RELEASE -n $NAMESPACE; kubectl delete namespace $NAMESPACE")


@pytest.mark.parametrize(("installer", "helm"), [(3, 3), (4, 4), (3, 4)])
def test_the_fuse_steps_keep_the_node_pod_of_a_chart_with_rolling_update(installer, helm, afterwards):
    User(installer).install(afterwards, "leaderElection=false")
    [node_pod], user = pods("node"), User(helm)
    user.directory = Path(mkdtemp(dir=WORK))
    shutil.copy(ROOT / "deploy/helm-keep-mounts", user.directory)
    serve_chart(user, afterwards, "acme/scripted", "1.0.0")
    user.environment["CHART"] = "acme/scripted"
    assert blocks(PAGE, "bash") == blocks(ROOT / "docs/zh-CN/switch.md", "bash")
    upgrade, rollback = "helm-keep-mounts upgrade", "helm-keep-mounts rollback"
    nodes = "--post-renderer-args --nodes"

    def expect_same_pod(strategy, is_switched):
        def observed():
            found = api("/apis/apps/v1/namespaces/storage/daemonsets/node")
            return found["status"]["observedGeneration"] == found["metadata"]["generation"] and found["spec"]

        spec = until("Kubernetes has seen the DaemonSet", observed, 60)
        assert (spec["updateStrategy"]["type"], IMAGE in str(spec)) == (strategy, is_switched)
        found = [(pod["metadata"]["uid"], pod["metadata"].get("deletionTimestamp")) for pod in pods("node")]
        assert found == [(node_pod["metadata"]["uid"], None)]

    # Without --nodes, the chart needs no change.
    user.follow(upgrade)
    expect_controllers(True, "switched")
    user.follow(rollback)
    assert "set its update strategy to OnDelete" in user.follow(upgrade, nodes, fails=True)
    expect_same_pod("RollingUpdate", False)

    [pull] = re.findall("`(helm pull .*?)`", PAGE.read_text())
    user.run(f"{pull}; sed --in-place s/RollingUpdate/OnDelete/ scripted/templates/driver.yaml")
    user.environment["CHART"] = "./scripted"
    user.run("./helm-keep-mounts upgrade $RELEASE $CHART -n $NAMESPACE --reuse-values")
    user.follow(upgrade, nodes)
    expect_same_pod("OnDelete", True)
    assert "leaderElection: false" in user.run("helm get values $RELEASE -n $NAMESPACE")

    # In a new shell, the user sets the first values again.
    user.environment["CHART"] = "acme/scripted"
    assert "may be outdated" in user.follow(upgrade, nodes, fails=True)
    assert "choose a revision that has the update strategy OnDelete" in user.follow(rollback, fails=True)
    expect_same_pod("OnDelete", True)
    user.environment["REVISION"] = "4"
    user.follow(rollback)
    expect_same_pod("OnDelete", False)
    # The pod matches the first revision again.
    user.environment["REVISION"] = "1"
    for _ in range(2):
        user.follow(rollback)
    expect_controllers(False, "restored")
    expect_same_pod("RollingUpdate", False)


def test_the_drain_of_the_fuse_steps_refuses_to_delete_bare_pods_and_local_files(afterwards):
    user = User(3)
    user.install(afterwards)
    create("writer", "scripted", "1Gi")
    wait_until_ready("writer")
    drain, uncordon = re.findall("`(kubectl (?:drain|uncordon) .*?)`", PAGE.read_text().replace("NODE", NODE))
    afterwards.callback(user.run, uncordon)
    refusal = user.run(drain, fails=True)
    # The controller pod has an emptyDir.
    assert "default/writer" in refusal and "storage/controller" in refusal
    assert not kubectl("get pods --all-namespaces -o jsonpath={..deletionTimestamp}")
    user.run("kubectl delete pod writer; kubectl delete pod -n $NAMESPACE --selector app=controller")
    for _ in range(2):
        user.run(drain)
    user.run(f"kubectl delete pod -n $NAMESPACE --selector app=node; {uncordon}")
    start_pod("writer")
    wait_until_ready("writer", seconds=120)


def pull_policies():
    """Returns the policies of the four controllers in the running pod."""
    [pod] = pods("controller")
    return [container["imagePullPolicy"] for container in pod["spec"]["containers"][2:]]


def remove_images(*prefixes):
    """Removes images from the node, because the part `offline` has to start without them."""
    for image in cluster.output([*CTR, "images", "list", "--quiet"]).split():
        if image.startswith(prefixes):
            cluster.output([*CTR, "images", "remove", image])
            cluster.images.pop(image, None)


def install_with_replicas(helm, afterwards):
    """Installs a copy of the test chart that sets the controller's replicas, as most charts do. Returns the user."""
    user, chart = User(helm), Path(mkdtemp(dir=WORK)) / "chart"
    template = shutil.copytree(CHART, chart) / "templates/driver.yaml"
    selector = "  selector: {matchLabels: {app: controller}}\n"
    template.write_text(template.read_text().replace(selector, selector + "  replicas: {{ .Values.replicas }}\n"))
    user.environment["CHART"] = str(chart)
    user.install(afterwards, "leaderElection=false,replicas=1")
    return user


def install_with_database(helm, afterwards):
    """Installs the chart, and adds a StatefulSet in the revision that the user notes. Returns the user."""
    user = install_with_replicas(helm, afterwards)
    (Path(user.environment["CHART"]) / "templates/db.yaml").write_text(DATABASE)
    user.run(WITHOUT_POST_RENDERER)
    user.environment["REVISION"] = "2"
    return user


def database_claims():
    kubectl("rollout status statefulset/db --namespace=storage --timeout=120s")
    found = api("/api/v1/namespaces/storage/persistentvolumeclaims")["items"]
    return {it["metadata"]["uid"] for it in found if "deletionTimestamp" not in it["metadata"]}


def conflict_commands():
    """Returns the commands in the steps for a conflict, which the Chinese page has too."""
    pages = {"guides": "Helm 4 reports a conflict", "zh-CN": "Helm 4 报告冲突"}
    sections = [section(ROOT / f"docs/{name}/troubleshooting.md", heading) for name, heading in pages.items()]
    english, chinese = (re.findall("`(.*?)`", text) for text in sections)
    assert english == chinese
    return [words for words in english if words.startswith("kubectl ")]


def added_role():
    """Returns the name that the RBAC reference gives for the role and the binding of the switch."""
    [name] = re.findall("`(csi-identity:.*?)`", section(ROOT / "docs/reference/rbac.md", "switch"))
    return name.replace("NAMESPACE:KIND:WORKLOAD", "storage:deployment:controller")


def replicas_and_image():
    spec = api(CONTROLLER)["spec"]
    return spec["replicas"], spec["template"]["spec"]["containers"][0]["image"]


def remedy_for(error):
    """Returns the flag that the troubleshooting page gives for an error of Helm, which the Chinese page has too."""
    pages = {"guides": "A switch or rollback fails", "zh-CN": "切换或回滚失败"}
    text = "".join(section(ROOT / f"docs/{name}/troubleshooting.md", heading) for name, heading in pages.items())
    rows = re.findall(r"^\| `([^`]*)` \|.*`(--[a-z-]+)`", text, re.MULTILINE)
    flags = [flag for message, flag in rows if message in error]
    assert len(flags) == 2 and flags[0] == flags[1], f"the pages have no remedy for: {error}"
    return flags[0]


def serve_chart(user, afterwards, reference, version):
    """Serves the test chart as REPOSITORY/NAME, and adds that repository to the user's Helm."""
    repository, name = reference.split("/")
    directory = Path(mkdtemp(dir=WORK))
    shutil.copytree(CHART, directory / name)
    (directory / name / "Chart.yaml").write_text(f"{{apiVersion: v2, name: {name}, version: {version}}}")
    user.run(f"cd {directory}; helm package {name}; helm repo index .")
    server = HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=directory))
    Thread(target=server.serve_forever, daemon=True).start()
    afterwards.callback(server.server_close)
    afterwards.callback(server.shutdown)
    user.run(f"helm repo add --force-update {repository} http://127.0.0.1:{server.server_port}")


@contextmanager
def new_claims():
    """Creates a PVC each second."""
    done = Event()
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": "scripted"}
    spec["resources"] = {"requests": {"storage": "1Gi"}}

    def keep_creating():
        while not done.wait(1):
            api(CLAIMS, {"metadata": {"generateName": "new-"}, "spec": spec})

    with ThreadPoolExecutor() as pool:
        creating = pool.submit(keep_creating)
        try:
            yield
        finally:
            done.set()
        creating.result()


def provisioned_twice():
    reporters = defaultdict(set)
    for event in api(EVENTS)["items"]:
        if event["reason"] == "Provisioning":
            reporters[event["regarding"]["uid"]].add(event["deprecatedSource"]["component"])
    assert len(set().union(*reporters.values())) == 3, "each of the three pods has provisioned"
    return sum(len(names) > 1 for names in reporters.values())


def pods_without_image():
    failing = [pod for pod in pods("controller") if "ImagePull" in str(pod["status"].get("containerStatuses"))]
    return [pod["metadata"]["name"] for pod in failing]


def roles():
    return set(kubectl("get clusterroles,clusterrolebindings --output=name").split())
