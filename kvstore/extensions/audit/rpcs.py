"""Records RPCs in the audit log, whichever transport or front end they come from.

`install_auditing` wraps the handler of every RPC, so nothing here runs when the audit log
is disabled.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from itertools import compress
from typing import Any, Final

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.message import DecodeError

from kvstore.api.access import AccessApi
from kvstore.api.serve import ServeApi
from kvstore.base.audit_events import (
    CHANGE,
    DENIED,
    LOGIN,
    OK,
    Fields,
    error_text,
    is_denial,
    result_of,
)
from kvstore.base.audit_notes import CURRENT, AuditedRequest
from kvstore.base.protobuf_wire import bytes_field, read_varint
from kvstore.errors import EtcdError, UnparsedRequestError
from kvstore.extensions.audit.log import AuditLog, encode_keys
from kvstore.extensions.audit.rpc_rules import AUDIT_RULES, DEFAULT_RULE
from kvstore.frontends.grpc.authentication import actor_of
from kvstore.frontends.grpc.authorization import RULES, AccessRule
from kvstore.frontends.grpc.call import (
    BidiMethod,
    Call,
    Method,
    Session,
    SessionHandler,
    StreamMethod,
    StreamWriter,
    UnaryMethod,
)
from kvstore.frontends.grpc.delayed_calls import AwaitableCall
from kvstore.frontends.grpc.service import message_types
from kvstore.pb.rpc_pb2 import PutRequest
from kvstore.store.statemachine.auth.principal import Principal

_PUT: Final = "/etcdserverpb.KV/Put"
_UNPARSABLE: Final = b"\0"
_PARSED_BYTES_MAX: Final = 4 * 1024**2
_NUMBER, _REPEATED, _NESTED = 0x10, 0x1A, 0x22
"""The tags of `succeeded` or `deleted`, of `responses` or `prev_kvs`, and of `response_txn`."""
_IGNORING: Final = (b"\x28\x01", b"\x30\x01")
"""The end of a put with `ignore_value` or `ignore_lease`, which a batch would not record."""


def install_auditing(serve: ServeApi, access: AccessApi, log: AuditLog) -> None:
    """Audits all methods. Call it after they are registered and before serving clients."""
    auditors: dict[str, _MethodAuditor] = {}
    for method in serve.rpc_methods():
        auditor_type = _PutAuditor if method.path == _PUT else _MethodAuditor
        auditor = auditors[method.path] = auditor_type(method, access, log)
        if isinstance(method, BidiMethod):
            method.handler = partial(_AuditedSession, auditor, method.handler)
        elif isinstance(method, UnaryMethod | StreamMethod):
            method.handler = auditor.wrap(method.handler)

    def record_early_denial(source: Any, error: EtcdError) -> None:
        if hasattr(source, "method"):  # otherwise the HTTP server records it
            auditors[source.method.path].record_denial(source, error, {})

    serve.subscribe_to_early_denials(record_early_denial)


def _without_pairs(response: bytes, at: int, stop: int, is_txn: bool) -> bytes:
    """Returns a deletion's or transaction's response with only its header, its number and the
    outcomes of nested transactions."""
    parts = []
    while at < stop and (is_txn or response[at] != _REPEATED):
        size, start = read_varint(response, at + 1, stop)
        end = start if response[at] == _NUMBER else start + size
        if response[at] != _REPEATED:
            parts.append(response[at:end])
        elif size and response[start] == _NESTED:
            nested = _without_pairs(response, read_varint(response, start + 1, end)[1], end, True)
            parts.append(bytes_field(_REPEATED >> 3, bytes_field(_NESTED >> 3, nested)))
        else:
            parts.append(bytes((_REPEATED, 0)))
        at = end
    return b"".join(parts)


class _MethodAuditor:
    """Records the calls of one method."""

    def __init__(self, method: Method, access: AccessApi, log: AuditLog) -> None:
        self._operation = f"{method.service.rpartition('.')[2]}/{method.name}"
        rule = AUDIT_RULES.get(method.path, DEFAULT_RULE)
        self._api = rule.api
        self._kind: str | None = rule.kind
        self._describe: Callable[[Any, Any], Fields] = rule.describe
        self._applies: Callable[[Any], bool] | None = rule.applies
        self._access = access
        self._is_open = RULES.get(method.path) is AccessRule.OPEN
        self._log = log
        if not isinstance(method, BidiMethod):
            request, response = message_types(method.path)
            self._parse_request: Any = request.FromString
            self._parse_response: Any = response.FromString

    def wrap(self, handler: Any) -> Any:
        """Returns a unary or server-streaming handler whose calls are recorded when they end."""
        completed, access, is_open = self._completed, self._access, self._is_open

        def audited(call: Call) -> Any:
            # Capture these now: a call can invalidate its own token, handlers discard the payload,
            # and writes complete outside the request's context.
            principal = access.identify(call) if access.enabled and not is_open else None
            call.observer = partial(completed, principal, call.payload, CURRENT.get())
            return handler(call)

        return audited

    def _completed(
        self,
        principal: Principal | None,
        payload: bytes,
        http: AuditedRequest | None,
        call: Call,
        body: bytes,
        error: EtcdError | None,
    ) -> None:
        kind = self._kind
        result = OK if error is None else result_of(error)
        if kind is None and result != DENIED:
            return
        if len(body) > _PARSED_BYTES_MAX and self._operation.startswith("KV/"):
            body = _without_pairs(body, 0, len(body), self._operation == "KV/Txn")
        if isinstance(error, UnparsedRequestError):
            payload = _UNPARSABLE  # parsing would take the time that the rejection saves
        request: Any = None
        fields: Fields = {}
        # A message that cannot be parsed must neither hide the call nor prevent its response.
        with suppress(DecodeError):
            request = self._parse_request(payload)
            if self._applies is not None and result != DENIED and not self._applies(request):
                return
            response = None
            with suppress(DecodeError):
                response = self._parse_response(body) if error is None else None
            fields = self._describe(request, response)
        if error is not None:
            fields["error"] = error_text(error)
        api = self._api
        if http is not None and call.peer == http.peer and isinstance(call, AwaitableCall):
            api, fields["request"] = http.api, http.operation
            # A password in the Authorization header causes a login before the actual request.
            http.recorded = http.recorded or kind != LOGIN or error is not None
        if kind == LOGIN:
            # A name that belongs to no user may be a password in the wrong field.
            name = "" if request is None else request.name
            name = name if name in self._access.state.users else ""
            actor = api, call.peer, name, "password"
        else:
            principal = call.principal or principal
            if principal is None and self._access.enabled and not self._is_open:
                # The login was not applied at first, and a traced call is authenticated by proxy.
                principal = self._access.identify(call)
            actor = actor_of(api, call.peer, principal)
        anonymous = actor[3] == "none" and self._access.enabled
        self._log.record(
            kind or DENIED, actor, self._operation, result, fields, anonymous=anonymous
        )

    def record_denial(self, source: Any, error: EtcdError, fields: Fields) -> None:
        """Records `error` if it denies a stream or one of its requests."""
        if not is_denial(error):
            return
        api, http = self._api, getattr(source, "http_request", None)
        fields["error"] = error_text(error)
        if http is not None and http.peer == source.peer:
            api, fields["request"], http.recorded = http.api, http.operation, True
        actor = actor_of(api, source.peer, self._access.identify(source))
        self._log.record(DENIED, actor, self._operation, DENIED, fields)


class _PutAuditor(_MethodAuditor):
    """Encodes the successful puts of one event loop iteration together, which is much cheaper."""

    def __init__(self, method: Method, access: AccessApi, log: AuditLog) -> None:
        super().__init__(method, access, log)
        self._puts: list[tuple[str, Principal | None, bytes, bytes]] = []
        log.flush = self._flush

    def _completed(
        self,
        principal: Principal | None,
        payload: bytes,
        http: AuditedRequest | None,
        call: Call,
        body: bytes,
        error: EtcdError | None,
    ) -> None:
        unidentified = principal is None and self._access.enabled
        if error is not None or http is not None or unidentified or payload.endswith(_IGNORING):
            super()._completed(principal, payload, http, call, body, error)
            return
        if not self._puts:
            asyncio.get_running_loop().call_soon(self._flush)
        self._puts.append((call.peer, call.principal or principal, payload, body))

    def _flush(self) -> None:
        if not self._puts:
            return
        puts, self._puts = self._puts, []
        log = self._log
        if CHANGE not in log.kinds:
            return
        peers, principals, requests, responses = zip(*puts, strict=True)
        clients = list(zip(peers, principals, strict=True))
        heads = {
            client: log.head(CHANGE, actor_of(self._api, *client), self._operation, OK)
            for client in set(clients)
        }
        keys, leases = keys_and_leases(requests)
        columns = clients, encode_keys(keys), leases, revisions(responses)
        events = [
            f'{heads[client]},"key":{key},"lease":"{lease:x}","revision":{revision}'
            if lease
            else f'{heads[client]},"key":{key},"revision":{revision}'
            for client, key, lease, revision in zip(*columns, strict=True)
        ]
        if (prefixes := log.filter) is not None:
            events = list(compress(events, (prefixes.matches_range(key, b"") for key in keys)))
        if events:
            log.append(events)


class _AuditedWriter:
    """A stream's writer that records denials. See `call.report_denial`."""

    def __init__(self, auditor: _MethodAuditor, writer: StreamWriter) -> None:
        self._auditor = auditor
        self._writer = writer
        self._finished = False
        self.http_request = CURRENT.get()
        self.via_gateway = writer.via_gateway
        self.is_counted = writer.is_counted
        self.metadata = writer.metadata
        self.peer = writer.peer
        self.certificate_user = writer.certificate_user
        self.wake = writer.wake
        self.offer = writer.offer
        self.redirect = writer.redirect

    def report_denial(self, error: EtcdError, fields: Fields) -> None:
        self._auditor.record_denial(self, error, fields)

    def finish(self, error: EtcdError | None) -> None:
        if error is not None and not self._finished:
            self.report_denial(error, {})
        self._finished = True
        self._writer.finish(error)


class _AuditedSession:
    """A session whose denials are recorded. No bidirectional method changes stored data."""

    def __init__(
        self, auditor: _MethodAuditor, handler: SessionHandler, writer: StreamWriter
    ) -> None:
        self._writer = _AuditedWriter(auditor, writer)
        try:
            self._session: Session = handler(self._writer)
        except EtcdError as error:
            self._writer.report_denial(error, {})
            raise
        self.half_closed = self._session.half_closed
        self.take = self._session.take
        self.closed = self._session.closed

    @property
    def accepting(self) -> bool:
        return self._session.accepting

    def received(self, payload: bytes) -> None:
        try:
            self._session.received(payload)
        except EtcdError as error:
            self._writer.report_denial(error, {})
            raise


# ---- puts ---------------------------------------------------------------------------------------
# Extracts the audited fields of many puts at once.
#
# Concatenated protobuf messages parse as one message in which repeated fields accumulate. The types
# here declare a put's fields as repeated, so two calls to the parser replace two for each put.


def _message_types() -> dict[str, Any]:
    file = FileDescriptorProto(name="puts.proto", syntax="proto3")
    requests = file.message_type.add(name="Requests").field
    requests.add(name="key", number=1, type=Field.TYPE_BYTES, label=Field.LABEL_REPEATED)
    requests.add(name="value", number=2, type=Field.TYPE_BYTES)
    requests.add(name="lease", number=3, type=Field.TYPE_INT64, label=Field.LABEL_REPEATED)
    headers = file.message_type.add(name="Headers").field
    headers.add(name="revision", number=3, type=Field.TYPE_INT64, label=Field.LABEL_REPEATED)
    file.message_type.add(name="Responses").field.add(name="header", number=1, type_name="Headers")
    return message_factory.GetMessages([file], descriptor_pool.DescriptorPool())


_TYPES: Final = _message_types()


def keys_and_leases(requests: Sequence[bytes]) -> tuple[Sequence[bytes], Sequence[int]]:
    """Returns the key and the lease of each encoded request of a successful put."""
    try:
        merged = _TYPES["Requests"].FromString(b"".join(requests))
    except DecodeError:  # an unknown field that looks like a packed list of leases
        pass
    else:
        # Every request has a key, so equal counts mean that none has two.
        if len(merged.key) == len(requests) and not merged.lease:
            return merged.key[:], [0] * len(requests)
    parsed = [PutRequest.FromString(each) for each in requests]
    return [each.key for each in parsed], [each.lease for each in parsed]


def revisions(responses: Sequence[bytes]) -> Sequence[int]:
    """Returns the revision of each encoded response."""
    found: list[int] = _TYPES["Responses"].FromString(b"".join(responses)).header.revision[:]
    return found
