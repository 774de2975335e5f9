"""Password login: verifies credentials and issues tokens."""

from __future__ import annotations

import logging
from typing import Final

from kvstore.errors import (
    AUTH_FAILED,
    AUTH_NOT_ENABLED,
    AUTH_OLD_REVISION,
    NO_PASSWORD_USER,
    EtcdError,
)
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.security.passwords import Passwords
from kvstore.security.settings import LoginConfig
from kvstore.security.tokens import digest_of, new_letters
from kvstore.store.node.node import Node

_LOG = logging.getLogger(__name__)
_ATTEMPTS: Final = 5
"""Maximum verification attempts when the password changes concurrently."""
_LOG_INTERVAL_S: Final = 1.0
"""Minimum interval between log messages about failed logins."""


class PasswordLogin:
    """Handles the password logins of one member."""

    def __init__(self, node: Node, authenticator: Authenticator, config: LoginConfig) -> None:
        self._node = node
        self._authenticator = authenticator
        self._by_password = bool(config.tokens)
        self.passwords = Passwords(config.bcrypt_cost)
        self._logged_s = float("-inf")

    async def log_in(self, name: str, password: str, peer: str) -> str:
        """Returns a token for the user. Unknown users and wrong passwords are indistinguishable by
        error and by timing."""
        users = self._node.users
        source = peer.rpartition(":")[0]
        for _ in range(_ATTEMPTS):
            await self._node.linearize()
            auth = users.state
            if not auth.enabled:
                raise AUTH_NOT_ENABLED
            user = auth.users.get(name)
            if user is not None and user.no_password:
                raise NO_PASSWORD_USER
            stored_hash = None if user is None or not self._by_password else user.password
            if not await self.passwords.matches(name, password, stored_hash, source):
                self._log_failure(source, name if user is not None else "")
                raise AUTH_FAILED
            if self._authenticator.signed is not None:
                return self._authenticator.signed.sign(name, auth.revision)
            letters = new_letters()
            try:
                index = await users.log_in(name, digest_of(letters), auth.revision)
            except EtcdError as error:
                if error != AUTH_OLD_REVISION:
                    raise
            else:
                return f"{letters}.{index}"
        raise AUTH_OLD_REVISION

    def _log_failure(self, source: str, name: str) -> None:
        """Logs a failed login. An unknown user name is omitted, because it may be a mistyped
        password."""
        now_s = self._node.clock()
        if now_s - self._logged_s >= _LOG_INTERVAL_S:
            self._logged_s = now_s
            subject = f"user {name!r}" if name else "an unknown user"
            _LOG.warning("failed login from %s as %s", source or "a local socket", subject)
