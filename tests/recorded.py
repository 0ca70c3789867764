"""Compares the recorded output of a page with a new run. Every line and every word must be equal, except for:

- *measures*, such as a time or a rate, which may be any other of their kind
- *examples*, such as a key or an address, which stand for what first appeared in their place, also in later commands
- the width of a table's columns
"""

import re

_SIZE = r"[\d.]+ [KMG]?i?B"
MEASURES = {
    "date": r"\b\d{4}-\d\d-\d\d(?:[ T]\d\d:\d\d(?::\d\dZ)?)?",
    "time": r"(?<=[ (])(?:\d+\.\d\ds|\d+s|\d+m\d\ds)\b",
    "age": r"(?<=  )(?:now|\d+m)(?=  )",
    "rate": rf"\b{_SIZE}/s",
    "counter": r"\b(?:pid|seq|state|block) \d+",
    "port": r"(?<=:)\d{5}\b",  # one that the system has chosen
    "sources": r"\b[1-9]\d* sources?",
    "traffic": rf"\bneighbours {_SIZE}",  # a part may come twice
    "fee": r"\b[\d,]+ (?:gas|bytes to ipfs)|\b0\.\d+ (?:ETH|BTC)",
}
EXAMPLES = {
    "key": r"did:key:z\w{40,}",
    "short_key": r"\bz6Mk\w{8}\b",
    "peer": r"12D3KooW\w{44}",
    "repository": r"did:repo:z\w{40,}",
    "account": r"\b0x[0-9a-fA-F]{40}\b",
    "address": r"\b10\.\d+\.\d+\.\d+",
    "code": r"\b\d{4}(?:-[a-z]{3,8}){3}\b",
    "token": r"\b[0-9a-f]{48}\b",
    "commit": r"\b[0-9a-f]{40}\b",
    "short_id": r"\b(?:[0-9a-f]{12}|[0-9a-f]{10})\b",  # of a version, a cluster or a commit
    "shortest_id": r"^[0-9a-f]{7}(?=$|  )|(?<=is at |owner )[0-9a-f]{7}\b",  # of an issue, a patch or a commit
    "blob": r"\bsha256-[0-9a-f]{64}",  # of a model that Ollama's tools have made
}
_METER = re.compile(
    r"(?:remote: )?(?:\w+ (?:LFS )?objects|Filtering content|Resolving deltas|Total \d+)\b.*"  # git and git-lfs
    r"|Found \d+ files to upload|Uploading\.\.\. .*"  # hf
    r"|megalfs: reading names on Bitcoin: .*"
)


def _any_of(kinds: dict[str, str]) -> re.Pattern[str]:
    return re.compile("|".join(f"(?P<{kind}>{pattern})" for kind, pattern in kinds.items()), re.MULTILINE)


_EXAMPLE, _VARYING = _any_of(EXAMPLES), _any_of(MEASURES | EXAMPLES)


def without_meters(lines: list[str]) -> list[str]:
    """Leaves out the lines about progress, whose number depends on the speed of the machine."""
    return [line for line in lines if not _METER.fullmatch(line)]


def _masked(lines: list[str]) -> list[str]:
    return [
        re.sub(r"(?<=\S)  +", "  ", _VARYING.sub(lambda found: f"<{found.lastgroup}>", line))
        for line in lines
    ]


def _examples(lines: list[str]) -> list[re.Match[str]]:
    return [found for found in _VARYING.finditer("\n".join(lines)) if found.lastgroup in EXAMPLES]


class Examples:
    """Maps the examples of one page to their actual values."""

    def __init__(self) -> None:
        self._real: dict[str, str] = {}

    def fill_in(self, text: str) -> str:
        """Returns the text with its examples replaced by their actual values."""
        return _EXAMPLE.sub(lambda found: self._real.get(found[0], found[0]), text)

    def matches(self, expected: list[str], actual: list[str], *, is_prefix: bool = False) -> bool:
        """Whether the lines match; with `is_prefix`, more may follow. A match learns the examples' values."""
        if is_prefix:
            actual = actual[: len(expected)]
        if _masked(expected) != _masked(actual):
            return False
        real = dict(self._real)
        for example, value in zip(_examples(expected), _examples(actual), strict=True):
            if real.setdefault(example[0], value[0]) != value[0]:
                return False
        if len(set(real.values())) < len(real):  # different examples must be different values
            return False
        self._real = real
        return True

    def record(self, expected: list[str], actual: list[str]) -> list[str]:
        """The lines that replace `expected`. They keep its examples, which later commands may use."""
        unused = [example for example in _examples(expected) if example[0] not in self._real]
        for value in _examples(actual):
            if value[0] not in self._real.values():
                fitting = (old[0] for old in unused if old.lastgroup == value.lastgroup)
                self._real[next((old for old in fitting if old not in self._real), value[0])] = value[0]
        shown = {value: example for example, value in self._real.items()}
        return [_EXAMPLE.sub(lambda found: shown.get(found[0], found[0]), line) for line in actual]
