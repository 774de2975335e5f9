"""gRPC server reflection, which lets tools such as grpcurl discover services and message types.

etcd does not offer it. Descriptors come from the project's private descriptor pool.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from kvstore.errors import Code
from kvstore.frontends.grpc import limits, validation
from kvstore.frontends.grpc.authentication import Authenticator
from kvstore.frontends.grpc.call import MethodTable, StreamWriter
from kvstore.frontends.grpc.encoding import serialize
from kvstore.frontends.grpc.ordered_session import OrderedSession, ResponseSlot
from kvstore.pb import pool, reflection_pb2

_Response = reflection_pb2.ServerReflectionResponse


class ReflectionService:
    """Serves both v1 and v1alpha, which have identical messages."""

    def __init__(self, authenticator: Authenticator) -> None:
        self._authenticator = authenticator

    def register(self, table: MethodTable) -> None:
        """Registers the service's methods."""
        for version in ("v1", "v1alpha"):
            service = f"grpc.reflection.{version}.ServerReflection"
            table.session(
                f"/{service}/ServerReflectionInfo",
                lambda writer: _ReflectionSession(self._authenticator, writer, _services(table)),
            )


def _services(table: MethodTable) -> list[str]:
    """Returns the registered services whose definitions a client can fetch."""
    names = []
    for name in sorted({method.service for method in table}):
        with suppress(KeyError):
            names.append(pool.Default().FindServiceByName(name).full_name)
    return names


class _ReflectionSession(OrderedSession):
    def __init__(
        self, authenticator: Authenticator, writer: StreamWriter, services: list[str]
    ) -> None:
        super().__init__(authenticator, writer)
        self._services = services

    @property
    def accepting(self) -> bool:
        return len(self._queue) < limits.TAKE_MESSAGES

    def received(self, payload: bytes) -> None:
        request = validation.parse_streamed(reflection_pb2.ServerReflectionRequest, payload)
        response = _Response(valid_host=request.host, original_request=request)
        self._respond(request, response)
        self._queue.append(ResponseSlot(serialize(response)))
        self._writer.wake()

    def _respond(self, request: Any, response: Any) -> None:
        which = request.WhichOneof("message_request")
        descriptors = pool.Default()
        try:
            if which == "list_services":
                for name in self._services:
                    response.list_services_response.service.add(name=name)
            elif which == "file_by_filename":
                _add_file(response, descriptors.FindFileByName(request.file_by_filename))
            elif which == "file_containing_symbol":
                symbol = request.file_containing_symbol
                _add_file(response, descriptors.FindFileContainingSymbol(symbol))
            elif which == "all_extension_numbers_of_type":
                name = request.all_extension_numbers_of_type
                descriptors.FindMessageTypeByName(name)  # raises KeyError for an unknown type
                response.all_extension_numbers_response.base_type_name = name
            elif which == "file_containing_extension":
                # no extensions are defined
                raise KeyError(request.file_containing_extension.containing_type)
            else:
                response.error_response.error_code = Code.INVALID_ARGUMENT
                response.error_response.error_message = "message_request is not set"
        except KeyError as error:
            response.error_response.error_code = Code.NOT_FOUND
            response.error_response.error_message = f"not found: {error}"


def _add_file(response: Any, file: Any) -> None:
    """Adds a file descriptor, preceded by its transitive imports, to save the client further
    requests."""
    done: set[str] = set()

    def add(one: Any) -> None:
        if one.name in done:
            return
        done.add(one.name)
        for imported in one.dependencies:
            add(imported)
        response.file_descriptor_response.file_descriptor_proto.append(one.serialized_pb)

    add(file)
