"""The trees that leechers of small blobs form. Leechers are letters, and blobs are single bytes."""

from megalfs.engine.protocol import referrals
from megalfs.engine.protocol.referrals import ReferralTable
from megalfs.engine.protocol.topology import Tier


def ask(table, asker, blobs="1", *, near="", far="abcdefgh", shares=True, direct_max=9) -> str:
    """The source of each blob; `-` is the node itself."""
    sources = dict.fromkeys(far, Tier.ZONE) | dict.fromkeys(near, Tier.RACK)
    oids = [blob.encode() for blob in blobs]
    found = table.refer(asker, oids, sources, shares=shares, direct_max=direct_max)
    return "".join(each or "-" for each in found)


def test_each_leecher_serves_two_others() -> None:
    table = ReferralTable()
    assert "".join(ask(table, each) for each in "abcdefgh") == "-aabbccd"


def test_a_leecher_that_is_first_for_many_blobs_serves_one_other() -> None:
    table = ReferralTable()
    ask(table, "a", "12345678")
    assert "".join(ask(table, each) for each in "bcdef") == "abbcc"
    for each in "bcdef":
        ask(table, each, [f"{each}{number}" for number in range(8)])
    assert "".join(ask(table, each, "2") for each in "bcdef") == "aabbc"


def test_each_blob_has_its_own_tree() -> None:
    table = ReferralTable()
    assert ask(table, "a", "12") == "--"
    assert ask(table, "b", "1234") == "aa--"
    assert ask(table, "a", "345") == "bb-"


def test_a_leecher_is_never_referred_to_a_later_one() -> None:
    table = ReferralTable()
    assert "".join(ask(table, each) for each in "abcab") == "-aa-a"


def test_a_leecher_that_is_gone_or_does_not_share_is_no_source() -> None:
    table = ReferralTable()
    assert ask(table, "a", shares=False) + ask(table, "b") == "--"
    assert ask(table, "c", far="ac") == "-"
    assert ask(table, "d", far="acd") == "c"


def test_a_blob_enters_a_rack_once() -> None:
    table = ReferralTable()
    racks = {each: "aceg" if each in "aceg" else "bdfh" for each in "abcdefgh"}
    assert "".join(ask(table, each, near=rack) for each, rack in racks.items()) == "-aababcd"


def test_blobs_after_the_direct_ones_stay_free() -> None:
    table = ReferralTable()
    assert ask(table, "a", "12345", direct_max=2) == "--"
    assert ask(table, "b", "12345", direct_max=2) == "aa--"
    assert ask(table, "c", "12345") == "aabb-"


def test_the_table_forgets_the_oldest_blobs_and_leechers(monkeypatch) -> None:
    monkeypatch.setattr(referrals, "BLOBS_MAX", 4)
    monkeypatch.setattr(referrals, "LEECHERS_MAX", 2)
    table = ReferralTable()
    assert ask(table, "a", "12") + ask(table, "a", "34") == "----"
    assert ask(table, "b", "14") == "-a"
    assert ask(table, "c", "4") + ask(table, "d", "4") == "ab"
