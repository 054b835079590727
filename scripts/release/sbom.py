"""Writes software bills of materials (SBOMs) in the format CycloneDX.

Scanners find no crates in a stripped binary, and Cargo.lock also lists the crates of tests and of other platforms. So
the crates come from `cargo tree`, with the package, features and target of the build.
"""

import json
import tomllib
from pathlib import Path
from urllib.parse import quote, urlencode

from commands import output

Component = dict[str, object]

# The options of `cargo build` in deploy/Dockerfile and deploy/dist, and the C library, for each binary
BUILDS = {
    "csi-identity": (["--package=csi-identity-cli"], "musl"),
    "csi-driver-loop": (["--package=csi-driver-loop"], "gnu"),
}


def write(file: Path, name: str, version: str, components: list[Component]) -> None:
    subject = {"type": "application", "name": name, "version": version}
    header = {"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "metadata": {"component": subject}}
    file.write_text(json.dumps(header | {"components": components}, indent=2) + "\n")


def crates(binary: str, architecture: str) -> list[Component]:
    """Returns the crates that are linked into a binary, without macros and the dependencies of build scripts."""
    options, c_library = BUILDS[binary]
    command = ["cargo", "tree", "--locked", *options, f"--target={architecture}-unknown-linux-{c_library}"]
    tree = output(*command, "--edges=normal,no-proc-macro", "--prefix=none", "--format={l}|{p}|")
    locked = tomllib.loads(Path("Cargo.lock").read_text())["package"]
    checksums = {(package["name"], package["version"]): package.get("checksum") for package in locked}
    components: dict[str, Component] = {}
    for line in tree.splitlines():
        license_expression, package = line.split("|")[:2]
        name, version = package.split()[:2]
        version = version.removeprefix("v")
        url = f"pkg:cargo/{name}@{quote(version)}"
        component: Component = {"type": "library", "name": name, "version": version, "purl": url}
        if license_expression:
            # Older crates write MIT/Apache-2.0, which is not valid SPDX.
            component["licenses"] = [{"expression": " OR ".join(map(str.strip, license_expression.split("/")))}]
        # The crates of this workspace have no checksum.
        if checksum := checksums[name, version]:
            component["hashes"] = [{"alg": "SHA-256", "content": checksum}]
        components[url] = component
    return [components[url] for url in sorted(components)]


def debian_packages(image: str) -> list[Component]:
    """Returns the Debian release and the installed packages of a local image."""
    container = ["docker", "run", "--rm", "--pull=never", "--network=none"]
    release = output(*container, "--entrypoint=cat", image, "/etc/debian_version")
    fields = r"${Package} ${Version} ${Architecture} ${source:Package} ${source:Version}\n"
    packages = output(*container, "--entrypoint=dpkg-query", image, "--show", f"--showformat={fields}")
    components: list[Component] = [{"type": "operating-system", "name": "debian", "version": release}]
    for line in packages.splitlines():
        name, version, architecture, source, source_version = line.split()
        # Debian's advisories name the source package.
        qualifiers = {"arch": architecture, "distro": f"debian-{release}", "upstream": f"{source}@{source_version}"}
        url = f"pkg:deb/debian/{quote(name)}@{quote(version)}?{urlencode(qualifiers)}"
        components.append({"type": "library", "name": name, "version": version, "purl": url})
    return components
