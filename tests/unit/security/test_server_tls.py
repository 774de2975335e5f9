"""Tests of what the front ends get from TLS: the certificate's user and the metrics."""

from __future__ import annotations

from pathlib import Path

import grpc
from prometheus_client import CollectorRegistry

from kvstore.frontends.grpc.call import MethodTable
from kvstore.frontends.grpc.http2.transport import Http2Transport
from kvstore.security.server_tls import Security
from tests.support.certificates import CertificateAuthority
from tests.support.event_loops import in_real_time
from tests.unit.security.tls_harness import settings_of


@in_real_time("the client is grpcio")
async def test_calls_see_certificate_user(tmp_path: Path) -> None:
    ca = CertificateAuthority(tmp_path)
    alice = ca.issue("alice")
    table = MethodTable()
    table.unary("/t.T/User", lambda call: str(call.certificate_user).encode())

    security = Security(settings_of(ca, ca.issue("server")), None)
    registry = CollectorRegistry()
    registry.register(security)
    await security.open()
    transport = Http2Transport(table, max_request_bytes=1000)
    (secure,) = await transport.listen("127.0.0.1:0", security.clients("grpc").wrap)
    (plain,) = await transport.listen("127.0.0.1:0")
    await transport.start()
    credentials = grpc.ssl_channel_credentials(
        ca.file.read_bytes(), alice.key.read_bytes(), alice.cert.read_bytes()
    )
    async with (
        grpc.aio.secure_channel(secure, credentials) as channel,
        grpc.aio.insecure_channel(plain) as open_channel,
    ):
        assert await channel.unary_unary("/t.T/User")(b"", timeout=20) == b"alice"
        assert await open_channel.unary_unary("/t.T/User")(b"", timeout=20) == b"None"
    ends = registry.get_sample_value(
        "kvstore_certificate_expiry_timestamp_seconds", {"side": "client"}
    )
    assert ends == ca.certificate.not_valid_after_utc.timestamp()
    await transport.stop(0)
    await security.close()
