"""Sends one HTTP request through a resolver: the retry rules that all HTTP libraries share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from kvstore.client.registry import Failure, Instance, NoInstanceError, deadline, timeout_s
from kvstore.client.registry.failures import UNAVAILABLE_STATUSES, ClassifiedError
from kvstore.client.registry.limits import READY_TIMEOUT_S
from kvstore.integrations.services import Route

__all__ = ("IDEMPOTENT_METHODS", "Exchange", "shortest")


IDEMPOTENT_METHODS = frozenset({"GET", "HEAD", "OPTIONS", "TRACE", "PUT", "DELETE"})
_BUFFERED_BYTES_MAX = 64 * 1024
"""Servers write the headers and the body separately, and can crash in between. Reading a small body
as part of the attempt allows a retry."""


def shortest(*timeouts: float | None) -> float | None:
    """Returns the shortest timeout, where None means no limit."""
    return min((each for each in timeouts if each is not None), default=None)


class _AttemptError(ClassifiedError):
    """Carries a library's exception, or reports a 5xx response, through the resolver."""

    def __init__(
        self,
        message: str,
        failure: Failure,
        status: int | None = None,
        *,
        retry: bool,
        error: Exception | None = None,
    ) -> None:
        super().__init__(message, failure, status)
        self.retry = retry
        self.reason = error


class Exchange[ResponseT]:
    """One request to a service and its attempts.

    Args:
        route: The service.
        method: The HTTP method, in upper case.
        headers: The request headers, with case-insensitive lookup.
        replayable: Whether the body can be sent more than once.
        classify: Function that classifies the library's exceptions.
        connect_timeout: The library's connect timeout, which also limits the wait for the registry.
        path: The URL's path, which selects the default circuit breaker.
    """

    def __init__(
        self,
        route: Route[Any],
        method: str,
        headers: Mapping[str, Any],
        *,
        replayable: bool,
        classify: Callable[[Exception], Failure],
        connect_timeout: float | None = None,
        path: str = "/",
    ) -> None:
        self._route = route
        self._path = path
        self._classify = classify
        self._ready_timeout_s = shortest(connect_timeout, READY_TIMEOUT_S)
        self._repeatable = replayable and (
            method in IDEMPOTENT_METHODS or bool(headers.get("Idempotency-Key"))
        )
        service = route.service
        key = headers.get(service.hash_header, "") if service.hash_header else ""
        self._call_options = {
            "key": key.decode("latin-1") if isinstance(key, bytes) else key,
            "idempotent": self._repeatable,
            "retry": service.retry,
            "retry_if": self._may_retry,
            "bulkhead": service.bulkhead,
            "limiter": service.limiter,
        }
        self.connect_timeout: float | None = None
        """The current attempt's limit for connecting, in addition to the library's own."""
        self._failed: list[ResponseT] = []
        """The latest 5xx response, which stays open until another attempt replaces it."""

    @property
    def repeatable(self) -> bool:
        """Whether the request may be retried after it was sent."""
        return self._repeatable

    def run(
        self,
        send: Callable[[str, int], tuple[ResponseT, int]],
        release: Callable[[ResponseT], object],
    ) -> ResponseT:
        """Returns the final response, or raises the final attempt's exception.

        Args:
            send: Sends the request to an address and a port. Returns the response and its status.
            release: Closes a response that will not be returned.

        Raises:
            KvError: The resolver rejected the request, or the deadline passed before an attempt.
        """

        def attempt(instance: Instance) -> ResponseT:
            port = self._begin(instance)
            if self._failed:
                release(self._failed.pop())
            try:
                response, status = send(instance.address, port)
            except Exception as error:
                raise self._wrap(error) from None
            return self._check(response, status)

        resolver = self._route.resolver
        try:
            with deadline(self._route.service.timeout):
                if not resolver.ready:
                    resolver.wait_ready(timeout_s(self._ready_timeout_s))
                result: ResponseT = resolver.call(
                    attempt, breaker=self._route.breaker_for(self._path), **self._call_options
                )
                return result
        except (_AttemptError, NoInstanceError) as error:
            if self._failed:
                return self._failed.pop()
            final = _unwrap(error)
        finally:
            if self._failed:
                release(self._failed.pop())
        raise final  # outside the handler, so that the exception keeps its own context

    async def run_async(
        self,
        send: Callable[[str, int], Awaitable[tuple[ResponseT, int]]],
        release: Callable[[ResponseT], Awaitable[object]],
    ) -> ResponseT:
        """Like `run`. Also raises TimeoutError if the deadline passes during an attempt."""

        async def attempt(instance: Instance) -> ResponseT:
            port = self._begin(instance)
            if self._failed:
                await release(self._failed.pop())
            try:
                response, status = await send(instance.address, port)
            except Exception as error:
                raise self._wrap(error) from None
            return self._check(response, status)

        resolver = self._route.resolver
        try:
            with deadline(self._route.service.timeout):
                if not resolver.ready:
                    await resolver.wait_ready(timeout_s(self._ready_timeout_s))
                result: ResponseT = await resolver.call(
                    attempt, breaker=self._route.breaker_for(self._path), **self._call_options
                )
                return result
        except (_AttemptError, NoInstanceError) as error:
            if self._failed:
                return self._failed.pop()
            final = _unwrap(error)
        finally:
            if self._failed:
                await release(self._failed.pop())
        raise final

    def stop_retrying(self) -> None:
        """Makes the current attempt the last one if its request was sent."""
        self._repeatable = False

    def reads_body(self, status: int, headers: Mapping[str, str]) -> bool:
        """Returns whether the attempt should include the body. A server error does not wait."""
        length = headers.get("Content-Length", "")
        small = length.isdecimal() and int(length) <= _BUFFERED_BYTES_MAX
        return self._repeatable and status < 500 and small

    def _begin(self, instance: Instance) -> int:
        """Prepares an attempt, and returns the port to connect to."""
        route, name = self._route, self._route.service.port
        self.connect_timeout = route.resolver._connect_timeout_s(instance, route.service.retry)
        port = instance.ports.get(name, 0) if name else instance.port
        if not port:
            error = NoInstanceError(f"{instance.name} has no port" + (f" {name!r}" if name else ""))
            raise _AttemptError(error.message, Failure.NOT_SENT, retry=True, error=error)
        return port

    def _wrap(self, error: Exception) -> _AttemptError:
        failure = self._classify(error)
        retry = failure is Failure.NOT_SENT or self._repeatable
        return _AttemptError(repr(error), failure, retry=retry, error=error)

    def _check(self, response: ResponseT, status: int) -> ResponseT:
        if status < 500:
            return response
        self._failed.append(response)
        raise _AttemptError(
            f"HTTP {status}", Failure.INSTANCE, status, retry=status in UNAVAILABLE_STATUSES
        )

    def _may_retry(self, error: Exception) -> bool:
        if isinstance(error, _AttemptError):
            return error.retry
        return isinstance(error, NoInstanceError) or self._repeatable


def _unwrap(error: Exception) -> Exception:
    return error.reason if isinstance(error, _AttemptError) and error.reason else error
