"""Makes and deletes the Hub's tags and branches, which are labels and channels."""

from collections.abc import Awaitable, Callable

from aiohttp import web
from msgspec import Struct
from msgspec.structs import replace

from megalfs.config import Settings
from megalfs.engine.cluster.signers import signer_for
from megalfs.engine.net.threads import in_daemon_thread
from megalfs.engine.node.http.bodies import read_body
from megalfs.engine.protocol.names import main_name
from megalfs.engine.protocol.remarks import clean_message
from megalfs.engine.protocol.revisions import MAIN, in_place_warning, label_name
from megalfs.engine.store.blobs import Store
from megalfs.errors import UsageError
from megalfs.hub.core.values import HfRepo
from megalfs.hub.private.models import Models, RefusedRequestError, UnknownRevisionError
from megalfs.hub.private.parsing import decoded, warning
from megalfs.stored.pinning import Labelled


class _Tag(Struct):
    tag: str
    message: str = ""


class _Branch(Struct, rename="camel"):
    starting_point: str | None = None


class Refs:
    """The handlers. Their caller has checked that the client may upload."""

    def __init__(
        self,
        store: Store,
        settings: Callable[[], Settings],
        models: Models,
        keep_labelled: Callable[[Labelled], Awaitable[object]],
        tell_holders: Callable[[str], Awaitable[object]],
    ) -> None:
        self._store, self._settings, self._models = store, settings, models
        self._keep_labelled, self._tell_holders = keep_labelled, tell_holders

    async def create_tag(self, request: web.Request, repo: str, revision: str) -> web.Response:
        """Labels a revision, and moves no name."""
        asked = decoded(await read_body(request), _Tag)
        record = await self._models.record(HfRepo.parse(repo), revision)
        if asked.tag == MAIN or await self._models.published(label_name(record.name, asked.tag)) is not None:
            raise RefusedRequestError(409, f"{main_name(record.name)}@{asked.tag} exists already")
        name = label_name(record.name, asked.tag)
        storage = await self._models.storage(record)
        signer = signer_for(self._settings(), message=clean_message(asked.message), label=asked.tag)
        await in_daemon_thread(signer.give_label, self._store, record)
        await self._keep_labelled(Labelled(name, stores=storage != "in place"))
        return web.json_response(
            {}, headers=warning([in_place_warning(name)] if storage == "in place" else [])
        )

    async def create_branch(self, request: web.Request, repo: str, revision: str) -> web.Response:
        """Opens a channel. A repository without a commit has no version for it, so it is only noted."""
        start = decoded(await read_body(request) or b"{}", _Branch).starting_point or MAIN
        models, model = self._models, HfRepo.parse(repo)
        name = await models.movable(model, revision)
        if revision == MAIN or await models.published(name) is not None:
            raise RefusedRequestError(409, f"{name} exists already")
        if start == MAIN and await models.published(main_name(name)) is None:
            models.empty.add((model, revision))
        else:
            record = replace(await models.record(model, start), name=name)
            await in_daemon_thread(signer_for(self._settings()).sign, self._store, record)
            await self._tell_holders(name)
        return web.json_response({})

    async def delete_tag(self, _: web.Request, repo: str, revision: str) -> web.Response:
        """Withdraws a label. Its version stays."""
        return await self._delete(HfRepo.parse(repo), revision, "tag")

    async def delete_branch(self, _: web.Request, repo: str, revision: str) -> web.Response:
        """Withdraws a channel. Its versions stay."""
        if revision == MAIN:
            raise UsageError("the branch main cannot be deleted", hint="megalfs unpublish withdraws a name")
        return await self._delete(HfRepo.parse(repo), revision, "branch")

    async def _delete(self, repo: HfRepo, revision: str, kind: str) -> web.Response:
        models = self._models
        name = await models.name_of(repo, revision)
        record = await models.published(name)
        if record is None and kind == "branch" and (repo, revision) in models.empty:
            models.empty.remove((repo, revision))
            return web.json_response({})
        if record is None or await models.is_label(name) != (kind == "tag"):
            raise UnknownRevisionError(f"{main_name(name)} has no {kind} {revision!r}")
        await in_daemon_thread(signer_for(self._settings()).sign, self._store, record, is_withdrawn=True)
        await self._tell_holders(name)
        return web.json_response({})
