"""Where the copies of a save go."""

from collections import Counter

from megalfs.stored.core.placing import SaveHolder, copies_of, place


def holders(*racks, **more):
    return [
        SaveHolder(key=str(at), host=str(at), rack=rack, files=frozenset([f"f{at}"]), **more)
        for at, rack in enumerate(racks)
    ]


def test_equal_machines_copy_in_a_ring():
    assert place({"f0": 1, "f1": 1, "f2": 1}, holders("", "", ""), 2) == {
        "1": ["f0"],
        "2": ["f1"],
        "0": ["f2"],
    }


def test_another_rack_comes_before_the_jobs_machines_and_these_before_others():
    job, idle = holders("x", "x", is_preferred=True), SaveHolder(key="00", host="00", rack="x")
    assert place({"f0": 1}, [*job, idle], 2) == {"1": ["f0"]}
    assert place({"f0": 1}, [*job, idle, SaveHolder(key="9", host="9", rack="y")], 2) == {"9": ["f0"]}


def test_nodes_of_one_host_are_one_copy():
    twins = [SaveHolder(key=key, host="gpu", files=frozenset("f")) for key in "ab"]
    assert copies_of(1, twins) == 1
    assert copies_of(2, twins) == 0
    assert (
        place(
            {"f": 1}, [*twins, SaveHolder(key="c", host="gpu"), SaveHolder(key="d", host="d", takes=False)], 2
        )
        == {}
    )


def test_the_copies_of_one_machine_spread_over_the_others():
    sizes = dict.fromkeys(map(str, range(30)), 1)
    machines = [SaveHolder(key="a", host="a", files=frozenset(sizes)), *holders("", "", "")]
    assert Counter(map(len, place(sizes, machines, 2).values())) == {10: 3}


def test_a_machine_gets_no_more_than_it_has_room_for():
    source = SaveHolder(key="a", host="a", files=frozenset("fg"))
    assert place({"f": 3, "g": 3}, [source, SaveHolder(key="b", host="b", room=5)], 2) == {"b": ["f"]}
