"""Seeded walks of real nodes in one process: the callers of the rule free what the simulation's rule says, no more."""

import asyncio
import hashlib
from random import Random

import pytest
from sim.crowd import Crowd

from megalfs.engine.chunk.tree import Tree, TreeEntry
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.formats.ids import Oid
from megalfs.stored import answers
from megalfs.stored.counting import counted, look_at
from megalfs.stored.holders import NameHolders
from megalfs.stored.pinning import Labelled, WantedPin, keep_labelled, pin, tell_holders
from megalfs.stored.pruning import WantedPrune, prune
from megalfs.stored.storing import Storing


class Walk:
    """`uploads` has the records of the name `m` that must be stored, oldest first. `run` has `keep=1`."""

    def __init__(self, crowd, nodes, rng):
        self.crowd, self.nodes, self.rng = crowd, nodes, rng
        self.owner = nodes[0]
        self.count = 0
        self.uploads, self.saves, self.pinned, self.labelled = {}, [], set(), set()

    async def upload(self):
        self.count += 1
        (path := self.crowd.directory / "new").write_bytes(content := b"%d" % self.count)
        tree = Tree((TreeEntry("w", False, Oid(hashlib.sha256(content).digest()), len(content)),))
        async with Storing(self.owner, "m", tree) as storing:
            await storing.add({"w": path})
            await storing.secure()
            signed = await storing.move_name(message="", base=None, is_part=False)
        self.uploads[str(storing.oid)] = signed.record

    async def save(self):
        self.count += 1
        self.saves.append((await self.crowd.save("run", self.rng.randint(1, 2), self.count)).oid)

    async def label(self):
        self.count += 1
        oid, label = self.rng.choice(list(self.uploads)), f"v{self.count}"
        signer = signer_for(self.owner.settings, label=label)
        await asyncio.to_thread(signer.give_label, self.owner.store, self.uploads[oid])
        await keep_labelled(self.owner, Labelled(f"m@{label}", stores=True))
        self.labelled.add(oid)

    async def pin_or_unpin(self):
        name, oid = self.rng.choice([("m", self.rng.choice(list(self.uploads))), ("run", self.saves[-1])])
        await pin(self.owner, WantedPin(name, oid, oid not in self.pinned))
        self.pinned ^= {oid}

    async def prune(self):
        keep = self.rng.randint(1, 3)
        await prune(NameHolders(self.owner, "m"), WantedPrune("m", keep=keep))
        staying = {*list(self.uploads)[-keep:], *self.pinned, *self.labelled}
        self.uploads = {oid: record for oid, record in self.uploads.items() if oid in staying}

    async def tidy(self):
        await tell_holders(self.rng.choice(self.nodes), self.rng.choice(["m", "run"]))

    async def check(self):
        wanted = {"m": set(self.uploads), "run": {self.saves[-1], *self.pinned.intersection(self.saves)}}
        for name, oids in wanted.items():
            found = counted(await look_at(self.rng.choice(self.nodes), name))
            assert {each.oid for each in found} == oids
            assert all(each.copies >= 2 for each in found)


@pytest.mark.parametrize("seed", [1])
def test_exactly_the_versions_stay_that_must(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(answers, "PAGE_BYTES", 2000)  # every survey has several pages

    async def main():
        async with Crowd(tmp_path / "crowd", monkeypatch, 4) as crowd:
            walk = Walk(crowd, [await crowd.member(each.host) for each in crowd.listed], rng := Random(seed))
            await walk.save()
            await walk.upload()
            events = [
                walk.upload,
                walk.upload,
                walk.save,
                walk.label,
                walk.pin_or_unpin,
                walk.prune,
                walk.tidy,
            ]
            for _ in range(20):
                await rng.choice(events)()
                await walk.check()

    asyncio.run(main())
