"""A pattern that is no valid regex selects the same files as in git-lfs 3.3."""

from __future__ import annotations

import pytest

from megalfs.git.lfs.worktree.patterns import Filter


@pytest.mark.parametrize(
    ("pattern", "expected"), [("m-[9-10]", "0159"), ("m-[9-1]", "159"), ("m-[!9-1]", "0a"), ("//", "")]
)
def test_a_reversed_range_or_an_empty_path_is_no_error(pattern: str, expected: str) -> None:
    assert "".join(each for each in "0159a" if Filter((pattern,)).is_wanted(f"m-{each}")) == expected
