"""Signs a release with cosign, attests its provenance, and verifies both with the commands of SECURITY.md.

There is no key to keep. Sigstore issues a short-lived certificate that names the workflow, the tag and the commit.
"""

import hashlib
import json
import os
import tempfile
from dataclasses import dataclass
from pathlib import Path

from commands import Failure, output, run

WORKFLOW = ".github/workflows/release.yml"
ISSUER = "https://token.actions.githubusercontent.com"
CHECKSUMS = "SHA256SUMS"
SIGNATURE = "SHA256SUMS.sigstore.json"
PROVENANCE = "provenance.sigstore.json"


@dataclass(frozen=True)
class Signer:
    """The release workflow of one commit."""

    repository: str
    tag: str
    commit: str

    def sign_image(self, reference: str, sboms: list[Path]) -> None:
        """Signs an image or chart, given by digest, and attaches the provenance and the SBOMs."""
        # With --recursive, the image of each architecture is signed too, for mirrors that copy only one.
        run("cosign", "sign", "--yes", "--recursive", reference)
        with tempfile.TemporaryDirectory() as directory:
            predicate = Path(directory, "provenance.json")
            predicate.write_text(json.dumps(self.provenance()))
            run("cosign", "attest", "--yes", "--type=slsaprovenance1", f"--predicate={predicate}", reference)
        for sbom in sboms:
            run("cosign", "attest", "--yes", "--type=cyclonedx", f"--predicate={sbom}", reference)

    def sign_files(self, directory: Path, files: list[Path]) -> list[Path]:
        """Writes the checksums of the files, a signature of the checksums, and the provenance. Returns all three."""
        checksums = {file.name: sha256(file) for file in files}
        (directory / CHECKSUMS).write_text("".join(f"{checksum}  {name}\n" for name, checksum in checksums.items()))
        run("cosign", "sign-blob", "--yes", f"--bundle={directory / SIGNATURE}", directory / CHECKSUMS)
        statement = {
            "_type": "https://in-toto.io/Statement/v1",
            "subject": [{"name": name, "digest": {"sha256": checksum}} for name, checksum in checksums.items()],
            "predicateType": "https://slsa.dev/provenance/v1",
            "predicate": self.provenance(),
        }
        with tempfile.TemporaryDirectory() as temporary:
            file = Path(temporary, "statement.json")
            file.write_text(json.dumps(statement))
            options = ["--type=slsaprovenance1", f"--statement={file}", f"--bundle={directory / PROVENANCE}"]
            run("cosign", "attest-blob", "--yes", *options)
        return [directory / name for name in (CHECKSUMS, SIGNATURE, PROVENANCE)]

    def verify_image(self, reference: str, *, has_sbom: bool) -> None:
        # cosign prints the whole attestations.
        output("cosign", "verify", *self.identity(), reference)
        for kind in ("slsaprovenance1", "cyclonedx") if has_sbom else ("slsaprovenance1",):
            output("cosign", "verify-attestation", *self.identity(), f"--type={kind}", reference)

    def verify_files(self, directory: Path, files: list[Path]) -> None:
        run("cosign", "verify-blob", *self.identity(), f"--bundle={directory / SIGNATURE}", directory / CHECKSUMS)
        signed = (directory / CHECKSUMS).read_text().splitlines()
        for file in files:
            if (line := f"{sha256(file)}  {file.name}") not in signed:
                raise Failure(f"expected the line `{line}` in {CHECKSUMS}")
            options = ["--type=slsaprovenance1", f"--bundle={directory / PROVENANCE}"]
            run("cosign", "verify-blob-attestation", *self.identity(), *options, file)

    def identity(self) -> list[str]:
        return [
            f"--certificate-identity={self.workflow_url()}",
            f"--certificate-oidc-issuer={ISSUER}",
            # Until the release is public, the tag may be moved.
            f"--certificate-github-workflow-sha={self.commit}",
        ]

    def provenance(self) -> dict[str, object]:
        """Returns the predicate of SLSA Provenance v1, with the build type of GitHub Actions."""
        try:
            github = {
                key: os.environ[f"GITHUB_{key.upper()}"]
                for key in ("event_name", "repository_id", "repository_owner_id")
            }
            attempt = f"{os.environ['GITHUB_RUN_ID']}/attempts/{os.environ['GITHUB_RUN_ATTEMPT']}"
        except KeyError as error:
            raise Failure(f"expected {error.args[0]} in the environment; only {WORKFLOW} can sign") from error
        url = f"https://github.com/{self.repository}"
        ref = f"refs/tags/{self.tag}"
        return {
            "buildDefinition": {
                "buildType": "https://actions.github.io/buildtypes/workflow/v1",
                "externalParameters": {"workflow": {"repository": url, "ref": ref, "path": WORKFLOW}},
                "internalParameters": {"github": github},
                "resolvedDependencies": [{"uri": f"git+{url}@{ref}", "digest": {"gitCommit": self.commit}}],
            },
            "runDetails": {
                "builder": {"id": self.workflow_url()},
                "metadata": {"invocationId": f"{url}/actions/runs/{attempt}"},
            },
        }

    def workflow_url(self) -> str:
        return f"https://github.com/{self.repository}/{WORKFLOW}@refs/tags/{self.tag}"


def sha256(file: Path) -> str:
    return hashlib.sha256(file.read_bytes()).hexdigest()
