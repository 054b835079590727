"""Generates manifests whose values, keys, anchors and document markers are written in many ways."""

import json
from random import Random

# The only part that `switch` changes on purpose
SIDECAR = {"name": "attacher", "image": "csi-attacher:v4.13.1"}
WORDS = ["y", "n", "yes", "no", "on", "off", "true", "false", "null", "~", "nan", "inf", "infinity", "<<", "="]
PIECES = [
    *"ab01 :#-?,[]{}&*!|>'\"%@`\\/=~.\t\n",
    *["  ", ": ", " #", "- ", "---", "...", "\r", "é", "😀", "\xa0", "\x85", "\u2028", "\u2029", "\ufeff", "\x7f"],
]
ESCAPES = [r"\n", r"\t", r"\0", r"\e", r"\x7f", r"\x85", r"\N", r"\_", r"\L", r"\u2029", r"\ufeff", r"\uffff", r"\ "]
TAGS = ["!!str", "!!str", "!!int", "!!float", "!!bool", "!!null", "!!timestamp", "!", "!own"]
MARKERS = ["---", "---", "--- ", "--- # part", "---# part: controller", "---\t", "---\xa0", "---\n---", "...\n---"]


class Generator:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.anchors: list[str] = []
        self.map_anchors: list[str] = []

    def files(self) -> list[str]:
        """Returns the input of one `switch`. At least one document has a sidecar."""
        return [self.file(has_sidecar=index == 0) for index in range(self.random.choice([1, 1, 1, 2]))]

    def file(self, has_sidecar: bool) -> str:
        sidecars = [has_sidecar, *self.random.choices([True, False], k=self.random.choice([0, 0, 1, 2]))]
        self.random.shuffle(sidecars)
        if self.chance(0.1):
            return "\n".join(map(self.json_document, sidecars))
        text = self.random.choice(["", "", "---\n", "# comment\n", "--- # comment\n", "---\n# empty\n...\n---\n"])
        for index, sidecar in enumerate(sidecars):
            if index > 0:
                text += ("..." if self.chance(0.03) else self.random.choice(MARKERS)) + "\n"
            text += self.document(sidecar)
        text = text.removesuffix("\n") if self.chance(0.2) else text
        return text.replace("\n", "\r\n") if self.chance(0.1) else text

    def header(self, has_sidecar: bool) -> dict[str, object]:
        metadata = {"name": f"pod-{self.random.getrandbits(32)}"}
        containers = [SIDECAR] if has_sidecar else []
        return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"containers": containers}}

    def json_document(self, has_sidecar: bool) -> str:
        numbers = [self.random.uniform(-1, 1) * 10 ** self.random.randint(-30, 30), self.random.getrandbits(70) >> 6]
        extra = {self.text(): self.text(), self.number(): self.word(), "numbers": numbers}
        indent = self.random.choice([None, 2, "\t"])
        text = json.dumps(self.header(has_sidecar) | {"extra": extra}, indent=indent, ensure_ascii=self.chance(0.5))
        return text.replace("/", self.random.choice(["/", "\\/"])) + self.random.choice(["", "", "\t", "\n\t"])

    def document(self, has_sidecar: bool) -> str:
        self.anchors, self.map_anchors = [], []
        header = "".join(f"{key}: {json.dumps(value)}\n" for key, value in self.header(has_sidecar).items())
        return f"{header}extra:\n{self.block_map('  ')}"

    def block_map(self, indent: str) -> str:
        text = ""
        for _ in range(self.random.randint(1, 4)):
            if self.map_anchors and self.chance(0.4):
                aliases = [f"*{name}" for name in self.random.choices(self.map_anchors, k=self.random.randint(1, 3))]
                merged = self.random.choice([aliases[0], f"[{', '.join(aliases)}]", "{a: inline}"])
                text += f"{indent}<<: {merged}\n"
            else:
                key = self.scalar(indent) if self.chance(0.15) else self.random.choice("abc")
                text += f"{indent}{key}:{self.node(indent + '  ')}"
        return text

    def node(self, indent: str) -> str:
        """Returns what follows the colon of a key or the dash of a list entry."""
        if self.anchors and self.chance(0.1):
            return f" *{self.random.choice(self.anchors)}\n"
        name = f"a{self.random.getrandbits(32)}" if self.chance(0.5) else ""
        kind = self.random.random() if len(indent) < 8 else 1
        if kind < 0.25:
            text = "\n" + self.block_map(indent)
            self.map_anchors += [name] if name else []
        elif kind < 0.3:
            text = "\n" + "".join(f"{indent}-{self.node(indent + '  ')}" for _ in range(2))
        elif kind < 0.4:
            first, second = self.scalar(indent), self.scalar(indent)
            text = self.random.choice([f" [{first}, {second}]\n", f" {{a: {first}, {second}}}\n"])
        elif self.chance(0.1):
            text = self.block_text(indent)
        else:
            text = f" {self.scalar(indent)}\n"
        self.anchors += [name] if name else []
        return f" &{name}{text}" if name else text

    def block_text(self, indent: str) -> str:
        header = self.random.choice("|>") + self.random.choice(["", "", "-", "+", "2", "2+"])
        choices = ["", "text", " indented", "# no comment", "---", "  ", "tail ", self.text().replace("\n", "")]
        lines = self.random.choices(choices, k=self.random.randint(0, 4))
        return f" {header}\n" + "".join(f"{indent}{line}\n" if line else "\n" for line in lines)

    def scalar(self, indent: str) -> str:
        kinds = [self.number, self.word, self.date, self.text, str]
        text = self.random.choices(kinds, [10, 3, 1, 3, 1])[0]().replace("\n", f"\n{indent}")
        style = self.random.random()
        if style < 0.1:
            text = "'" + text.replace("'", "''") + "'"
        elif style < 0.2:
            escape = self.random.choice(["", *ESCAPES, "x" * 1100])
            text = '"' + text.replace("\\", "\\\\").replace('"', '\\"') + escape + '"'
        elif style < 0.21:
            return "!!binary aMOpbGxvCg=="
        return f"{self.random.choice(TAGS)} {text}" if self.chance(0.04) else text

    def number(self) -> str:
        choice = self.random.choice
        prefix, alphabet = choice([("", "0123456789")] * 5 + [("0", "01234567"), ("0", "0189"), ("0o", "01234567")])
        if self.chance(0.3):
            prefix, alphabet = choice([("0x", "0123456789abcdefABCDEF"), ("0x", "78f0"), ("0b", "01")])
        text = choice([prefix, prefix, prefix.upper()]) + self.digits(alphabet)
        if not prefix and self.chance(0.5):
            text = choice([text, text, ""]) + "." + choice([self.digits(alphabet), self.digits(alphabet), ""])
        if self.chance(0.2):
            text += choice("eE") + choice(["", "+", "-"]) + str(self.random.randint(0, choice([9, 40, 400])))
        text = choice(["", "", "", "-", "+"]) + text
        while self.chance(0.2):
            at = self.random.randint(0, len(text))
            text = text[:at] + choice("____-+:.") + text[at:]
        return text

    def digits(self, alphabet: str) -> str:
        length = self.random.choice([1, 2, 3, 8, 9, 16, 17, 19, 20, 22, 32, 64, self.random.randint(1, 330)])
        return "".join(self.random.choices(alphabet, k=length))

    def word(self) -> str:
        word = self.random.choice([".inf", "-.inf", ".nan"] if self.chance(0.1) else WORDS)
        mixed = "".join(self.random.choice([letter, letter.upper()]) for letter in word)
        return self.random.choice([word, word.upper(), word.title(), mixed])

    def date(self) -> str:
        day = self.random.choice(["2026-01-05", "2026-1-5", "2026-13-45"])
        return day + self.random.choice(["", "T10:20:30Z", "t1:2:3.50+01:00", " 10:20:30", " 10:20:30.10 -5"])

    def text(self) -> str:
        pieces = self.random.choices(PIECES, k=self.random.randint(1, 3))
        return self.random.choice(["", "a", "a"]) + "".join(pieces) + self.random.choice(["", "b"])

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability
