"""Adds buckets, URLs and registries to a pull: the `Scheme` of `engine/pull/options.py`."""

from contextlib import AbstractAsyncContextManager, nullcontext
from typing import TYPE_CHECKING

from msgspec import Struct

from megalfs.catalogs.catalog import User
from megalfs.catalogs.core.addresses import Address
from megalfs.catalogs.core.listing import Patterns
from megalfs.catalogs.opening import open_catalog
from megalfs.engine.pull.targets import is_catalog_address
from megalfs.errors import UsageError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from megalfs.config import Settings
    from megalfs.engine.node.node import PeerNode
    from megalfs.engine.pull.options import Command, Lister, PullOptions, SchemePull
    from megalfs.engine.writing.originals import Originals


class CatalogScheme(Struct, frozen=True):
    """The catalogs as this user sees them."""

    user: User
    patterns: Patterns

    @classmethod
    def of(
        cls,
        environ: Mapping[str, str],
        settings: Settings,
        proxies: Mapping[str, str],
        include: Sequence[str],
        exclude: Sequence[str],
    ) -> CatalogScheme:
        """The scheme of one command."""
        return cls(User.of(environ, proxies, settings), Patterns(tuple(include), tuple(exclude)))

    @property
    def lister(self) -> Lister:
        """This scheme lists its files itself."""
        return self

    def takes(self, target: str) -> bool:
        """Whether a TARGET is an address."""
        return is_catalog_address(target)

    def _parse(self, target: str) -> Address:
        address = Address.parse(target)
        if address.scheme == "ollama" and self.patterns != Patterns():
            raise UsageError(
                f"--include and --exclude do not apply to {address}: Ollama needs all of its files"
            )
        if address.scheme == "ollama" and address.digest is not None:
            raise UsageError("Ollama knows a model by its tag, not by a digest")
        return address

    def describe(self, target: str) -> dict[str, object]:
        """Asks the source for its listing."""
        address = self._parse(target)
        entries = open_catalog(address, self.user).list().checked(str(address), self.patterns.select).entries
        files = [{"path": each.path, "size": each.size} for each in entries]
        return {"kind": address.scheme, "size": sum(each.size or 0 for each in entries), "files": files}

    def around(self, node: PeerNode, command: Command) -> AbstractAsyncContextManager[Command]:  # noqa: ARG002 - as `Scheme`
        """Refuses a malformed address before any pull."""
        for target in filter(self.takes, command.targets):
            self._parse(target)
        return nullcontext(command)

    def lock_key(self, targets: Sequence[str]) -> tuple[Path | None, object]:  # noqa: ARG002
        """Equal pulls have equal patterns."""
        return None, self.patterns

    def own_directories(self, node: PeerNode) -> dict[Path, str]:  # noqa: ARG002
        """None."""
        return {}

    def open(
        self, node: PeerNode, options: PullOptions, target: str, cwd: Path, originals: Originals
    ) -> SchemePull:
        """The pull of one address."""
        address = self._parse(target)
        if address.scheme == "ollama":
            from megalfs.catalogs.ollama import OllamaPull

            return OllamaPull(node, options, address, self.user, cwd, originals)
        from megalfs.catalogs.pull import CatalogPull

        return CatalogPull(node, options, address, self.user, self.patterns, cwd, originals)
