"""The types of registries that `service import` can read, which the extensions supply."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import TYPE_CHECKING, Any, ClassVar

from kvstore.cli.exits import bad_args
from kvstore.cli.options import Decorator

if TYPE_CHECKING:
    from kvstore.agent.importer.http_client import SourceClient
    from kvstore.agent.importer.source import Source
    from kvstore.cli.service_output.import_report import ImportReporter
    from kvstore.client.aio import AsyncClient


class SourceKind(ABC):
    """A type of registry. Its constructor validates the command's URL and options.

    The command's help loads every type, so each imports its client only when it is used.
    """

    name: ClassVar[str]
    """The value of --from."""
    title: ClassVar[str]
    examples: ClassVar[Sequence[str]]
    """The arguments after `--from NAME`."""
    help: ClassVar[str] = ""
    """A paragraph for the command's help."""
    options: ClassVar[Sequence[Decorator]] = ()
    exclusive: ClassVar[Sequence[str]] = ()
    """The names of those options that are rejected for any other type."""
    has_tokens: ClassVar[bool] = False

    origin: str
    """Identifies the source in the instances that are imported from it."""

    @staticmethod  # noqa: B027
    async def clean(client: AsyncClient, origin: str) -> None:
        """Removes what was imported along with the instances that --clean has removed."""

    async def follow(self) -> None:  # noqa: B027
        """Synchronizes what must not delay the instances. Runs until canceled, inside `open`."""

    @abstractmethod
    def open(
        self, client: AsyncClient, reporter: ImportReporter
    ) -> AbstractAsyncContextManager[Source]:
        """Connects to the source. `client` and `reporter` are for copying other data too."""


class HttpSourceKind(SourceKind):
    """A registry with an HTTP API."""

    default_path: ClassVar[str] = ""
    variables: ClassVar[dict[str, str]] = {}
    """By option, the environment variable to read if the option is not set."""

    def __init__(self, url: str, options: dict[str, Any]) -> None:
        from kvstore.agent.importer.http_client import SourceCredentials, split_url

        try:
            self._base_url, user = split_url(url, self.default_path)
        except ValueError as error:
            raise bad_args(f"invalid URL: {error}") from None
        self.origin = f"{self.name} {self._base_url}"
        options["source_user"] = options["source_user"] or user
        for name, variable in self.variables.items():
            options[name] = options[name] or os.environ.get(variable, "")
        self._credentials = SourceCredentials(
            options["source_token"], options["source_user"], options["source_cacert"]
        )
        self._options = options

    @asynccontextmanager
    async def open(self, client: AsyncClient, reporter: ImportReporter) -> AsyncIterator[Source]:
        from kvstore.agent.importer.http_client import SourceClient

        try:
            http = SourceClient(self._base_url, self._credentials)
        except OSError as error:
            raise bad_args(
                f"--source-cacert {self._credentials.cacert}: {error.strerror}"
            ) from None
        try:
            yield await self.source(http, client, reporter)
        finally:
            await http.close()

    @abstractmethod
    async def source(
        self, http: SourceClient, client: AsyncClient, reporter: ImportReporter
    ) -> Source:
        """Like `open`, given a client for the source."""
