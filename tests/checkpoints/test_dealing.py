"""How a directory's files are dealt to the ranks."""

import pytest

from megalfs.checkpoints.core.dealing import Dealt, Seen, deal, joined
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.errors import UsageError


def test_ranks_that_see_one_file_take_it_once():
    shared = [Seen(9, "model", (1,)), Seen(8, "optimizer", (2,))]
    assert deal(["a", "b"], [shared, shared]) == [
        [Dealt("model", True, False)],
        [Dealt("optimizer", True, False)],
    ]


def test_files_of_one_path_are_compared_and_one_root_stores_one_of_them():
    dealt = deal(["a", "a", "b"], [[Seen(1, "config", (at,))] for at in range(3)])
    assert [(each.is_sole, each.is_twin) for (each,) in dealt] == [
        (False, True),
        (False, False),
        (False, False),
    ]
    one, other = (TreeEntry("config", False, Oid(bytes([at]) * 32), 1) for at in range(2))
    assert joined([[one], [one]]) == [one]
    with pytest.raises(UsageError, match="ranks 0 and 2 have different files at 'config'"):
        joined([[one], [one], [other]])
