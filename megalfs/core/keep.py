"""What a machine keeps: wishes, the versions that are here, and what follows from the two.

A wish is a name, who wishes it, and until when. The configuration, people and jobs all make wishes; what nobody wishes
may go, and there is no other rule. A wish of somebody with a name of his own (a job) stays on the version that it found
first, so that ranks which start again do not mix two; every other wish follows the name to each newer version.

A name such as `llama@canary` is a channel of `llama`. A machine that follows it has the channel's version while the
channel is published, and the version of `llama` otherwise. Programs find either at the path `llama`.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal, TypeAlias, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from megalfs.core.hf import HfRepo
from megalfs.core.link import Kind
from megalfs.core.names import SignedName, parse_name
from megalfs.core.pathrules import escape_for_terminal
from megalfs.errors import UsageError

VERSIONS = (
    ".versions"  # below the directory of models: where versions lie, beside the names that lead to them
)
ID_DIGITS = 12
HUB_SCHEME = "hf://"
HUB_NAMES = "hf/"  # how names begin that the Hugging Face Hub gives, and no publisher

Spot: TypeAlias = tuple[str, str]
"""The directory of models, and the name in it."""
HookState: TypeAlias = Literal["", "running", "failed"]
Spotted = TypeVar("Spotted", "Subscription", "Version")


def parse_kept_name(text: str) -> str:
    """A name that may stand in the directory of models; `hf://org/model` is `hf/org/model`.

    Some files of it lie beside the whole: `hf://org/model/onnx` is `hf/org/model@main/onnx`.

    Raises:
        UsageError: it is no name, or a part of it begins with a dot.
    """
    if text.startswith(HUB_SCHEME):
        text = text.removeprefix(HUB_SCHEME)
        name, at, revision = text.partition("@")
        repo, pattern = HfRepo.leading(name)
        text = HUB_NAMES + (f"{repo.path}@main/{pattern}{at}{revision}" if pattern else text)
    name = parse_name(text)
    if any(part.startswith(".") for part in name.split("/")):
        raise UsageError(f"'{escape_for_terminal(name)}' begins with a dot, which no kept name may")
    return name


def without_channel(name: str) -> str:
    """Returns `llama` for `llama@canary`, and any other name unchanged. In a Hub name, `@` starts a revision."""
    main, _, channel = name.rpartition("@")
    is_channel = main and channel and "/" not in channel and not main.endswith("/")
    return main if is_channel and not name.startswith(HUB_NAMES) else name


def _main_spot(spot: Spot) -> Spot:
    return spot[0], without_channel(spot[1])


class Subscription(Struct, frozen=True, kw_only=True):
    """Somebody wants a name to be here.

    Attributes:
        who: "" for the configuration and for people who give no other name: these follow the name.
        until: seconds since 1970; None: until it is dropped.
        oid: the version that a wish of somebody with a name stays on, once there is one.
    """

    name: str
    directory: str
    who: str = ""
    until: float | None = None
    oid: str | None = None

    @property
    def spot(self) -> Spot:
        """Where it is to be."""
        return self.directory, self.name


class Version(Struct, frozen=True, kw_only=True):
    """One version of a name that is here, or is to be.

    Attributes:
        key: who signed the name.
        seq: of that record; it is also the second of signing.
        size: of all its files in bytes; 0 when it is not known yet.
        left_at: when its name went on to another version, in seconds since 1970.
    """

    name: str
    directory: str
    oid: str
    kind: Kind
    key: str
    seq: int
    size: int = 0
    is_whole: bool = False
    left_at: float | None = None

    @property
    def spot(self) -> Spot:
        """Which name leads to it."""
        return self.directory, self.name

    @property
    def path(self) -> str:
        """Where it lies: a file, or a directory."""
        return f"{self.directory}/{VERSIONS}/{self.name}/{self.oid[:ID_DIGITS]}"


class Kept(Struct, frozen=True, kw_only=True):
    """How far a name is on one machine; sizes in bytes, `rate` in bytes per second.

    Attributes:
        seq, have: the newest version that is known, and the one that the name leads to; 0 for none.
        key: who signs what it follows; "" where only jobs wish it, which stay on a version.
        why: what keeps it from being ready, or what is here from being the newest; `code` is the exit code of that.
        since: since when what is here may not be the newest, in seconds since 1970; 0: it is.
        version: the first digits of the oid that belongs to `seq`.
        hook: the state of `keep_hook` after the last switch; "" if it succeeded or none is set.
    """

    name: str
    path: str
    seq: int = 0
    have: int = 0
    key: str = ""
    state: Literal["ready", "fetching", "failed"] = "fetching"
    bytes: int = 0
    done: int = 0
    rate: int = 0
    why: str = ""
    code: int = 0
    since: int = 0
    version: str = ""
    hook: HookState = ""

    def answers_to(self, name: str) -> bool:
        """Whether this is that name, or the channel that programs find under it."""
        return name == self.name or (name == without_channel(self.name) and self.path.endswith(f"/{name}"))


class Disk(Struct, frozen=True, kw_only=True):
    """Where a machine keeps its models, in bytes; `ours` is what they take there, each file counted once."""

    path: str
    total: int
    free: int
    ours: int


class Keeping(Struct, frozen=True, kw_only=True):
    """What one machine keeps, and on which disk."""

    kept: tuple[Kept, ...] = ()
    disk: Disk | None = None


class Plan(Struct, frozen=True):
    """What is to be done.

    Attributes:
        fetch: wished, and not whole.
        links: for each name what it is to lead to; None: the name goes.
        drop: these go now, unless a program has them open.
        spare: these go when room is needed, the first one first.
    """

    fetch: tuple[Version, ...]
    links: Mapping[Spot, Version | None]
    drop: tuple[Version, ...]
    spare: tuple[Version, ...]


def settle(
    subscriptions: Iterable[Subscription], newest: Mapping[str, SignedName], *, now: float
) -> list[Subscription]:
    """The wishes that still hold; those of somebody with a name stay on what is the newest version now."""
    return [
        replace(subscription, oid=str(newest[subscription.name].record.oid))
        if subscription.who and subscription.oid is None and subscription.name in newest
        else subscription
        for subscription in subscriptions
        if subscription.until is None or now < subscription.until
    ]


def with_newest(
    versions: Iterable[Version], subscriptions: Iterable[Subscription], newest: Mapping[str, SignedName]
) -> list[Version]:
    """The versions, and the newest of each wished name among them: not that of a name which jobs keep as it was.

    The followed record gets the highest `seq`, even if another key or a withdrawn channel signed a later one.
    """
    found = {(*version.spot, version.oid): version for version in versions}
    keys = {key: str(key) for key in {each.key for each in newest.values()}}  # base58 is slow
    oids: dict[Spot, list[str]] = {}
    for directory, name, oid in found:
        oids.setdefault((directory, name), []).append(oid)
    for subscription in subscriptions:
        signed, spot = newest.get(subscription.name), subscription.spot
        if signed is not None and (not subscription.who or subscription.oid == str(signed.record.oid)):
            record = signed.record
            known = found.get((*spot, str(record.oid)))
            if known is None:
                oids.setdefault(spot, []).append(str(record.oid))
            found[*spot, str(record.oid)] = (
                replace(known, seq=record.seq, key=keys[signed.key])
                if known is not None
                else Version(
                    name=spot[1], directory=spot[0], oid=str(record.oid), kind=record.kind, key=keys[signed.key],
                    seq=record.seq, size=record.size if record.kind == "blob" else 0,
                )
            )  # fmt: skip
            for oid in oids[spot]:
                each = found[*spot, oid]
                if oid != str(record.oid) and each.seq >= record.seq:
                    found[*spot, oid] = replace(each, seq=record.seq - 1)
    return list(found.values())


def by_spot(each: Iterable[Spotted]) -> dict[Spot, list[Spotted]]:
    """Wishes or versions, by the name that they are of."""
    found: dict[Spot, list[Spotted]] = {}
    for one in each:
        found.setdefault(one.spot, []).append(one)
    return found


def channel_spots(subscriptions: Iterable[Subscription]) -> dict[Spot, Spot]:
    """Maps each followed channel to the main name's spot, unless that name or a second channel is followed too."""
    followed: dict[Spot, set[Spot]] = {}
    for subscription in subscriptions:
        if not subscription.who:
            followed.setdefault(_main_spot(subscription.spot), set()).add(subscription.spot)
    return {min(spots): main for main, spots in followed.items() if len(spots) == 1 and main not in spots}


def decide(
    subscriptions: Sequence[Subscription],
    versions: Sequence[Version],
    *,
    now: float,
    grace_s: float,
    earlier_max: int = 0,
    withdrawn: Collection[str] = (),
) -> Plan:
    """What follows from wishes that were settled, and from versions with the newest ones among them.

    Args:
        now: in seconds since 1970.
        grace_s: how long the version before stays: a program that loads it has nothing open between two files.
        earlier_max: so many earlier versions of each wished name stay as long as there is room.
        withdrawn: these names stay on the whole version that is here.
    """
    fetch: list[Version] = []
    links: dict[Spot, Version | None] = {}
    drop: list[Version] = []
    spare: list[Version] = []
    all_subscribed, all_here = by_spot(subscriptions), by_spot(versions)
    followed = {_main_spot(subscription.spot) for subscription in subscriptions if not subscription.who}
    for spot in all_subscribed | all_here:
        subscribed = all_subscribed.get(spot, [])
        here = sorted(all_here.get(spot, []), key=lambda each: each.seq, reverse=True)
        wanted = {subscription.oid for subscription in subscribed if subscription.who}
        follows = any(not subscription.who for subscription in subscribed)
        if follows and here and spot[1] not in withdrawn:
            wanted.add(here[0].oid)
        # While the newest arrives, the name leads to what is there.
        target = next((each for each in here if each.is_whole and (follows or each.oid in wanted)), None)
        links[spot] = target
        fetch += [each for each in here if each.oid in wanted and not each.is_whole]
        is_complete = not any(each.oid in wanted and not each.is_whole for each in here)
        earlier_left = earlier_max if subscribed else 0
        for each in here:
            if each.oid in wanted or each is target:
                continue
            is_recent = each.left_at is not None and now < each.left_at + grace_s
            if each.is_whole and earlier_left:
                earlier_left -= 1
                is_recent = True
            # What of an older version came is of use to the newest, whose files are mostly the same.
            is_useful = is_recent if each.is_whole else not is_complete
            (spare if is_useful and (subscribed or _main_spot(spot) in followed) else drop).append(each)
    links |= _main_links(subscriptions, versions, links)
    linked = set(links.values())
    spare.sort(key=lambda each: (each.is_whole, each.left_at or 0.0))
    drop, spare = ([each for each in found if each not in linked] for found in (drop, spare))
    return Plan(tuple(fetch), links, tuple(drop), tuple(spare))


def _main_links(
    subscriptions: Sequence[Subscription], versions: Sequence[Version], links: Mapping[Spot, Version | None]
) -> dict[Spot, Version | None]:
    """Points main names at their channels. A machine that joins or leaves a channel keeps its path meanwhile."""
    found = {main: links.get(main) for spot in links if (main := _main_spot(spot)) != spot}
    channels = channel_spots(subscriptions)
    found |= {main: links[spot] for spot, main in channels.items()}
    followed = {subscription.spot for subscription in subscriptions if not subscription.who}
    waiting = {main for main in (*channels.values(), *followed) if main in found and found[main] is None}
    for each in sorted(versions, key=lambda each: each.seq):
        if each.is_whole and each.spot not in followed and _main_spot(each.spot) in waiting:
            found[_main_spot(each.spot)] = each
    return found
