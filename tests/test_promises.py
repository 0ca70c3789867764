import json

from promises import RELEASED, lost, observe


def test_programs_find_every_field_that_the_released_version_gave(tmp_path):
    assert lost(json.loads(RELEASED.read_text()), observe(tmp_path)) == []


def test_a_removed_or_retyped_field_is_reported():
    before = {"GET /a": {"": ["200 application/json"], "n": ["null", "number"], "s": ["string"]}}
    assert lost(before, {"GET /a": before["GET /a"] | {"n": ["number"], "new": ["list"]}}) == []
    assert lost(before, {"GET /a": before["GET /a"] | {"n": ["string"]}}) == [
        "GET /a: n was ['null', 'number'], is ['string']"
    ]
    assert len(lost(before, {})) == 3
