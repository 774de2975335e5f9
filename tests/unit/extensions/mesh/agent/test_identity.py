"""Tests for obtaining and renewing workload certificates over simulated days."""

from __future__ import annotations

import asyncio
import json
import stat
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from kvstore.client.call import Unary
from kvstore.client.errors import PermissionDeniedError, UnavailableError
from kvstore.errors import Code
from kvstore.extensions.mesh.agent.identity import Identity, IdentityDeniedError
from kvstore.extensions.mesh.services.authorities import Authorities, new_authority
from kvstore.extensions.mesh.services.issuing import issue
from kvstore.pb import identity_pb2 as pb
from kvstore.pb.registry_pb2 import GetInstancesRequest
from tests.support.event_loops import on_loop
from tests.support.sizes import sized

HOUR = 3_600.0
DAY = 24 * HOUR
over_days = partial(on_loop, limit_s=30 * DAY)


class FakeCluster:
    """A fake cluster client whose wall clock tracks the simulated event loop."""

    def __init__(self) -> None:
        self.began_s = time.time()
        self.loop = asyncio.get_running_loop()
        self.loop_began_s = self.loop.time()
        self.known = Authorities("cluster.local", (new_authority(),))
        self.error: Exception | None = None
        self.signed_at: list[float] = []
        """Times of all signing requests, in hours."""
        self.request_count = 0

    def wall(self) -> float:
        return self.began_s + self.hours() * HOUR

    def hours(self) -> float:
        return (self.loop.time() - self.loop_began_s) / HOUR

    def identity(self, directory: Path, **more: Any) -> Identity:
        options: Any = {"namespace": "shop", "rng": lambda: 0.5, "wall": self.wall, **more}
        return Identity(self, "order", directory, **options)  # type: ignore[arg-type]

    async def call(self, call: Unary[Any]) -> Any:
        self.request_count += 1
        if self.error is not None:
            raise self.error
        if isinstance(call.request, GetInstancesRequest):
            return None
        now_s = self.wall()
        signer = self.known.signer(now_s).id
        trusted = self.known.anchors(now_s)
        if isinstance(call.request, pb.AuthoritiesRequest):
            return call.convert(pb.AuthoritiesResponse(certificates=trusted, signer=signer))
        name = f"spiffe://cluster.local/ns/{call.request.namespace}/sa/{call.request.service}"
        now = datetime.fromtimestamp(now_s, UTC)
        issued = issue(self.known, name, call.request.request, now, timedelta(days=1))
        self.signed_at.append(round(self.hours(), 1))
        answer = pb.SignResponse(
            identity=name,
            certificates=issued.certificates,
            authorities=trusted,
            renew_after_ms=round(DAY * 500),
            signer=signer,
        )
        return call.convert(answer)


def unavailable() -> Exception:
    return UnavailableError("no member is reachable", code=Code.UNAVAILABLE)


async def run_renewal(identity: Identity, seconds: float) -> None:
    """Runs certificate renewal for `seconds`."""
    task = asyncio.create_task(identity.renew_forever())
    await asyncio.sleep(seconds)
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


def serial(path: Path) -> int:
    return x509.load_pem_x509_certificate(path.read_bytes()).serial_number


def check_files(identity: Identity) -> None:
    """Checks that the files are consistent and that the key is private."""
    files = identity.files
    certificate = x509.load_pem_x509_certificate(files.certificate.read_bytes())
    key = load_pem_private_key(files.key.read_bytes(), None)
    assert key.public_key() == certificate.public_key()
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in files.directory.iterdir()}
    public, private = 0o644, 0o600
    assert modes == {
        "ROOTCA.json": public,
        "ca.pem": public,
        "cert.pem": public,
        "default.json": private,
        "key.pem": private,
    }
    assert stat.S_IMODE(files.directory.stat().st_mode) == 0o700
    (own,) = json.loads(files.envoy_certificate.read_text())["resources"]
    pair = own["tls_certificate"]
    assert own["name"] == "default"
    assert pair["certificate_chain"]["inline_string"] == files.certificate.read_text()
    assert pair["private_key"]["inline_string"] == files.key.read_text()
    (trusted,) = json.loads(files.envoy_authorities.read_text())["resources"]
    assert trusted["name"] == "ROOTCA"
    assert trusted["validation_context"]["trusted_ca"]["inline_string"] == (
        files.authorities.read_text()
    )


@over_days
async def test_certificates_are_renewed_at_half_of_their_life(tmp_path: Path) -> None:
    cluster = FakeCluster()
    identity = cluster.identity(tmp_path / "run" / "identity")
    await identity.obtain()
    await asyncio.to_thread(check_files, identity)
    await run_renewal(identity, DAY)
    assert cluster.signed_at == [0.0, 10.8, 21.6], "slightly early because of jitter"
    assert cluster.request_count < DAY / 200, "the CA bundle is polled only every few minutes"
    await asyncio.to_thread(check_files, identity)


@over_days
async def test_new_ca_is_trusted_within_minutes(tmp_path: Path) -> None:
    cluster = FakeCluster()
    identity = cluster.identity(tmp_path)
    await identity.obtain()
    await run_renewal(identity, HOUR)
    cluster.known = cluster.known.rotate_to(new_authority(), "cluster.local", cluster.wall(), HOUR)
    await run_renewal(identity, 0.2 * HOUR)
    assert cluster.signed_at == [0.0]
    trusted = await asyncio.to_thread(identity.files.authorities.read_text)
    assert trusted == cluster.known.anchors(cluster.wall())
    assert trusted.count("BEGIN") == 2
    await run_renewal(identity, HOUR)
    assert len(cluster.signed_at) == 2, "the certificate is renewed once the new CA signs"
    assert 2.0 <= cluster.signed_at[1] <= 2.1


@pytest.mark.integration
@sized("retrying_h", 1, 8)
@over_days
async def test_old_certificate_is_used_while_the_cluster_is_unreachable(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, retrying_h: int
) -> None:
    cluster = FakeCluster()
    identity = cluster.identity(tmp_path)
    await identity.obtain()
    before = await asyncio.to_thread(serial, identity.files.certificate)
    cluster.error = unavailable()
    await asyncio.sleep(11.5 * HOUR)  # the renewal is due after 12 hours
    await run_renewal(identity, (0.5 + retrying_h) * HOUR)
    assert identity.problem == "no member is reachable"
    assert identity.is_valid
    assert (
        caplog.text.count("for shop/order: no member is reachable; the current one is valid") == 1
    )

    later = cluster.identity(tmp_path)
    await later.obtain()
    assert later.is_valid, "the agent was restarted meanwhile"
    assert await asyncio.to_thread(serial, later.files.certificate) == before
    caplog.clear()
    await asyncio.sleep((24 - retrying_h / 2 - cluster.hours()) * HOUR)
    await run_renewal(later, retrying_h * HOUR)
    assert not later.is_valid
    assert "the certificate of shop/order expired at" in caplog.text
    cluster.error = None
    await run_renewal(later, 0.1 * HOUR)
    assert later.is_valid
    assert not later.problem


@over_days
async def test_missing_cluster_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    cluster = FakeCluster()
    cluster.error = unavailable()
    identity = cluster.identity(tmp_path)
    obtaining = asyncio.create_task(identity.obtain())
    await asyncio.sleep(60)
    (message,) = caplog.messages
    assert message.startswith("cannot reach the cluster: no member is reachable")
    cluster.error = None
    await obtaining
    assert identity.is_valid


@over_days
async def test_existing_files_must_be_complete_and_for_this_service(tmp_path: Path) -> None:
    cluster = FakeCluster()
    identity = cluster.identity(tmp_path)
    await identity.obtain()
    files = identity.files
    spoil: list[Callable[[], Any]] = [
        lambda: files.key.write_bytes(b"junk"),
        files.envoy_authorities.unlink,
        lambda: files.certificate.write_text(files.authorities.read_text()),
    ]
    for each in spoil:
        await asyncio.to_thread(each)
        cluster.error = unavailable()
        again = cluster.identity(tmp_path)
        obtaining = asyncio.create_task(again.obtain())
        await asyncio.sleep(600)
        assert not obtaining.done(), "it waits for a member"
        cluster.error = None
        await obtaining
        await asyncio.to_thread(check_files, again)
    cluster.error = unavailable()
    cart = asyncio.create_task(Identity(cluster, "cart", tmp_path).obtain())  # type: ignore[arg-type]
    await asyncio.sleep(600)
    assert not cart.done(), "another service's files are ignored"
    cart.cancel()


@over_days
async def test_denial_is_fatal_at_startup_and_retried_later(tmp_path: Path) -> None:
    cluster = FakeCluster()
    identity = cluster.identity(tmp_path)
    denial = PermissionDeniedError("permission denied", code=Code.PERMISSION_DENIED)
    cluster.error = denial
    with pytest.raises(IdentityDeniedError) as caught:
        await identity.obtain()
    assert str(caught.value) == (
        "cannot obtain a certificate for shop/order: permission denied: the agent's user needs "
        "write permission for the prefix /kvstore/services/shop/order/"
    )
    cluster.error = None
    await identity.obtain()
    cluster.error = denial
    request_count = cluster.request_count
    await run_renewal(identity, 2 * HOUR)
    assert identity.is_valid
    assert identity.problem.startswith("permission denied")
    assert cluster.request_count - request_count < 200, "at most one request per minute"


@over_days
async def test_certificate_is_renewed_after_the_clock_is_set_back(tmp_path: Path) -> None:
    cluster, ahead_s = FakeCluster(), 365 * DAY
    identity = cluster.identity(tmp_path, wall=lambda: cluster.wall() + ahead_s)
    await identity.obtain()
    ahead_s = 0
    await run_renewal(identity, 13 * HOUR)
    assert len(cluster.signed_at) == 2
