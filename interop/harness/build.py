"""Builds the programs of the cluster. Cargo and Go skip what has not changed."""

import os
import re
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

from harness import cluster, conda, ginkgo, node_sidecars
from harness.pages import ROOT, blocks
from harness.processes import ADD_ONS, BUILT, INTEROP, TARGET, Argument, Failure, cargo, go, install, static_go
from harness.versions import Versions

# Programs that are not built here, and the Debian packages that have them
NEEDED = {
    "go": "golang",
    "containerd": "containerd",
    "runc": "runc",
    "/usr/lib/cni/bridge": "containernetworking-plugins",
    "busybox": "busybox-static",
    "mkfs.xfs": "xfsprogs",
    "fio": "fio",
    "/usr/bin/time": "time",
    "pgrep": "procps",
    "prometheus": "prometheus",
    "musl-gcc": "musl-tools",
}
# What the images of csi-identity are built for
MUSL = f"{os.uname().machine}-unknown-linux-musl"
# The commits that count as released, oldest first
RELEASES = re.findall("^[0-9a-f]+", (ROOT / "scripts/releases.txt").read_text(), re.MULTILINE)
# The page on writing a driver, and where that driver is built
DRIVER_PAGE, NEWCOMER = ROOT / "docs/tutorials/driver.md", BUILT / "newcomer"
# The sidecars that programs/old-sidecars pins
OLD_SIDECARS = BUILT / "old-sidecars"


def common() -> None:
    """What most tests and benchmarks need."""
    if missing := [package for program, package in NEEDED.items() if not shutil.which(program)]:
        raise Failure(f"programs are missing; try: apt-get install {' '.join(missing)}")
    node_sidecars.build()
    go("./registering-driver")
    go("./backend-driver")
    go("github.com/kubernetes-csi/csi-test/v4/cmd/mock-driver", "plugins/csi-test")
    if MUSL not in cluster.output(["rustup", "target", "list", "--installed"], cwd=ROOT):
        subprocess.run(["rustup", "target", "add", MUSL], cwd=ROOT, check=True)
    # As users install them
    install(cargo("csi-identity-cli", "csi-identity", "dist", target=MUSL))
    install(cargo("csi-driver-loop", "csi-driver-loop", "dist-loop"))
    install(cargo("scripted-driver", "scripted-driver", "release"))
    install(cargo("stock-tonic", "registrar", "release"), "tonic-registrar")
    kubernetes = [] if Versions.of_run().control_plane else ["./programs/kubernetes"]
    with_kubernetes("build", "-o", f"{BUILT}/", *kubernetes, "tool")
    add_ons("tool")


def add_ons(*packages: str) -> None:
    """Builds Go packages of programs/add-ons."""
    static_go(ADD_ONS, f"{BUILT}/", *packages)


def storage_suite() -> None:
    # Vet would take longer than the build.
    with_kubernetes("test", "-c", "-vet=off", "-o", ginkgo.PROGRAM, "./programs/e2e")


def sidecar_suite() -> None:
    storage_suite()
    # The local tests build the real hostpathplugin.
    with_kubernetes("build", "-o", f"{BUILT}/mock-hostpathplugin", "./programs/hostpathplugin")


def helms() -> dict[int, Path]:
    """The directory of each major version of Helm."""
    return {3: conda.install("kubernetes-helm", "3.19.0"), 4: conda.install("kubernetes-helm", "4.2.0")}


def old_sidecars() -> None:
    """Installs Helm, and builds the upstream sidecars of August 2024."""
    helms()
    old_sidecar("tool")


def old_sidecar(package: str) -> None:
    """Builds a Go package of programs/old-sidecars. The pattern `tool` selects all its sidecars."""
    static_go(INTEROP / "programs/old-sidecars", f"{OLD_SIDECARS}/", package)


def archives() -> None:
    """Writes dist/ as users do, with the binary that `common` has built."""
    if missing := [package for package in ("skopeo", "docker-registry") if not shutil.which(package)]:
        raise Failure(f"programs are missing; try: apt-get install {' '.join(missing)}")
    subprocess.run([ROOT / "deploy/dist"], check=True)


def newcomer() -> None:
    """Builds the driver of the page, and the example for inline volumes. The cluster has no network for that."""
    install(tutorial_driver("images"))
    install(cargo("csi-node", "examples/inline", "release", "--example=inline"), "inline-driver")
    # The cluster hides the machine's list of packages.
    update(NEWCOMER / "programs", "\n".join(programs_of_dockerfile()))


def cloud() -> None:
    """Builds the example for remote storage."""
    install(cargo("csi-volumes", "examples/cloud", "release", "--example=cloud"))


def tutorial_driver(name: str, change_manifest: Callable[[str], str] = str) -> Path:
    """Builds the driver of the page outside the workspace, with the libraries of this checkout."""
    project = NEWCOMER / name
    (project / "src").mkdir(parents=True, exist_ok=True)
    dependencies = "".join(blocks(DRIVER_PAGE, "toml")).replace('"../csi-identity/', f'"{ROOT}/')
    package = f'[workspace]\n[package]\nname = "{name}"\nversion = "0.1.0"\nedition = "2024"\n'
    update(project / "Cargo.toml", package + change_manifest(dependencies))
    update(project / "src/main.rs", "".join(blocks(DRIVER_PAGE, "rust")))
    # Without debug information, which would be most of the image. The test of the docs shares this build.
    environment = os.environ | {"CARGO_TARGET_DIR": str(NEWCOMER / "target"), "CARGO_PROFILE_DEV_DEBUG": "0"}
    subprocess.run(["cargo", "build", "--quiet"], cwd=project, env=environment, check=True)
    return NEWCOMER / "target/debug" / name


def releases() -> None:
    """Builds the csi-driver-loop of each release."""
    for release in RELEASES:
        released(release, "csi-driver-loop", "--package=csi-driver-loop")


def released_cli(release: str) -> Path:
    """The csi-identity of a release."""
    return released(release, "csi-identity", "--package=csi-identity-cli")


def released(release: str, program: str, *selection: str) -> Path:
    """Builds a program of a release, unless it has been built before.

    The build is not optimized, because that is quicker, and no test measures a release.
    """
    source, target = BUILT / release, TARGET / "releases"
    if not (source / program).exists():
        source.mkdir(exist_ok=True)
        archive = subprocess.run(["git", "archive", release], cwd=ROOT, stdout=subprocess.PIPE, check=True)
        # With the old file times, cargo would take the build of one release for that of another.
        subprocess.run(["tar", "--extract", "--touch"], cwd=source, input=archive.stdout, check=True)
        command = ["cargo", "build", "--quiet", "--locked", "--release", "--config=profile.release.opt-level=0"]
        subprocess.run([*command, *selection, f"--target-dir={target}"], cwd=source, check=True)
        shutil.copy(target / "release" / program, source)
    return source / program


def with_kubernetes(command: str, *arguments: Argument) -> None:
    """Runs Go in the module of the cluster."""
    # Without it, the parts do not work with each other.
    version = cluster.release("k8s.io/kubernetes")
    variable = "-X k8s.io/component-base/version.git"
    flags = f"-s -w {variable}Version={version} {variable}Major=1 {variable}Minor={version.split('.')[1]}"
    # With the commit in it, a program would be linked again after each one.
    options = ["-trimpath", "-buildvcs=false", f"-ldflags={flags}"]
    environment = os.environ | {"CGO_ENABLED": "0"}
    subprocess.run(["go", command, *options, *arguments], cwd=INTEROP, env=environment, check=True)


def update(file: Path, text: str) -> None:
    """Keeps the time of a file that has not changed, because cargo looks at it."""
    if not file.exists() or file.read_text() != text:
        file.write_text(text)


def programs_of_dockerfile() -> list[str]:
    """What the page's Dockerfile installs, and what Debian's images have that is used here."""
    [dockerfile] = blocks(DRIVER_PAGE, "dockerfile")
    [packages] = re.findall("apt-get install .*--no-install-recommends (.*)", dockerfile)
    files = cluster.shell(f"dpkg --listfiles coreutils dash {packages}").splitlines()
    return sorted({Path(file).name for file in files if re.match("(/usr)?/s?bin/.", file)})
