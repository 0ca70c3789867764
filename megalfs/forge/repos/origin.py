"""Finds the shared repository of a work tree: its `origin`, or else the work tree's own repository."""

import os
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from megalfs.errors import NotFoundError, StoreError, UsageError
from megalfs.forge.repos.core.repoid import SCHEMES, RepoId, RepoUrl
from megalfs.forge.repos.shared import root_commit
from megalfs.forge.repos.table import Repo, Repos
from megalfs.git.gitcmd import git_as_user


class CurrentRepo(Struct, frozen=True):
    """The git repository in which a command runs. Settings that are not set are empty strings."""

    git_dir: Path
    origin: str
    user: str

    @classmethod
    def find(cls, directory: Path) -> CurrentRepo | None:
        """The repository around a directory; None outside of any.

        Raises:
            UsageError: it belongs to another user, so git does not look at it.
        """
        try:
            found = git_as_user("rev-parse", "--path-format=absolute", "--git-common-dir", cwd=directory)
        except StoreError as error:
            if "dubious ownership" in str(error):
                raise UsageError(
                    "this repository belongs to another user", hint="git status shows how to trust it"
                ) from error
            return None
        settings: dict[str, str] = {}
        with suppress(StoreError):  # neither is set
            listed = git_as_user(
                "config", "-z", "--get-regexp", r"^(user\.name|remote\.origin\.url)$", cwd=directory
            )
            for pair in listed.decode(errors="replace").split("\0")[:-1]:
                name, _, settings[name] = pair.partition("\n")
        git_dir = Path(os.fsdecode(found).rstrip("\n")).resolve()
        return cls(git_dir, settings.get("remote.origin.url", ""), settings.get("user.name", ""))


def origin_of(repos: Repos, tree: CurrentRepo) -> Repo:
    """The shared repository of a work tree. It is recorded here if no node has announced it yet.

    Raises:
        NotFoundError: it is not shared, or its id cannot be determined.
    """
    if not tree.origin.startswith(SCHEMES):
        own = repos.at(tree.git_dir)
        if own is None:
            raise NotFoundError(
                "this repository has no origin at p2p://, and is not shared itself",
                hint="megalfs repo add; or --repo NAME",
            )
        return own
    url = repos.nodes.parse_url(tree.origin)
    for repo in repos.all():
        if repo.creator == url.peer and url.repo in {repo.name, str(repo.id)}:
            return repo
    return _learn(repos, tree, url)


def _learn(repos: Repos, tree: CurrentRepo, url: RepoUrl) -> Repo:
    """Records a cloned repository and its owner's address, so that the node finds the owner after a restart."""
    try:
        root = root_commit(tree.git_dir)
    except UsageError as error:
        raise NotFoundError(
            f"no node has announced {tree.origin}: {error}", hint="megalfs node start"
        ) from error
    repo = Repo(id=RepoId.of(root, url.peer), name=url.repo, creator=url.peer, is_external=True, root=root)
    repos.add(repo)
    for address in url.addresses[:1]:
        repos.nodes.put_address(url.peer, address)
    return repo
