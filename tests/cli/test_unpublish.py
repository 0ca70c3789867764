"""`unpublish` stops serving files and deletes nothing. Its output says what is still served."""

from collections.abc import Callable

from helpers_store import random_bytes
from processes import Megalfs, ask

from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root


def test_a_running_node_stops_serving_at_once(new_node: Callable[[str], Megalfs]) -> None:
    ann, bob, eve = map(new_node, ("ann", "bob", "eve"))
    file = ann.directory / "plan.bin"
    file.write_bytes(random_bytes(1_500_000))
    node = ann.seed(file)
    route = f"/v1/file/{node.records[0]['oid']}"
    bob.ok("pull", node.link)  # the node has the file open from now on
    assert ask(node.address, "/v1/local/unpublished", method="POST").status in {401, 403}

    assert "copies on other machines remain" in ann.ok("unpublish", "plan.bin").err
    assert file.read_bytes() == random_bytes(1_500_000)
    assert {ask(node.address, route + end).status for end in ("", "/chunks", "/have")} == {404}
    assert eve.run("pull", node.link, "--wait-peers", "1").code in {3, 5}

    ann.ok("publish", "plan.bin")
    assert ask(node.address, route).status == 200


# `unpublish` of a name or of an outdated link leaves files served, and its output reports that.


def test_files_that_stay_served_are_reported(new_node: Callable[[str], Megalfs]) -> None:
    ann = new_node("ann")
    run = ann.directory / "run"
    run.mkdir()
    with Store(Root.open(ann.root, create=True)) as store:
        (run / "a").write_text("a")
        old = publish_link(store, run)
        (run / "b").write_text("b")
        new = publish_link(store, run, name="latest")
    err = ann.ok("unpublish", "latest", str(old.link)).err
    assert f"still served here; megalfs unpublish {str(new.oid)[:12]} stops that" in err
    assert "only its list of files is unpublished" in err
