"""Asks another registry for JSON over HTTP, with the user's credentials for it."""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple
from urllib.parse import unquote, urlsplit

import aiohttp

from kvstore.agent.importer import limits
from kvstore.agent.importer.source import SourceError
from kvstore.base.tls_contexts import web_context

__all__ = ("Access", "Answer", "Asking", "split_place")

_OK: Final = 200
_REFUSED: Final = (401, 403)
_TEXT_CHARS: Final = 200


@dataclass(frozen=True, slots=True)
class Access:
    """The credentials for the other registry. They are never shown."""

    token: str = field(default="", repr=False)
    user: str = field(default="", repr=False)
    """The user as NAME:PASSWORD."""
    cacert: str = ""
    """A file with the authorities for the registry's certificate. If it is empty,
    the system's count."""


class Answer(NamedTuple):
    """An answer of the other registry."""

    status: int
    headers: Mapping[str, str]
    told: Any
    """The JSON of an answer with status 200. None for any other status."""


def split_place(url: str, default_path: str = "") -> tuple[str, str]:
    """Splits an address. Returns it without user, query and a slash at the end, and the
    user as NAME:PASSWORD.

    Raises ValueError. Its text does not contain the address, which may hold a password.
    """
    parts = urlsplit(url if "://" in url else f"http://{url}")
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("this is no address such as http://127.0.0.1:8500")
    user, _, place = parts.netloc.rpartition("@")
    path = parts.path.rstrip("/") or default_path
    return f"{parts.scheme}://{place}{path}", unquote(user)


class Asking:
    """The connections to one other registry. Close it at the end."""

    def __init__(self, place: str, access: Access) -> None:
        """This needs a running loop. Raises OSError if the authorities cannot be read."""
        self.place = place
        headers = {"Accept": "application/json"}
        if access.token:
            headers["X-Consul-Token"] = access.token
        if access.user:
            headers["Authorization"] = f"Basic {b64encode(access.user.encode()).decode()}"
        self._session = aiohttp.ClientSession(
            headers=headers,
            connector=aiohttp.TCPConnector(
                # Besides those that read, two questions may wait for news.
                limit=limits.AT_ONCE + 2,
                ssl=web_context(access.cacert or None),
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
        )

    async def close(self) -> None:
        """Gives back what was opened."""
        await self._session.close()

    async def get(self, path: str, *, wait_s: float = 0.0, accept: tuple[int, ...] = ()) -> Answer:
        """Sends a GET. `wait_s` is how long the answer may take on purpose. Raises SourceError.

        Any status but 200 is an error, unless `accept` has it.
        """
        try:
            async with self._session.get(
                self.place + path,
                timeout=aiohttp.ClientTimeout(total=wait_s + limits.ANSWER_S),
                # A redirect may lead to somebody who must not see our token.
                allow_redirects=False,
            ) as response:
                body = await response.read()
                if response.status == _OK:
                    return Answer(_OK, response.headers, json.loads(body))
                if response.status in accept:
                    return Answer(response.status, response.headers, None)
        except TimeoutError:
            raise self._error(f"does not answer within {limits.ANSWER_S:g} s") from None
        except (aiohttp.ClientError, OSError) as error:
            raise self._error(f"cannot be reached: {error}") from None
        except (ValueError, RecursionError):
            raise self._error(f"answers {path} with something that is not JSON") from None
        text = body[:_TEXT_CHARS].decode("utf-8", "replace").strip()
        advice = "; give a token or a user that may read" if response.status in _REFUSED else ""
        raise self._error(f"answers {path} with status {response.status}: {text}{advice}")

    def _error(self, what: str) -> SourceError:
        return SourceError(f"{self.place} {what}")
