"""What deploy/helm-keep-mounts lets Helm do, with a chart that has only a DaemonSet."""

import json
import re
from itertools import count
from pathlib import Path
from tempfile import mkdtemp

import pytest

from harness import cluster
from harness.cluster import ADDRESS, NODE, WORK, api, kubectl, until
from harness.pages import ROOT, section
from harness.switching import User, pods

SCRIPT = ROOT / "deploy/helm-keep-mounts"
UNCHECKED, AT_RISK = 2, 3
DAEMONSET = "/apis/apps/v1/namespaces/storage/daemonsets/node"
TEMPLATE = """\
{{- if .Values.name }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {name: {{ .Values.name }}, namespace: "{{ .Values.namespace }}"}
spec:
  updateStrategy: {type: {{ .Values.strategy }}}
  selector: {matchLabels: {app: node}}
  template:
    metadata: {labels: {app: node}}
    spec: {{ toJson .Values.pod }}
{{- end }}
"""
CONTAINER = {"name": "driver", "image": "busybox", "imagePullPolicy": "Never", "command": ["sleep", "infinity"]}
POD = {"containers": [CONTAINER], "terminationGracePeriodSeconds": 0}
UPGRADE, ROLLBACK = "upgrade acme ./chart -n storage", "rollback acme 1 -n storage"
NEW_POD, ON_DELETE = "--set pod.hostname=new", "--set strategy=OnDelete"
CHANGED = "DaemonSet storage/node would replace its pods with a changed pod template"
MOVED = "DaemonSet storage/node would get another node selector, affinity or tolerations"
# Counts the calls of helm and kubectl, and fails the call with the number FAILING_CALL.
FAULTY_TOOL = """\
#!/bin/sh
printf '%s\\n' "${0##*/} $*" >>calls
[ "$(wc -l <calls)" != "$FAILING_CALL" ] || exit 1
PATH=${PATH#*:} exec "${0##*/}" "$@"
"""
# Like helm-secrets, this plugin passes a command on to Helm, and serves values files under its name as a URL scheme.
PLUGIN = """\
#!/bin/sh
case $1 in
download) cat "${5#*://}" ;;
decrypt) cat "$2" ;;
*) "$HELM_BIN" "$@" ;;
esac
"""

both_helms = pytest.mark.parametrize("helm", [3, 4])


class Release:
    """An installed chart, and a user who changes it through the script."""

    def __init__(self, helm, flags=""):
        self.user = User(helm)
        self.directory = self.user.directory = Path(mkdtemp(dir=WORK))
        self.write("chart/Chart.yaml", "{apiVersion: v2, name: node, version: 1.0.0}")
        self.write("chart/values.yaml", json.dumps({"name": "node", "strategy": "RollingUpdate", "pod": POD}))
        self.write("chart/templates/node.yaml", TEMPLATE)
        self.write("chart/templates/NOTES.txt", "REVISION: 1\nThese notes: are not: YAML")
        self.user.run(f"{SCRIPT} {UPGRADE} --install --create-namespace {flags}")
        until("the node pod runs", lambda: api(DAEMONSET)["status"]["numberReady"], 60)

    def write(self, name, text):
        file = self.directory / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def accepts(self, arguments, prefix=""):
        """Asserts that Helm writes a new revision, and that the node pods stay. Returns the output."""
        old_pods, old_revision = node_pods(), last_revision()
        output = self.user.run(f"{prefix} {SCRIPT} {arguments}")
        assert node_pods() == old_pods and last_revision() > old_revision
        return output

    def stops(self, code, message, arguments, prefix=""):
        """Asserts that the script stops with this exit code and message, and that Helm has not run."""
        old_revision = last_revision()
        output = self.user.run(f"{prefix} {SCRIPT} {arguments} 2>&1 || echo exit code $?")
        assert message in output and output.endswith(f"exit code {code}\n"), output
        assert last_revision() == old_revision

    def add_plugin(self, name, script):
        plugin = {"name": name, "version": "1.0.0", "command": "$HELM_PLUGIN_DIR/run"}
        # Helm 4 ignores the command of a plugin that has a downloader.
        if "download)" in script:
            plugin["downloaders"] = [{"command": "run download", "protocols": [name]}]
        self.write(f"plugins/{name}/plugin.yaml", json.dumps(plugin))
        self.write(f"plugins/{name}/run", script).chmod(0o755)
        self.user.environment["HELM_PLUGINS"] = str(self.directory / "plugins")

    def add_conflict(self, flags=""):
        """Adds a ConfigMap in an upgrade, and changes it by hand, so that Helm 4 fails to apply it again."""
        self.write("chart/templates/map.yaml", "{apiVersion: v1, kind: ConfigMap, metadata: {name: map}, data: {a: b}}")
        self.accepts(f"{UPGRADE} {flags}")
        kubectl("patch configmap map --namespace=storage --patch 'data: {a: c}'")

    def statuses(self):
        return [it["status"] for it in json.loads(self.user.run("helm history acme -n storage --output=json"))]

    def replace_pod(self):
        kubectl("delete pods --all --namespace=storage")
        until("the new pod is counted", lambda: api(DAEMONSET)["status"].get("updatedNumberScheduled"), 60)


@both_helms
def test_a_changed_pod_template_needs_on_delete(helm):
    release = Release(helm)
    release.accepts(UPGRADE)
    release.stops(AT_RISK, f"{CHANGED}\nset its update strategy to OnDelete", f"{UPGRADE} {NEW_POD}")
    release.accepts(f"{UPGRADE} {NEW_POD} {ON_DELETE}")
    # The first revision only lacks a field.
    release.stops(AT_RISK, f"{CHANGED}\nchoose a revision", ROLLBACK)
    release.accepts(f"{UPGRADE} {ON_DELETE}")
    release.accepts("rollback acme 3 -n storage")


@both_helms
def test_on_delete_can_be_undone_once_the_pods_are_replaced(helm):
    release = Release(helm)
    release.accepts(f"{UPGRADE} {ON_DELETE}")
    release.accepts(ROLLBACK)
    release.accepts(f"{UPGRADE} {NEW_POD} {ON_DELETE}")
    release.stops(AT_RISK, "may be outdated", f"{UPGRADE} {NEW_POD}")
    release.replace_pod()
    release.accepts(f"{UPGRADE} {NEW_POD}")
    assert api(DAEMONSET)["spec"]["updateStrategy"]["type"] == "RollingUpdate"


@both_helms
def test_on_delete_does_not_allow_a_removed_or_moved_daemonset(helm):
    release = Release(helm, f"{ON_DELETE} --set pod.nodeSelector.'kubernetes\\.io/os'=linux")
    upgrade = f"{UPGRADE} --reuse-values"
    for change in ("name=renamed", "name=", "namespace=default"):
        release.stops(AT_RISK, "DaemonSet storage/node would be deleted", f"{upgrade} --set {change}")
    release.stops(AT_RISK, "whenScaled: Delete deletes its PVCs", f"{upgrade} --set name=")
    term = "pod.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms[0]"
    affinity = f"{term}.matchExpressions[0].key=disk,{term}.matchExpressions[0].operator=Exists"
    for change in ("pod.nodeSelector.disk=ssd", affinity, "pod.tolerations[0].key=storage"):
        release.stops(AT_RISK, MOVED, f"{upgrade} --set '{change}'")


@both_helms
def test_changes_by_hand_stop_only_an_upgrade_that_would_undo_them(helm):
    release = Release(helm)
    kubectl("rollout restart daemonset/node --namespace=storage")
    kubectl("rollout status daemonset/node --namespace=storage --timeout=60s")
    release.accepts(UPGRADE)
    force = "--force" if helm == 3 else "--force-replace --server-side=false"
    release.stops(AT_RISK, f"{CHANGED}, because the DaemonSet in the cluster differs", f"{UPGRADE} {force}")

    kubectl("set image daemonset/node --namespace=storage driver=busybox:latest")
    kubectl("rollout status daemonset/node --namespace=storage --timeout=60s")
    kubectl("patch daemonset node --namespace=storage --patch 'spec: {updateStrategy: {type: OnDelete}}'")
    node_pods()
    for command in (UPGRADE, ROLLBACK):
        release.stops(AT_RISK, f"{CHANGED}, because the DaemonSet in the cluster differs", command)


@both_helms
def test_the_automatic_rollback_after_a_failure_is_checked(helm):
    release = Release(helm)
    flag = "--atomic" if helm == 3 else "--rollback-on-failure --wait=legacy"
    release.accepts(f"{UPGRADE} {flag}")
    kubectl("set image daemonset/node --namespace=storage driver=busybox:latest")
    kubectl("rollout status daemonset/node --namespace=storage --timeout=60s")
    upgrade = f"{UPGRADE} {ON_DELETE}" + (" --force-conflicts" if helm == 4 else "")
    release.stops(AT_RISK, f"omit {flag.split()[0]}, whose rollback", f"{upgrade} {flag} --timeout=10s")
    release.accepts(upgrade)
    release.accepts(f"{upgrade} {NEW_POD} {flag}")


@both_helms
def test_an_atomic_upgrade_after_a_failed_installation_is_checked_without_a_rollback(helm):
    release = Release(helm)
    flag = "--atomic" if helm == 3 else "--rollback-on-failure --wait=legacy"
    upgrade = f"{UPGRADE} --install {flag} --timeout=5s"
    # Helm uninstalls a failed installation, with the DaemonSet that it has adopted.
    kubectl("delete secrets --all --namespace=storage")
    release.stops(AT_RISK, f"or omit {flag.split()[0]}", upgrade)

    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pending"}}
    file = release.write("chart/templates/pod.yaml", json.dumps(pod | {"spec": POD | {"nodeSelector": {"a": "b"}}}))
    old_pods = node_pods()
    release.user.run("helm install acme ./chart -n storage --wait --timeout=5s", fails=True)
    release.stops(AT_RISK, CHANGED, f"{upgrade} {NEW_POD}")
    release.user.run(f"{SCRIPT} {upgrade}", fails=True)
    assert release.statuses() == ["failed", "failed"] and node_pods() == old_pods
    file.unlink()
    release.accepts(f"{upgrade} --timeout=60s")


def test_the_automatic_rollback_is_checked_against_the_revision_that_helm_chooses():
    release = Release(4, ON_DELETE)
    release.add_conflict(ON_DELETE)
    release.user.run(f"{SCRIPT} {UPGRADE} --set strategy=RollingUpdate", fails=True)
    release.user.run(f"{SCRIPT} rollback acme 2 -n storage", fails=True)
    assert release.statuses() == ["superseded", "deployed", "superseded", "failed"]
    upgrade = f"{UPGRADE} {NEW_POD} {ON_DELETE} --force-conflicts"
    release.stops(AT_RISK, "omit --rollback-on-failure", f"{upgrade} --rollback-on-failure --wait=legacy")
    release.accepts(upgrade)


@pytest.mark.parametrize("command", ["rollback acme 3 -n storage", f"{UPGRADE} {NEW_POD} --rollback-on-failure"])
def test_a_failed_rollback_does_not_block_a_harmless_command(command):
    release = Release(4)
    release.user.run(f"helm {UPGRADE} {NEW_POD}")
    kubectl("rollout status daemonset/node --namespace=storage --timeout=60s")
    release.add_conflict(NEW_POD)
    release.user.run(f"{SCRIPT} rollback acme 3 -n storage", fails=True)
    assert "deployed" not in release.statuses()
    release.stops(AT_RISK, CHANGED, f"{ROLLBACK} --force-conflicts")
    release.accepts(f"{command} --force-conflicts")


@pytest.mark.parametrize("is_uninstalled", [False, True], ids=["take ownership", "after uninstall"])
@both_helms
def test_an_upgrade_that_adopts_a_daemonset_removes_no_field_from_its_pods(helm, is_uninstalled):
    release, upgrade = Release(helm, NEW_POD), "upgrade --install other ./chart -n storage --take-ownership"
    if is_uninstalled:
        keep = "metadata: {annotations: {helm.sh/resource-policy: keep}, name:"
        release.write("chart/templates/node.yaml", TEMPLATE.replace("metadata: {name:", keep))
        release.accepts(f"{UPGRADE} {NEW_POD}")
        release.user.run("helm uninstall acme -n storage --keep-history")
        upgrade = f"{UPGRADE} --install"
    old_pods = node_pods()
    # Helm 3 leaves the field that the new manifest lacks.
    if helm == 4:
        release.stops(AT_RISK, CHANGED, upgrade)
        upgrade += f" {NEW_POD}"
    assert "STATUS: deployed" in release.user.run(f"{SCRIPT} {upgrade}")
    assert node_pods() == old_pods


def test_force_conflicts_does_not_remove_a_node_selector_that_was_added_by_hand():
    release = Release(4, "--set pod.nodeSelector.'kubernetes\\.io/os'=linux")
    patch = f"spec: {{template: {{spec: {{nodeSelector: {{kubernetes.io/hostname: {NODE}}}}}}}}}"
    kubectl(f"patch daemonset node --namespace=storage --patch '{patch}'")
    kubectl("rollout status daemonset/node --namespace=storage --timeout=60s")
    release.stops(AT_RISK, MOVED, f"{UPGRADE} --force-conflicts")


def test_a_toleration_that_was_added_by_hand_is_kept_despite_on_delete():
    flags = f"{ON_DELETE} --set 'pod.tolerations[0].key=storage'"
    release = Release(3, flags)
    patch = "spec: {template: {spec: {tolerations: [{key: storage}, {key: gpu}]}}}"
    kubectl(f"patch daemonset node --namespace=storage --patch '{patch}'")
    node_pods()
    release.stops(AT_RISK, MOVED, f"{UPGRADE} {flags}")


@both_helms
def test_a_failed_revision_does_not_hide_the_deployed_revision(helm):
    release = Release(helm, NEW_POD)
    # Helm records a revision without the hostname, but Kubernetes rejects its DaemonSet.
    rejected = f"{UPGRADE} --set strategy=Unknown"
    release.stops(UNCHECKED, "Unknown", rejected)
    release.user.run(f"helm {rejected}", fails=True)
    release.stops(AT_RISK, CHANGED, f"{UPGRADE} --reset-values")


def test_a_field_that_a_failed_revision_has_added_is_not_removed():
    release = Release(4)
    hook = {"name": "Invalid", "annotations": {"helm.sh/hook": "post-upgrade"}}
    file = release.write(
        "chart/templates/hook.yaml", json.dumps({"apiVersion": "v1", "kind": "Secret", "metadata": hook})
    )
    release.user.run(f"helm {UPGRADE} {NEW_POD}", fails=True)
    kubectl("rollout status daemonset/node --namespace=storage --timeout=60s")
    file.unlink()
    for command in (UPGRADE, ROLLBACK):
        release.stops(AT_RISK, CHANGED, command)


def test_recreate_pods_is_refused():
    Release(3, ON_DELETE).stops(AT_RISK, "because of --recreate-pods", f"{ROLLBACK} --recreate-pods")


def test_an_installation_that_adopts_a_daemonset_is_checked():
    release = Release(3)
    kubectl("delete secrets --all --namespace=storage")
    release.stops(AT_RISK, CHANGED, f"{UPGRADE} --install {NEW_POD}")


def test_a_daemonset_without_pods_may_change():
    release = Release(3)
    release.user.run(f"helm {UPGRADE} --set pod.nodeSelector.os=windows")
    until("the pod is gone", lambda: not pods("node") and not api(DAEMONSET)["status"]["numberMisscheduled"], 60)
    release.accepts(f"{UPGRADE} --set pod.nodeSelector.os=other {NEW_POD}")


def test_a_pod_on_a_tainted_node_is_protected(afterwards):
    release = Release(3)
    kubectl(f"taint node {NODE} storage:NoSchedule")
    afterwards.callback(kubectl, f"taint node {NODE} storage-")
    # Kubernetes counts the pods again when the DaemonSet changes.
    changes = (f"patch daemonset node -n storage -p 'spec: {{minReadySeconds: {number}}}'" for number in count(1))
    until("the pod is misscheduled", lambda: kubectl(next(changes)) and api(DAEMONSET)["status"]["numberMisscheduled"])
    node_pods()
    release.accepts(UPGRADE)
    release.accepts(f"{UPGRADE} {NEW_POD} {ON_DELETE}")
    release.stops(AT_RISK, "may be outdated", f"{UPGRADE} {NEW_POD}")


@both_helms
def test_each_spelling_of_a_command_is_checked(helm):
    release = Release(helm)
    release.write("values.yaml", "{}")
    for command in [
        "upgrade --install acme ./chart --namespace storage --output json",
        "-n storage upgrade --description text -f values.yaml acme ./chart --debug",
        "--namespace=storage upgrade --wait=false acme -ojson ./chart",
        "upgrade -in storage acme ./chart",
        "upgrade acme ./chart -n other -nstorage",
        "upgrade -n=storage acme ./chart --description --namespace=other",
    ]:
        release.stops(AT_RISK, CHANGED, f"{command} {NEW_POD}")
        release.accepts(command)
    release.accepts("rollback --timeout 1m acme --namespace storage 2")
    assert json.loads(release.accepts(f"{UPGRADE} -o json"))["name"] == "acme"


@both_helms
def test_the_script_checks_the_cluster_and_namespace_that_helm_uses(helm):
    release = Release(helm)
    # Only the context `driver` works as it is.
    server = {"server": f"https://{ADDRESS}", "insecure-skip-tls-verify": True}
    config = {
        "clusters": [
            {"name": "driver", "cluster": server},
            {"name": "other", "cluster": {"server": "https://127.0.0.1:1"}},
        ],
        "users": [{"name": "admin", "user": {"token": "admin"}}],
        "contexts": [
            {"name": "driver", "context": {"cluster": "driver", "user": "admin", "namespace": "storage"}},
            {"name": "other", "context": {"cluster": "other"}},
        ],
    }
    release.user.environment["KUBECONFIG"] = str(
        release.write("other", json.dumps(config | {"current-context": "other"}))
    )
    release.write("driver", json.dumps(config | {"current-context": "driver"}))
    direct = f"-n storage --kube-apiserver https://{ADDRESS} --kube-token admin"
    for prefix, flags in [
        ("", "--kube-context driver"),
        ("HELM_KUBECONTEXT=driver", ""),
        ("HELM_KUBECONTEXT=other", "--kube-context=driver"),
        ("", "--kubeconfig driver"),
        ("KUBECONFIG=driver:other", ""),
        (f"KUBECONFIG={WORK}/admin.kubeconfig HELM_NAMESPACE=storage", ""),
        ("", f"{direct} --kube-insecure-skip-tls-verify"),
        (f"HELM_KUBECAFILE={WORK}/apiserver.crt", direct),
    ]:
        release.stops(AT_RISK, CHANGED, f"upgrade acme ./chart {flags} {NEW_POD}", prefix)


@both_helms
def test_a_token_from_the_environment_is_used_but_is_in_no_arguments(helm):
    release = Release(helm)
    kubectl("create serviceaccount deployer --namespace=storage")
    kubectl("create rolebinding deployer -n storage --clusterrole=cluster-admin --serviceaccount=storage:deployer")
    token = kubectl("create token deployer --namespace=storage").strip()
    for name in ("helm", "kubectl"):
        release.write(f"recording/{name}", FAULTY_TOOL).chmod(0o755)
    config = {
        "clusters": [{"name": "a", "cluster": {"server": f"https://{ADDRESS}", "insecure-skip-tls-verify": True}}],
        "users": [{"name": "a", "user": {"token": "expired"}}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "current-context": "a",
    }
    release.write("expired", json.dumps(config))
    release.user.environment["HELM_KUBETOKEN"] = token
    direct = f"KUBECONFIG=missing HELM_KUBEAPISERVER=https://{ADDRESS} HELM_KUBEINSECURE_SKIP_TLS_VERIFY=true"
    for settings in ("KUBECONFIG=expired", direct):
        prefix = f"{settings} PATH={release.directory}/recording:$PATH"
        release.stops(AT_RISK, CHANGED, f"{UPGRADE} {NEW_POD}", prefix)
        release.accepts(UPGRADE, prefix)
    calls = (release.directory / "calls").read_text()
    assert "get daemonset" in calls and token not in calls
    # This kubeconfig has a client certificate.
    release.accepts(ROLLBACK)


def test_the_script_needs_only_the_permissions_of_helms_user_in_the_namespace():
    release = Release(3)
    kubectl("create role upgrade --namespace=storage --verb=get,list,create,update,patch --resource=secrets,daemonsets")
    kubectl("create rolebinding upgrade --namespace=storage --role=upgrade --group=storage")
    as_user = "--kube-as-user alice --kube-as-group staff --kube-as-group storage"
    release.accepts(f"{UPGRADE} {as_user}")
    release.stops(AT_RISK, CHANGED, f"{UPGRADE} {as_user} {NEW_POD}")
    kubectl("patch role upgrade --namespace=storage --type=json --patch '[{op: remove, path: /rules/1}]'")
    release.stops(UNCHECKED, 'User "alice" cannot get resource "daemonsets"', f"{ROLLBACK} {as_user}")


def test_other_commands_go_to_helm_unchanged():
    release = Release(3)
    for arguments in ("version --short", "-n storage get manifest acme", "upgrade --help", "template upgrade ./chart"):
        assert release.user.run(f"{SCRIPT} {arguments}") == release.user.run(f"helm {arguments}")
    assert "hostname" in release.user.run(f"echo 'pod: {{hostname: new}}' | {SCRIPT} template ./chart -f -")
    release.stops(1, "not found", "status missing")
    assert "Exit code" in release.user.run(f"{SCRIPT} --help")


@both_helms
def test_an_upgrade_or_rollback_behind_a_plugin_is_refused(helm):
    release = Release(helm)
    release.add_plugin("secrets", PLUGIN)
    release.add_plugin("deploy", f'#!/bin/sh\nexec "$HELM_BIN" {UPGRADE} {NEW_POD}')
    advice = "pass -f secrets://FILE\nif the command changes no release, run it with plain helm"
    for command in [
        f"secrets {UPGRADE} {NEW_POD}",
        f"secrets {ROLLBACK}",
        f"--debug -n storage secrets {UPGRADE} {NEW_POD}",
        f"secrets --debug {UPGRADE} {NEW_POD}",
        "deploy",
        "deploy --help",
    ]:
        release.stops(UNCHECKED, advice, command)

    # The plugins work, so only the script has kept the pod.
    old_pods = node_pods()
    release.user.run("helm deploy")
    until("the pod is replaced", lambda: node_pods() != old_pods, 60)


@both_helms
def test_the_form_that_the_guide_names_for_helm_secrets_is_checked(helm):
    release = Release(helm)
    release.add_plugin("secrets", PLUGIN)
    release.write("FILE", "pod: {hostname: new}")
    [flag] = re.findall("`(-f secrets:.*?)`", section(ROOT / "docs/guides/switch.md", "Drivers with FUSE mounts"))
    release.stops(AT_RISK, CHANGED, f"{UPGRADE} {flag}")
    release.accepts(f"{UPGRADE} {flag} {ON_DELETE}")
    assert api(DAEMONSET)["spec"]["template"]["spec"]["hostname"] == "new"


def test_the_plugin_commands_that_helmfile_needs_go_to_helm():
    release = Release(3)
    release.add_plugin("secrets", PLUGIN)
    release.add_plugin("diff", '#!/bin/sh\necho "$@"')
    release.write("FILE", "password")
    assert release.user.run(f"{SCRIPT} secrets decrypt FILE") == "password"
    assert release.user.run(f"{SCRIPT} -n storage diff upgrade acme ./chart") == "upgrade acme ./chart\n"


@both_helms
def test_a_flag_whose_value_looks_like_the_command_does_not_hide_an_upgrade(helm):
    release = Release(helm)
    release.stops(UNCHECKED, "after -v; put the command first", f"-v 6 {UPGRADE} {NEW_POD}")
    release.stops(UNCHECKED, "after --install", f"--install test upgrade ./chart -n storage {NEW_POD}")


def test_arguments_that_cannot_be_checked_are_refused():
    release = Release(3)
    release.accepts(UPGRADE)
    for revision in ("", "0", "01"):
        release.stops(UNCHECKED, "expected a revision", f"rollback acme {revision} -n storage")
    release.stops(UNCHECKED, "not found", "rollback acme 9 -n storage")
    release.stops(UNCHECKED, "has no deployed releases", "upgrade acme ./chart")
    release.stops(UNCHECKED, "expected a value after --description", f"{UPGRADE} {NEW_POD} --description")
    for values in ("-f -", "--set-file=text=-", "--values /dev/stdin", "-f <(echo {})"):
        release.stops(UNCHECKED, "expected a regular file", f"{UPGRADE} {values}", "echo {} |")


def test_a_missing_tool_or_the_script_itself_as_helm_is_refused():
    release = Release(3)
    tools = release.directory / "tools"
    tools.mkdir()
    (tools / "bash").symlink_to(release.user.run("command -v bash").strip())
    release.stops(UNCHECKED, "cannot find helm", UPGRADE, f"PATH={tools}")
    (tools / "helm").symlink_to(SCRIPT)
    release.stops(UNCHECKED, "cannot find kubectl", UPGRADE, f"PATH={tools}")
    (tools / "kubectl").symlink_to(WORK / "user-bin/kubectl")
    release.stops(UNCHECKED, "expected Helm in PATH", "version", f"PATH={tools}")


def test_a_daemonset_whose_pods_are_not_counted_is_refused():
    release = Release(3)
    cluster.stop_part("controllers")
    kubectl("patch daemonset node --namespace=storage --patch 'spec: {minReadySeconds: 1}'")
    release.stops(UNCHECKED, "has not yet counted the pods", UPGRADE)
    cluster.start_part("controllers")
    kubectl("delete daemonset node --namespace=storage --cascade=orphan --timeout=90s")
    release.stops(UNCHECKED, "cannot find DaemonSet storage/node", f"{UPGRADE} {NEW_POD}")


@pytest.mark.parametrize("words", ["upgrade acme ./chart", "rollback acme 1"])
def test_any_failed_call_stops_the_script(words):
    # In this spelling, the namespace would be right even without Helm's list of flags.
    release, command = Release(3), f"{words} --namespace=storage"
    for name in ("helm", "kubectl"):
        release.write(f"faulty/{name}", FAULTY_TOOL).chmod(0o755)
    (release.directory / "tmp").mkdir()
    prefix = f"rm -f calls; TMPDIR=$PWD/tmp PATH={release.directory}/faulty:$PATH"
    release.accepts(command, prefix)
    *checks, last = (release.directory / "calls").read_text().splitlines()
    assert last == f"helm {command}" and any("--dry-run=server" in call for call in checks)
    for number in range(1, len(checks) + 1):
        release.stops(UNCHECKED, "", command, f"{prefix} FAILING_CALL={number}")
    # The manifests can have Secrets.
    assert not list((release.directory / "tmp").iterdir())


def test_a_dry_run_without_the_known_heading_stops_the_script():
    release = Release(3)
    reworded = '#!/bin/sh\nPATH=${PATH#*:} helm "$@" | sed s/^MANIFEST:/OBJECTS:/'
    release.write("reworded/helm", reworded).chmod(0o755)
    release.stops(UNCHECKED, "expected the line MANIFEST:", UPGRADE, f"PATH={release.directory}/reworded:$PATH")


def node_pods():
    """Returns the UIDs of the node pods that stay, once Kubernetes has acted on the DaemonSet."""

    def is_observed():
        found = api(DAEMONSET)
        return found["status"]["observedGeneration"] == found["metadata"]["generation"]

    until("Kubernetes has seen the DaemonSet", is_observed, 60)
    return [pod["metadata"]["uid"] for pod in pods("node") if "deletionTimestamp" not in pod["metadata"]]


def last_revision():
    """Returns the newest revision of the release, or 0."""
    secrets = api("/api/v1/secrets?labelSelector=owner=helm")["items"]
    return max((int(secret["metadata"]["labels"]["version"]) for secret in secrets), default=0)
