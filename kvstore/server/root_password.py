"""Resets a lost root password at the request of someone who can write to the data directory."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from kvstore.base.parsing.text_files import read_credential
from kvstore.errors import EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.security.passwords import Passwords
from kvstore.store.node.node import Node
from kvstore.store.statemachine.auth.changes import AuthChange
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.auth.state import ROOT

_LOG = logging.getLogger(__name__)

FILE_NAME: Final = "reset-root-password"
_RETRY_S: Final = 1.0


async def reset(node: Node, path: Path, bcrypt_cost: int) -> None:
    """Gives root the password in a file, as soon as there is a quorum, and removes the file."""
    try:
        password = await asyncio.to_thread(_read, path)
        await _change(node, await Passwords(bcrypt_cost).hash(password, FILE_NAME))
    except (OSError, ValueError, EtcdError) as error:
        _LOG.error("cannot reset the root password from %s: %s", path, error)
    else:
        _LOG.warning("the root password was reset from %s", path)
    try:
        await asyncio.to_thread(path.unlink)
    except OSError as error:
        _LOG.error("cannot remove %s: %s; remove it before the next start", path, error.strerror)


def _read(path: Path) -> str:
    if not path.is_file():  # opening a pipe would block
        raise ValueError("it is not a regular file")
    password = read_credential(path).lstrip("\n")
    if min(password) < " ":
        raise ValueError(
            "the file must contain the new password as its only line, without control characters"
        )
    return password


async def _change(node: Node, hashed: str) -> None:
    request = rpc_pb2.AuthUserChangePasswordRequest(name=ROOT, hashedPassword=hashed)
    while True:
        try:
            await node.linearize()
            user = node.users.state.users.get(ROOT)
            if user is None:
                raise ValueError("the cluster has no user root; check --data-dir")
            if user.no_password:
                raise ValueError("root has no password; issue a new client certificate for it")
            change = AuthChange.USER_CHANGE_PASSWORD
            await node.users.change(change, request.SerializeToString(), MEMBER)
            return
        except EtcdError as error:
            _LOG.warning("the root password is not reset yet: %s; retrying", error)
            detach(error)
        await asyncio.sleep(_RETRY_S)
