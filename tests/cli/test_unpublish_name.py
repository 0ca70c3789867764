"""`unpublish` of a name or of an outdated link leaves files served, and its output reports that."""

from __future__ import annotations

from collections.abc import Callable

from processes import Megalfs

from megalfs.engine.publish.publishing import publish_link
from megalfs.engine.store.blobs import Store
from megalfs.engine.store.root import Root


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
