"""Tracks a client's credentials and token. This module sends no requests.

A token is fetched before the first call, and again when the server rejects it. Secret files are
read at each login, so they can be changed without a restart.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from kvstore import errors as catalogue
from kvstore.base.parsing.text_files import read_credential, read_token
from kvstore.client import lazy
from kvstore.client.call import Unary
from kvstore.client.errors import DeadlineError, KvError, LoginError, UnavailableError

if TYPE_CHECKING:
    from kvstore.client import operations
else:
    operations = lazy.LazyModule("kvstore.client.operations")

__all__ = ("Login", "Metadata", "Secret")

type Secret = str | Path
"""A password or token, or the `Path` of a file that contains one."""

type Metadata = tuple[tuple[str, str], ...]

_STALE_TOKEN_ERRORS = frozenset(
    {
        catalogue.INVALID_AUTH_TOKEN.message,
        catalogue.AUTH_OLD_REVISION.message,
        catalogue.USER_EMPTY.message,
    }
)
"""Errors that a new token may resolve. The last one occurs when authentication is enabled later."""


class Login:
    """A client's credentials and current token."""

    def __init__(self, user: str = "", password: Secret = "", token: Secret = "") -> None:
        """Uses `token` first, if set. Raises OSError or ValueError for an unusable secret file."""
        self.metadata: Metadata | None = None
        """The metadata to send with each call, or None if a login is required first."""
        self.attempts = 0
        """The number of completed login attempts, successful or not."""
        self._last_error: KvError | None = None
        self.user = user
        self._password = password
        self._token = token
        _read(password)
        if token or not user:
            self.metadata = _metadata(_read(token, read_token))

    def successor(self, user: str, password: Secret, token: Secret) -> Login:
        """Returns a `Login` with new credentials.

        If only the password changes, the current token is retained, so the client and the cluster
        can be updated in either order.
        """
        login = Login(user, password, token)
        if user and user == self.user and not token:
            login.metadata = self.metadata
        return login

    def call(self) -> Unary[str]:
        """Returns the Authenticate call. Raises LoginError if the password cannot be read."""
        try:
            return operations.authenticate(self.user, _read(self._password))
        except (OSError, ValueError) as error:
            raise LoginError(f"cannot read the password of user {self.user!r}: {error}") from None

    def succeeded(self, token: str) -> Metadata:
        """Stores the token from a successful login; it is empty if authentication is disabled."""
        self.attempts += 1
        self._last_error = None
        self.metadata = metadata = _metadata(token)
        return metadata

    def failed(self, error: KvError) -> Metadata:
        """Records a failed login and raises `error`, unless authentication is disabled."""
        if error.message == catalogue.AUTH_NOT_ENABLED.message:
            return self.succeeded("")
        self.attempts += 1
        self._last_error = error
        raise error

    def raise_concurrent_failure(self, attempts: int) -> None:
        """Raises the error of any login that failed since the attempt count was `attempts`.

        A wrong password is therefore sent once, not once per waiting thread.
        """
        if self.attempts != attempts and self._last_error is not None:
            raise copy.copy(self._last_error)

    def handle_stale_token(self, error: KvError, sent_metadata: Metadata) -> bool:
        """Returns whether a call rejected with the metadata `sent_metadata` may succeed with a new
        token."""
        if error.message not in _STALE_TOKEN_ERRORS:
            return False
        if sent_metadata != self.metadata:
            return True  # the token has already been replaced
        if self.user:
            self.metadata = None
            return True
        if isinstance(self._token, Path):
            try:
                self.metadata = _metadata(read_token(self._token))
            except OSError, ValueError:
                return False  # the file may be in the middle of an update
            return sent_metadata != self.metadata
        return False

    def after_stream(
        self, error: KvError, sent_metadata: Metadata, *, established: bool
    ) -> KvError:
        """Maps a stream's final error to UnavailableError if the stream should be reopened.

        A stream that was already established (`established`) waits for new credentials instead of
        failing.
        """
        if self.handle_stale_token(error, sent_metadata):
            return UnavailableError("the token has expired")
        if isinstance(error, DeadlineError):  # from the login; streams have no deadline
            return UnavailableError(error.message)
        is_auth_error = isinstance(error, LoginError) or error.message in _STALE_TOKEN_ERRORS
        if established and is_auth_error and (self.user or isinstance(self._token, Path)):
            return UnavailableError(error.message)
        return error

    def explain(self, error: KvError) -> None:
        """Adds a note with the user and the remedy to an authentication or permission error."""
        if error.detail:  # which is part of the error's text
            return
        subject = f"user {self.user!r}" if self.user else "this client's token"
        if isinstance(error, LoginError):
            error.add_note(
                f"login failed for {subject}; check the password, and use set_login() to update a "
                "running client"
            )
        elif error.code is catalogue.Code.PERMISSION_DENIED:
            error.add_note(f"{subject} has no role that grants this permission")
        elif error.message == catalogue.USER_EMPTY.message and not self.user:
            error.add_note(
                "authentication is enabled; pass user and password, or token, to the client"
            )
        elif error.message == catalogue.INVALID_AUTH_TOKEN.message and not self.user:
            error.add_note("the token has expired or been revoked; pass a new token to the client")


def _metadata(token: str) -> Metadata:
    return (("token", token),) if token else ()


def _read(secret: Secret, read: Callable[[Path], str] = read_credential) -> str:
    return read(secret) if isinstance(secret, Path) else secret
