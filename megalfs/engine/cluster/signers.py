"""Chooses how a command signs names. Outside a cluster that needs no network, and no import of it."""

import os
from typing import TYPE_CHECKING

from megalfs.engine.store.naming import Signer

if TYPE_CHECKING:
    from megalfs.config import Settings


def is_member(settings: Settings) -> bool:
    """Whether this user can act as a member. Other users of the machine cannot read the secret."""
    return bool(settings.cluster_secret) and os.access(settings.cluster_secret, os.R_OK)


def signer_for(settings: Settings, *, message: str = "", label: str = "", shares: bool = False) -> Signer:
    """The signer of one command or program. With `shares`, any member may move a name that it begins."""
    if not (settings.follow_cluster and is_member(settings)):
        return Signer(message=message, label=label)
    from megalfs.engine.cluster.errands import SignerErrands
    from megalfs.engine.names.member_signer import MemberSigner

    return MemberSigner(
        settings, message=message, label=label, shares=shares, outside=SignerErrands(settings)
    )
