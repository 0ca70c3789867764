"""Filters the requests of an upload-pack client before git reads them.

git serves any object that a client names, whatever its settings are. Protocol version 2 does not check reachability,
and version 0 checks it only for commits. So a commit that was retracted because of a password would stay available by
its id. The filter replaces a hidden id with one that does not exist, which git refuses with an error message.

git also reveals which of a client's "haves" it has, the size of an object, and whether a ref exists. Normal haves are
commit ids, which cannot be guessed. But an attacker could guess the id of a file with a password, and git would confirm
the guess.
"""

import re
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping

from megalfs.errors import RemoteProtocolError
from megalfs.forge.repos.pipes import Pipe

Hidden = Callable[[Mapping[str, set[str]]], Awaitable[set[str]]]
_LENGTH = re.compile(rb"[0-9A-Fa-f]{4}")
_NAMED = re.compile(rb"(want|oid|have|shallow|deepen-not) (\S+)")
_MARKS = 4  # smaller lengths mark special packets: flush, delimiter, end


async def only_shown(blocks: AsyncIterator[bytes], hidden: Hidden) -> AsyncIterator[bytes]:
    """Passes packets on, with hidden names replaced by zeros.

    Args:
        hidden: takes names grouped by keyword, and returns those that this client must not see.

    Raises:
        RemoteProtocolError: the input is not in git's packet format.
    """
    rest = b""
    async for block in blocks:
        packets, rest = _cut(rest + block)
        words = {at: word for at, packet in enumerate(packets) if (word := _NAMED.match(packet, _MARKS))}
        named: dict[str, set[str]] = {}
        for word in words.values():
            named.setdefault(word[1].decode(), set()).add(_name(word))
        refused = await hidden(named) if named else set()
        for at, word in words.items():
            if _name(word) in refused:
                packet = packets[at]
                packets[at] = packet[: word.start(2)] + b"0" * len(word[2]) + packet[word.end(2) :]
        if packets:
            yield b"".join(packets)


def _name(named: re.Match[bytes]) -> str:
    """The matched name. Object names are lower-cased, because git accepts upper case too."""
    name = named[2].decode("utf-8", "replace")
    return name if named[1] == b"deepen-not" else name.lower()


def _cut(said: bytes) -> tuple[list[bytes], bytes]:
    """Whole packets, and the beginning of the next one."""
    packets, start = [], 0
    while len(said) - start >= _MARKS:
        if not _LENGTH.match(said, start):
            raise RemoteProtocolError("the git client sent a malformed packet")
        end = start + max(int(said[start : start + _MARKS], 16), _MARKS)
        if end > len(said):
            break
        packets.append(said[start:end])
        start = end
    return packets, said[start:]


class CheckedPipe:
    """A client's pipe that replaces hidden names before git reads them."""

    def __init__(self, client: Pipe, hidden: Hidden) -> None:
        self.write, self.finish = client.write, client.finish
        self._packets = only_shown(_blocks(client), hidden)

    async def read(self) -> bytes:
        """Some packets; none at the end."""
        return await anext(self._packets, b"")


async def _blocks(client: Pipe) -> AsyncIterator[bytes]:
    while block := await client.read():
        yield block
