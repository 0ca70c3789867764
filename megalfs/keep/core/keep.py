"""Decides from a machine's subscriptions and local versions what to fetch, link and remove.

A subscription has a name, a subscriber and an expiry. The configuration, users and jobs all create subscriptions. The
only rule for removal is that a version without a subscription may be removed. A named subscriber (a job) is pinned to
the first version that it found, so that restarted ranks do not mix two versions. Every other subscription follows the
name to each newer version. A running fetch finishes first, and the versions in between are skipped.

A name such as `llama@canary` is a channel of `llama`. A machine that follows it has the channel's version while the
channel is published, and the version of `llama` otherwise. Programs find either at the path `llama`. A label, a step
or digits are *fixed*: such a name has only its own path.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from megalfs.catalogs.core.addresses import Address, is_kept_name, typed_address
from megalfs.engine.protocol.health import KEPT_VERSIONS, ByteSources
from megalfs.engine.protocol.link import HF_SCHEME, Kind
from megalfs.engine.protocol.names import NameRecord, SignedName, parse_name
from megalfs.engine.protocol.pathrules import escape_for_terminal
from megalfs.errors import UsageError
from megalfs.hub.core.pages import target_of_page
from megalfs.hub.core.quants import without_tag
from megalfs.hub.core.values import HfRepo
from megalfs.keep.core.lease import ProcessId
from megalfs.keep.core.serving import ServerState

VERSIONS = KEPT_VERSIONS
ID_DIGITS = 12
GRACE_S = 3600.0
GRACED_MAX = 2  # without settings; a trainer would otherwise leave an hour of steps on each machine
HUB_NAMES = "hf/"  # the prefix of names that come from the Hugging Face Hub instead of a publisher

type Location = tuple[str, str]
"""The directory of models, and the name in it."""


def parse_kept_name(text: str) -> str:
    """Parses a name for the directory of models; `hf://org/model` becomes `hf/org/model`.

    A subset of files is kept beside the whole repository: `hf://org/model/onnx` becomes `hf/org/model@main/onnx`.

    Raises:
        UsageError: the name is invalid, or one of its components begins with a dot.
    """
    text = target_of_page(text) if "://" in text else text
    if text.startswith(HF_SCHEME):
        text = without_tag(text.removeprefix(HF_SCHEME))
        name, at, revision = text.partition("@")
        repo, pattern = HfRepo.leading(name)
        text = HUB_NAMES + (f"{repo.path}@main/{pattern}{at}{revision}" if pattern else text)
    elif "://" in text or is_kept_name(text):
        text = (Address.parse(text) if "://" in text else Address.of_kept(text)).kept_name
    name = parse_name(text)
    if any(part.startswith(".") for part in name.split("/")):
        raise UsageError(f"'{escape_for_terminal(name)}' begins with a dot; a kept name must not")
    return name


def typed_name(name: str) -> str:
    """A kept name as users type it: `hf://org/model` for `hf/org/model`."""
    if is_kept_name(name):
        return typed_address(name)
    return HF_SCHEME + name.removeprefix(HUB_NAMES) if name.startswith(HUB_NAMES) else name


def has_publisher(name: str) -> bool:
    """Whether a publisher signs a name. A node signs those of the Hub and of catalogs for itself."""
    return not (name.startswith(HUB_NAMES) or is_kept_name(name))


def without_channel(name: str) -> str:
    """Returns `llama` for `llama@canary`, and any other name unchanged. In a Hub name, `@` starts a revision."""
    main, _, channel = name.rpartition("@")
    is_channel = main and channel and "/" not in channel and not main.endswith("/")
    return main if is_channel and has_publisher(name) else name


def _main_location(location: Location) -> Location:
    return location[0], without_channel(location[1])


class Subscription(Struct, frozen=True, kw_only=True):
    """A request to keep a name on this machine.

    Attributes:
        who: the subscriber. It is "" for the configuration and for unnamed users, which both follow the name.
        until: the expiry in seconds since 1970; None if the subscription lasts until it is dropped.
        oid: the version to which a named subscriber is pinned, once a version is known.
        follows: a named subscriber also follows the name, and moves its pin itself. Its `oid` is "" without a pin.
            Without `who`, it stands for such subscribers, and claims no path.
        job: a tracker chooses the version for this id. `is_alone` says that none has answered.
        is_former: it holds a version of a cluster that this machine has left. No other machine hears its name.
        stands_for: the main name, if the job has got its version in place of the channel's.
        serving: the state of the server that has this lease.
        process: the program that a `run` has become. The lease does not expire while it runs.
        listed_in: where a subscription comes from that no command has made.
    """

    name: str
    directory: str
    who: str = ""
    until: float | None = None
    oid: str | None = None
    follows: bool = False
    job: str = ""
    is_alone: bool = False
    is_former: bool = False
    stands_for: str = ""
    serving: ServerState | None = None
    process: ProcessId | None = None
    listed_in: Literal["", "settings", "orders"] = ""

    @property
    def location(self) -> Location:
        """The directory and the subscribed name."""
        return self.directory, self.name

    @property
    def has_path(self) -> bool:
        """Whether its users load from the name's path. All others get the path of a version."""
        return not (self.who or self.follows)

    def has_expired(self, now: float) -> bool:
        """`now` is in seconds since 1970."""
        return self.until is not None and now >= self.until


class Version(Struct, frozen=True, kw_only=True):
    """One version of a name, either on this machine or still to be fetched.

    Attributes:
        key: the key that signed the name record.
        seq: the record's sequence number, which is also its signing time in seconds.
        size: the total size of its files in bytes; 0 if it is not known yet.
        is_part: its publisher has named a model that is not whole, on purpose.
        is_damaged: it lost files while its name linked to it.
        left_at: when the name switched to another version, in seconds since 1970.
    """

    name: str
    directory: str
    oid: str
    kind: Kind
    key: str
    seq: int
    size: int = 0
    is_whole: bool = False
    is_part: bool = False
    is_damaged: bool = False
    left_at: float | None = None
    sources: ByteSources = ByteSources()

    @property
    def location(self) -> Location:
        """The directory and the name of this version."""
        return self.directory, self.name

    @property
    def path(self) -> str:
        """The path of the version's file or directory."""
        return f"{self.directory}/{VERSIONS}/{self.name}/{self.oid[:ID_DIGITS]}"


class VersionFate(Struct, frozen=True):
    """What happens to a version, and why.

    Attributes:
        action: a `spare` version is removed only when space is needed.
        remedy: what frees a version that stays.
        until: when the reason ends by itself, in seconds since 1970.
    """

    action: Literal["keep", "spare", "drop"]
    why: str
    remedy: str = ""
    until: float | None = None


class KeepPlan(Struct, frozen=True):
    """The actions that `decide` chose.

    Attributes:
        fetch: subscribed versions that are incomplete.
        links: the version that each name must link to; None removes the name.
        drop: versions to remove now, unless a program has them open.
        spare: versions to remove in this order when space is needed.
        fates: of all versions.
    """

    fetch: tuple[Version, ...]
    links: Mapping[Location, Version | None]
    drop: tuple[Version, ...]
    spare: tuple[Version, ...]
    fates: Mapping[Version, VersionFate]


def settle(
    subscriptions: Iterable[Subscription],
    newest: Mapping[str, SignedName],
    *,
    now: float,
    locked: Collection[str] = (),
) -> list[Subscription]:
    """Drops expired subscriptions, and pins each unpinned named subscriber without a job's id to the newest version.

    Args:
        locked: the subscribers whose programs still run. They do not expire.
    """
    settled = []
    for each in subscriptions:
        if each.has_expired(now) and each.who not in locked:
            continue
        needs_pin = each.who and each.oid is None and not each.job and each.name in newest
        settled.append(replace(each, oid=str(newest[each.name].record.oid)) if needs_pin else each)
    return settled


def version_of(location: Location, record: NameRecord, key: str) -> Version:
    """The version of a record, before it is fetched."""
    return Version(
        name=location[1], directory=location[0], oid=str(record.oid), kind=record.kind, key=key,
        seq=record.seq, size=record.size if record.kind == "blob" else 0, is_part=record.is_part,
    )  # fmt: skip


def with_newest(
    versions: Iterable[Version], subscriptions: Iterable[Subscription], newest: Mapping[str, SignedName]
) -> list[Version]:
    """Adds the newest version of each subscribed name, unless all its subscribers are pinned to other versions.

    The followed record gets the highest `seq`, even if another key or a withdrawn channel signed a later one.
    """
    found = {(*version.location, version.oid): version for version in versions}
    keys = {key: str(key) for key in {each.key for each in newest.values()}}  # base58 is slow
    oids: dict[Location, list[str]] = {}
    for directory, name, oid in found:
        oids.setdefault((directory, name), []).append(oid)
    for subscription in subscriptions:
        signed, location = newest.get(subscription.name), subscription.location
        if signed is not None and (not subscription.who or subscription.oid == str(signed.record.oid)):
            record = signed.record
            known = found.get((*location, str(record.oid)))
            if known is None:
                oids.setdefault(location, []).append(str(record.oid))
            found[*location, str(record.oid)] = (
                replace(known, seq=record.seq, key=keys[signed.key], is_part=record.is_part)
                if known is not None
                else version_of(location, record, keys[signed.key])
            )
            for oid in oids[location]:
                each = found[*location, oid]
                if oid != str(record.oid) and each.seq >= record.seq:
                    found[*location, oid] = replace(each, seq=record.seq - 1)
    return list(found.values())


def by_location[Locatable: ("Subscription", "Version")](
    each: Iterable[Locatable],
) -> dict[Location, list[Locatable]]:
    """Groups subscriptions or versions by directory and name."""
    found: dict[Location, list[Locatable]] = {}
    for one in each:
        found.setdefault(one.location, []).append(one)
    return found


def channel_locations(
    subscriptions: Iterable[Subscription], fixed: Collection[str]
) -> dict[Location, Location]:
    """Maps each kept channel to the main name's location, unless that name or a second channel is kept too."""
    followed: dict[Location, set[Location]] = {}
    for subscription in subscriptions:
        if subscription.has_path and subscription.name not in fixed:
            followed.setdefault(_main_location(subscription.location), set()).add(subscription.location)
    return {
        min(locations): main
        for main, locations in followed.items()
        if len(locations) == 1 and main not in locations
    }


def decide(
    subscriptions: Sequence[Subscription],
    versions: Sequence[Version],
    *,
    now: float,
    grace_s: float | None,
    freed_at: float = 0.0,
    earlier_max: int = 0,
    finishing: Collection[str] = (),
    withdrawn: Collection[str] = (),
    former: Collection[Location] = (),
    fixed: Collection[str] = (),
    served: Collection[str] = (),
) -> KeepPlan:
    """Makes a plan from the results of `settle` and `with_newest`.

    Args:
        now: in seconds since 1970.
        grace_s: how long the previous version stays. A program that loads it has nothing open between two files.
            None gives `GRACE_S` to the last `GRACED_MAX` versions, or to all if `earlier_max` is set.
        freed_at: when `gc` has ended the grace of all replaced versions.
        earlier_max: how many earlier versions of each subscribed name stay while there is space.
        finishing: the paths of running fetches that may finish before the newest version is fetched.
        withdrawn: names that stay on their complete local version.
        former: the names in an earlier `keep_dir`. They may have the only copy until the new one is complete.
        fixed: the names that are no channels.
        served: the paths of the versions that servers run, or may fall back to.
    """
    all_subscribed, all_here = by_location(subscriptions), by_location(versions)
    followed = {_main_location(each.location) for each in subscriptions if not each.who}
    stocks = {
        location: _Stock(all_subscribed.get(location, []), all_here.get(location, []), finishing, withdrawn)
        for location in all_subscribed | all_here
    }
    links = {location: stock.target for location, stock in stocks.items()}
    links |= _main_links(subscriptions, versions, links, fixed)
    linked = set(links.values())
    missing = {location[1] for location in all_subscribed if links[location] is None}
    fates: dict[Version, VersionFate] = {}
    for location, stock in stocks.items():
        graced = stock.graced(now=now, grace_s=grace_s, is_limited=grace_s is None and not earlier_max)
        graced = {version: until for version, until in graced.items() if (version.left_at or 0.0) > freed_at}
        is_moving = location in former and not stock.subscribed and location[1] in missing
        is_in_use = bool(stock.subscribed) or _main_location(location) in followed
        earlier = stock.replaced()[:earlier_max] if stock.subscribed else []
        for version in stock.here:
            fate = _why_needed(version, stock, linked, served)
            if fate is None and is_moving and version.is_whole:
                fate = VersionFate(
                    "spare", "it may be the only copy", "it goes when the new keep_dir has the name"
                )
            fates[version] = fate or _fate_of_unneeded(version, stock, earlier, graced, is_in_use=is_in_use)
    spare = [version for version, fate in fates.items() if fate.action == "spare"]
    return KeepPlan(
        fetch=tuple(version for stock in stocks.values() for version in stock.lacking),
        links=links,
        drop=tuple(version for version, fate in fates.items() if fate.action == "drop"),
        spare=tuple(sorted(spare, key=lambda each: (each.is_whole, each.left_at or 0.0))),
        fates=fates,
    )


_FOLLOWED = {
    "settings": VersionFate(
        "keep", "the setting keep lists it", "take it out there, and type: megalfs node reload"
    ),
    "orders": VersionFate("keep", "an operator's order keeps it", "megalfs drop NAME --on PATTERN frees it"),
    "": VersionFate("keep", "it is subscribed to", "megalfs drop NAME frees it"),
}


class _Stock:
    """The subscriptions and the versions at one location.

    Attributes:
        here: the versions, newest first.
        target: the version that the name links to.
        lacking: the versions to fetch.
    """

    def __init__(
        self,
        subscribed: Sequence[Subscription],
        versions: Sequence[Version],
        finishing: Collection[str],
        withdrawn: Collection[str],
    ) -> None:
        self.subscribed = subscribed
        self.here = here = sorted(versions, key=lambda each: each.seq, reverse=True)
        self._follower = next((each for each in subscribed if not each.who), None)
        self._pins = {each.oid: each.who for each in reversed(subscribed) if each.who}
        arrived = [each for each in here if each.is_whole or each.is_damaged]
        self._newer = here[: here.index(arrived[0])] if arrived else here
        self._coming = [each for each in self._newer if finishing and each.path in finishing][
            :1
        ] or self._newer[:1]
        self._followed: list[Version] = []
        wanted = [each for each in here if each.oid in self._pins]
        usable = wanted
        if self._follower is not None:
            # While the newest version arrives, the name links to the one before. Earlier ones may be rolled back.
            usable = arrived[:1]
            wanted, self._followed = wanted + usable, usable
            if self._follower.name not in withdrawn:
                wanted, self._followed = wanted + self._coming, usable + self._coming + here[:1]
        self.target = next((each for each in usable if each.is_whole), None)
        self.lacking = [each for each in here if not each.is_whole and each in wanted]

    def need_for(self, version: Version) -> VersionFate | None:
        """Why a subscription needs a version. None if none does."""
        if self._follower is not None and version in self._followed:
            return _FOLLOWED[self._follower.listed_in]
        if (who := self._pins.get(version.oid)) is not None:
            return VersionFate("keep", f"{who} has pinned it", f"megalfs drop --as {who} frees it")
        return None

    def replaced(self) -> list[Version]:
        """The whole versions that no subscription needs, newest first."""
        return [each for each in self.here if each.is_whole and self.need_for(each) is None]

    def graced(self, *, now: float, grace_s: float | None, is_limited: bool) -> dict[Version, float]:
        """The versions that a name has left so recently that a program may still be loading them, and until when."""
        lasts_s = GRACE_S if grace_s is None else grace_s
        ends = [
            (each, each.left_at + lasts_s) for each in self.here if each.is_whole and each.left_at is not None
        ]
        recent = sorted((each for each in ends if now < each[1]), key=lambda each: each[1], reverse=True)
        return dict(recent[:GRACED_MAX] if is_limited else recent)

    def helps_to_fetch(self, version: Version) -> bool:
        """Whether an incomplete version may have files of one that is being fetched. A skipped one has none."""
        if not self.lacking:
            return False
        if self._follower is None or version.left_at is not None:
            return True
        return version in self._newer and version.seq < self._coming[0].seq


def _why_needed(
    version: Version, stock: _Stock, linked: Collection[Version | None], served: Collection[str]
) -> VersionFate | None:
    if (fate := stock.need_for(version)) is not None:
        return fate
    if version.path in served:
        return VersionFate(
            "keep", "a server runs it, or may fall back to it", "megalfs drop --as run frees it afterwards"
        )
    if version in linked:
        return VersionFate(
            "keep", "the path of its name leads to it", "it goes when the next version is here"
        )
    return None


def _fate_of_unneeded(
    version: Version,
    stock: _Stock,
    earlier: Collection[Version],
    graced: Mapping[Version, float],
    *,
    is_in_use: bool,
) -> VersionFate:
    if not is_in_use:
        return VersionFate("drop", "nothing subscribes to its name")
    if version in earlier:
        return VersionFate("spare", "keep_versions asks for it", "lower that setting to free it")
    if version in graced:
        return VersionFate(
            "spare", "a program may load it", "megalfs gc --replaced frees it", until=graced[version]
        )
    if version.is_whole:
        return VersionFate("drop", "a newer version has replaced it")
    if stock.helps_to_fetch(version):
        return VersionFate("spare", "its files help to fetch the newest version", "it goes when that is here")
    return VersionFate("drop", "no fetch needs its files")


def _main_links(
    subscriptions: Sequence[Subscription],
    versions: Sequence[Version],
    links: Mapping[Location, Version | None],
    fixed: Collection[str],
) -> dict[Location, Version | None]:
    """Points main names at their channels. A machine that joins or leaves a channel keeps its path meanwhile."""
    found = {main: links.get(main) for location in links if (main := _main_location(location)) != location}
    # A name without a version may still turn out to be a label, so it takes the path from no channel.
    known = {each.location for each in versions}
    sure = (
        each for each in subscriptions if each.location in known or without_channel(each.name) == each.name
    )
    channels = channel_locations(sure, fixed) | channel_locations(subscriptions, fixed)
    found |= {main: links[location] for location, main in channels.items()}
    followed = {subscription.location for subscription in subscriptions if subscription.has_path}
    waiting = {main for main in (*channels.values(), *followed) if main in found and found[main] is None}
    waiting -= {
        _main_location(each.location) for each in versions if each.is_damaged and each.location in followed
    }
    for each in sorted((each for each in versions if each.name not in fixed), key=lambda each: each.seq):
        if each.is_whole and each.location not in followed and _main_location(each.location) in waiting:
            found[_main_location(each.location)] = each
    return found
