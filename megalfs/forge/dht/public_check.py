"""Questions to a git server without any login: whether it shows a repository to everyone, and which commits it has."""

import asyncio
import http.client
import re
import socket
import ssl
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from pathlib import Path
from urllib.parse import urlsplit

from msgspec import Struct

from megalfs.engine.net import reach, socks
from megalfs.engine.net.web.http import HttpConnection
from megalfs.engine.protocol.endpoints import endpoint_fault, is_public
from megalfs.errors import MegalfsError, NotAuthorisedError, PolicyError, TemporaryError
from megalfs.forge.dht.core.server_urls import ServerUrl, shared_in
from megalfs.forge.repos.core.refs import object_format
from megalfs.git.gitcmd import Setting, end_git, start_git

LIST_S_MAX = 30.0
_REFUSED = re.compile(rb"could not read Username|Authentication failed|not found|error: 4(0[134]|10|51)")


class PublicRepo(Struct, frozen=True):
    """A repository as its server shows it to everyone. `base` is the URL that answered."""

    base: str
    refs: dict[str, str]
    ca_file: str

    def has(self, commits: Sequence[str]) -> set[str]:
        """The commits that the server acknowledges (protocol 2). Reads no pack. Blocks.

        The result is empty if the server sends no acknowledgments.
        """
        if not (commits and self.refs):
            return set()
        want = next(iter(self.refs.values()))
        kind = [] if object_format(want) == "sha1" else ["object-format=sha256"]
        lines = [f"want {want}", *(f"have {each}" for each in commits if len(each) == len(want))]
        # git before 2.32 refuses wait-for-done. It may start a pack after its acknowledgments, which is not read.
        for more in (["wait-for-done"], []):
            body = _packets("command=fetch", *kind) + b"0001" + _packets(*more, *lines) + b"0000"
            with suppress(MegalfsError, OSError, ValueError, http.client.HTTPException):
                answer = self._first_section(body, len(commits) + 2)
                if answer[:1] == ["acknowledgments"]:
                    return {line.removeprefix("ACK ") for line in answer} & set(commits)
        return set()

    def _first_section(self, body: bytes, lines_max: int) -> list[str]:
        context = ssl.create_default_context(cafile=self.ca_file) if self.ca_file else None
        headers = {"Content-Type": "application/x-git-upload-pack-request", "Git-Protocol": "version=2"}
        lines: list[str] = []
        with (
            closing(HttpConnection(urlsplit(self.base), proxies={}, context=context)) as connection,
            connection.request(
                "POST", f"{self.base}/git-upload-pack", headers=headers, body=body
            ) as response,
        ):
            while len(lines) < lines_max and (size := int(response.read(4), 16)) > 4:
                lines.append(response.read(size - 4).decode().strip())
        return lines


def _packets(*lines: str) -> bytes:
    return "".join(f"{len(line) + 5:04x}{line}\n" for line in lines).encode()


async def check_public(url: ServerUrl, *, mirror_hosts: Collection[str], ca_file: str) -> PublicRepo:
    """Lists a repository without the user's git settings, logins or proxies.

    Raises:
        PolicyError: the URL is not https, or its host is not on the public Internet.
        NotAuthorisedError: the server does not show the repository.
        TemporaryError: the server does not answer.
    """
    socks.direct("the DHT")
    if url.scheme != "https":
        raise PolicyError("only repositories at https URLs are shared")
    settings: list[Setting] = [
        ("protocol.file.allow", "never"),
        ("protocol.https.allow", "always"),
        ("http.followRedirects", "false"),  # a redirect may lead into a private network
        *([("http.sslCAInfo", ca_file)] if ca_file else []),
    ]
    if url.host in mirror_hosts or url.authority in mirror_hosts:
        reach.name([str(url)])
    else:
        settings.append(("http.curloptResolve", f"{url.host}:{url.port}:{await _global_addresses(url)}"))
    complaint = b""
    for base in dict.fromkeys([str(url), f"{str(url).removesuffix('.git')}.git"]):  # GitLab redirects to .git
        process = await start_git(Path("/"), "ls-remote", "--heads", "--tags", base, settings=settings)
        try:
            async with asyncio.timeout(LIST_S_MAX):
                listing, complaint = await process.communicate(b"")
        except TimeoutError:
            break
        finally:
            await end_git(process)
        if process.returncode == 0:
            return PublicRepo(base, shared_in(listing), ca_file)
        if _REFUSED.search(complaint):
            raise NotAuthorisedError("the server does not show this repository without a login")
    why = complaint.decode(errors="replace").strip().rpartition("': ")[2][:200] or "no answer in time"
    raise TemporaryError(f"the node cannot check that this repository is public ({why})")


async def _global_addresses(url: ServerUrl) -> str:
    """The host's addresses as curl's --resolve takes them. Raises PolicyError unless all are global."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(
            url.host.strip("[]"), url.port, type=socket.SOCK_STREAM
        )
    except (OSError, UnicodeError) as error:
        raise TemporaryError(f"the node cannot resolve {url.host}") from error
    addresses = [str(each[4][0]) for each in found]
    if not all(is_public(each) and endpoint_fault(each, url.port) is None for each in addresses):
        raise PolicyError(f"{url.host} has a private address and is not in the setting mirror_hosts")
    return ",".join(f"[{each}]" if ":" in each else each for each in addresses)
