"""Sets root's password at the request of the member's operator.

An initial password enables authentication before the member serves clients. A file in the data
directory resets a lost password.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

from google.protobuf.message import Message

from kvstore.base.parsing.text_files import read_credential
from kvstore.errors import USER_EXISTS, EtcdError, detach
from kvstore.pb import rpc_pb2
from kvstore.security.passwords import Passwords
from kvstore.server.exits import ExitCode, ServerStopError
from kvstore.store.member.member import Member
from kvstore.store.statemachine.auth.changes import AuthChange, change_payload
from kvstore.store.statemachine.auth.principal import MEMBER
from kvstore.store.statemachine.auth.state import ROOT
from kvstore.store.statemachine.command import CommandKind
from kvstore.store.statemachine.features import AUTH

_LOG = logging.getLogger(__name__)

FILE_NAME: Final = "reset-root-password"
_RETRY_S: Final = 1.0


def was_ever_enabled(member: Member) -> bool:
    """Returns whether this member knows that authentication is enabled, or has been disabled."""
    return member.users.state.enabled or member.users.state.since > 0


async def enable_authentication(member: Member, password: str, bcrypt_cost: int) -> None:
    """Enables authentication as soon as there is a quorum, unless it has ever been enabled.

    Several members may do this at once, and any of them may stop halfway. Raises ServerStopError.
    """
    hashed = await Passwords(bcrypt_cost).hash(password, ROOT)
    while True:
        try:
            await member.linearize()
            if was_ever_enabled(member):
                return
            await _enable(member, hashed)
        except EtcdError as error:
            detach(error)
            # Another member may have been faster.
            if error != USER_EXISTS and not was_ever_enabled(member):
                _LOG.warning("authentication is not enabled yet: %s; retrying", error)
                await asyncio.sleep(_RETRY_S)


async def _enable(member: Member, hashed: str) -> None:
    await member.maintenance.features.demand(AUTH)

    async def change(kind: AuthChange, request: Message) -> None:
        # Without a principal, the change is rejected if authentication has been enabled meanwhile.
        payload = change_payload(kind, request.SerializeToString())
        await member.write_async(CommandKind.AUTH_CHANGE, payload)

    user = member.users.state.users.get(ROOT)
    if user is None:
        addition = rpc_pb2.AuthUserAddRequest(name=ROOT, hashedPassword=hashed)
        await change(AuthChange.USER_ADD, addition)
    elif user.no_password:
        raise ServerStopError(
            ExitCode.USAGE,
            "cannot set the root password, because root was added with --no-password; start "
            "without the password, and run `kvstore auth enable`",
        )
    else:
        update = rpc_pb2.AuthUserChangePasswordRequest(name=ROOT, hashedPassword=hashed)
        await change(AuthChange.USER_CHANGE_PASSWORD, update)
    await change(AuthChange.USER_GRANT_ROLE, rpc_pb2.AuthUserGrantRoleRequest(user=ROOT, role=ROOT))
    await change(AuthChange.ENABLE, rpc_pb2.AuthEnableRequest())
    _LOG.info("enabled authentication with the initial root password")


async def reset(member: Member, path: Path, bcrypt_cost: int) -> None:
    """Gives root the password in a file, as soon as there is a quorum, and removes the file."""
    try:
        password = await asyncio.to_thread(_read, path)
        await _change(member, await Passwords(bcrypt_cost).hash(password, FILE_NAME))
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


async def _change(member: Member, hashed: str) -> None:
    request = rpc_pb2.AuthUserChangePasswordRequest(name=ROOT, hashedPassword=hashed)
    while True:
        try:
            await member.linearize()
            user = member.users.state.users.get(ROOT)
            if user is None:
                raise ValueError("the cluster has no user root; check --data-dir")
            if user.no_password:
                raise ValueError("root has no password; issue a new client certificate for it")
            change = AuthChange.USER_CHANGE_PASSWORD
            await member.users.change(change, request.SerializeToString(), MEMBER)
            return
        except EtcdError as error:
            _LOG.warning("the root password is not reset yet: %s; retrying", error)
            detach(error)
        await asyncio.sleep(_RETRY_S)
