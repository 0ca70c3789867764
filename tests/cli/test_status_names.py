"""`status` shows files in transfer under names that users know."""

from megalfs.cli.status import _names


def test_a_blob_of_the_hubs_cache_is_named_after_its_model():
    paths = {
        "1": f"/hub/models--acme--minilm/blobs/{'a' * 64}",
        "2": "/data/blobs/one.bin",
        "3": "/blobs/two.bin",
    }
    files = [{"oid": oid, "paths": [path]} for oid, path in paths.items()]
    assert _names({"files": files}) == {
        "1": "hf://acme/minilm (aaaaaaaaaaaa)",
        "2": "one.bin",
        "3": "two.bin",
    }
