"""Replaces the version of the current release in a page or a manifest.

Readers copy commands and values, so code has to name the current release. A version changes only where it selects an
image, crate, chart, archive or Git tag of this project. Any other mention, such as "before 1.2.3" in a sentence,
comment or message, describes the past.
"""

import re

# The name in NAME:1.2.3, NAME@1.2.3, NAME==1.2.3, NAME = "1.2.3" and {repository: NAME, tag: 1.2.3}
OWNER = re.compile(r"""([\w$-]+)(?:[:@]|==| = "| = \{ *version = "|, tag: ["']?)$""")
# Our images and crates, a shell variable, and the keys that only say that a version follows
OUR_NAME = re.compile(r"csi-.*|livenessprobe|grpc-socket|\$.*|version|tag")
# What else precedes our version: a YAML key, a flag or shell variable, or the name of an archive
OUR_PREFIX = re.compile(r"""(?:^\s*(?:version|appVersion|tag): ["']?|--version[ =]|\bVERSION=|\bcsi-[a-z-]+-)$""")
# What precedes our Git tag. Any other version with a "v" belongs to a Go module or an upstream sidecar.
OUR_TAG = re.compile(r"csi-identity/csi-identity\S*(?:/| --tag )v$")
# Inline code, and the target of a link
CODE_IN_PROSE = re.compile(r"(`[^`]*`|\]\([^)]*\))")


def pattern(version: str) -> re.Pattern[str]:
    """Matches 1.2.3 in csi-identity-1.2.3-x86_64.tar, but not in 11.2.3, 1.2.3.4 or 1.2.3-rc.1."""
    return re.compile(rf"(?<![\d.]){re.escape(version)}(?!\.?\d|-(?:alpha|beta|rc))")


def replace_in_page(text: str, old: str, new: str) -> str:
    """Replaces the version in the code blocks, the inline code and the links of a Markdown page."""
    lines: list[str] = []
    in_block = False
    for line in text.splitlines(keepends=True):
        if line.lstrip().startswith("```"):
            in_block = not in_block
        if in_block:
            lines.append(replace_in_code(line, old, new))
        else:
            lines.append(CODE_IN_PROSE.sub(lambda code: replace_in_code(code[0], old, new), line))
    return "".join(lines)


def replace_in_manifest(text: str, old: str, new: str) -> str:
    """Replaces the version in a YAML file, except in comment lines."""
    lines = text.splitlines(keepends=True)
    return "".join(line if line.lstrip().startswith("#") else replace_in_code(line, old, new) for line in lines)


def replace_in_code(code: str, old: str, new: str) -> str:
    """Replaces the version in one line, where it selects a release of this project."""

    def replacement(match: re.Match[str]) -> str:
        before = code[: match.start()]
        if owner := OWNER.search(before):
            return new if OUR_NAME.fullmatch(owner[1]) else old
        return new if OUR_PREFIX.search(before) or OUR_TAG.search(before) else old

    return pattern(old).sub(replacement, code)
