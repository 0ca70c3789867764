"""How a directory's files are dealt to the ranks."""

import pytest

from megalfs.checkpoints.core.dealing import Dealt, DiskView, Seen, deal, joined
from megalfs.engine.chunk.tree import TreeEntry
from megalfs.engine.formats.ids import Oid
from megalfs.errors import UsageError


def view(rank, *written, old=()):
    """A rank with a disk of its own."""
    return DiskView([rank], [Seen(1, path, (rank,)) for path in (*written, *old)], frozenset(written))


def paths(*views):
    return [sorted(each.path for each in dealt) for dealt in deal(list(map(str, range(len(views)))), views)]


def test_a_written_file_wins_over_an_old_one_and_old_rivals_are_compared():
    assert paths(view(0, "a", old="bcd"), view(1, "b", old="ac")) == [["a", "c", "d"], ["b", "c"]]


@pytest.mark.parametrize("mark", ["trainer_state.json", "random_states_0.pkl"])
def test_the_lowest_rank_gives_what_a_framework_writes_on_each_machine(mark):
    both = "model.safetensors", "own.bin"
    assert paths(view(0, *both), view(1, *both)) == [list(both), list(both)]
    assert paths(view(0, mark, old=both), view(1, *both), view(2, *both)) == [[mark], list(both), ["own.bin"]]


def test_ranks_that_see_one_file_take_it_once():
    shared = [Seen(9, "model", (1,)), Seen(8, "optimizer", (2,))]
    assert deal(["a", "b"], [DiskView([0, 1], shared, frozenset())]) == [
        [Dealt("model", True, False)],
        [Dealt("optimizer", True, False)],
    ]


def test_files_of_one_path_are_compared_and_one_root_stores_one_of_them():
    dealt = deal(["a", "a", "b"], [view(at, "config") for at in range(3)])
    assert [(each.is_sole, each.is_twin) for (each,) in dealt] == [
        (False, True),
        (False, False),
        (False, False),
    ]
    one, other = (TreeEntry("config", False, Oid(bytes([at]) * 32), 1) for at in range(2))
    assert joined([[one], [one]]) == [one]
    with pytest.raises(UsageError, match="ranks 0 and 2 have different files at 'config'"):
        joined([[one], [one], [other]])
