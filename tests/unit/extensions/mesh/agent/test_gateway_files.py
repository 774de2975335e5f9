"""Tests for serving credentials and for access log rotation."""

from __future__ import annotations

import shutil
from pathlib import Path
from unittest.mock import AsyncMock

import grpc
import pytest

pytest.importorskip("envoy.config", reason="xds-protos is not installed")

from envoy.extensions.transport_sockets.tls.v3.secret_pb2 import Secret
from envoy.service.discovery.v3.discovery_pb2 import DeltaDiscoveryRequest, DeltaDiscoveryResponse

from kvstore.agent.exits import StartError
from kvstore.client.transport.tls import Tls
from kvstore.extensions.mesh.agent.envoy.access_log import AccessLog, resolve_log_path
from kvstore.extensions.mesh.agent.envoy.admin import AdminError
from kvstore.extensions.mesh.agent.gateway.credentials import Credentials
from kvstore.extensions.mesh.credentials import Credential, CredentialUse
from tests.support.certificates import CertificateAuthority, IssuedCertificate
from tests.support.event_loops import in_real_time, on_loop

SHOP = Credential(CredentialUse.CERTIFICATE, "default", "shop").sds_name
PAY = Credential(CredentialUse.CERTIFICATE, "default", "pay").sds_name


def put(directory: Path, issued: IssuedCertificate) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    shutil.copy(issued.cert, directory / "tls.crt")
    shutil.copy(issued.key, directory / "tls.key")


def certificate(found: Secret | None) -> bytes:
    assert found is not None
    return bytes(found.tls_certificate.certificate_chain.inline_bytes)


# ---- certificates -------------------------------------------------------------------------------


def test_credential_name_maps_to_a_directory(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = CertificateAuthority(tmp_path / "authority")
    shop, own, new = (authority.issue(hosts=[name]) for name in "abc")
    directory = tmp_path / "all"
    put(directory / "shop", shop)
    put(tmp_path / "outside", shop)
    credentials = Credentials(directory, Tls(cert=own.cert, key=own.key), "default")
    found = credentials.secret(SHOP)
    assert found is not None
    assert certificate(found) == shop.cert.read_bytes()
    assert found.tls_certificate.private_key.inline_bytes == shop.key.read_bytes()
    for name in ("../outside", "..", ".", "", "shop/../../outside", "/etc"):
        found = credentials.secret(f"namespaced|certificate|default|{name}")
        assert certificate(found) == own.cert.read_bytes(), name
        assert credentials.secret(f"namespaced|istio-ca|default|{name}") is None, name

    assert certificate(credentials.secret(PAY)) == own.cert.read_bytes()
    assert certificate(credentials.secret(PAY)) == own.cert.read_bytes()
    logged = [each for each in caplog.messages if "cannot use credential 'default/pay'" in each]
    assert len(logged) == 1
    assert "; falling back to --tls-cert" in logged[0]
    put(directory / "pay", new)
    assert certificate(credentials.secret(PAY)) == new.cert.read_bytes()
    assert (
        Credentials(directory, None, "default").secret("namespaced|certificate|default|none")
        is None
    )


def test_files_named_by_resources_are_reloaded(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The agent detects any kind of replacement, whereas Envoy only detects renames."""
    authority = CertificateAuthority(tmp_path / "authority")
    one, two, own = (authority.issue(hosts=[name]) for name in "abc")
    cert, key, revoked = (tmp_path / name for name in ("cert.pem", "key.pem", "crl.pem"))
    name = f"namespaced|certificate|default|{cert}|{key}"
    credentials = Credentials(None, Tls(cert=own.cert, key=own.key), "default")
    assert certificate(credentials.secret(name)) == own.cert.read_bytes()
    assert f"{cert}: No such file or directory" in caplog.text
    shutil.copy(one.cert, cert)
    shutil.copy(one.key, key)
    assert certificate(credentials.secret(name)) == one.cert.read_bytes()
    for link, new in ((cert, two.cert), (key, two.key)):  # like certbot
        link.unlink()
        link.symlink_to(new)
    assert certificate(credentials.secret(name)) == two.cert.read_bytes()

    name = f"namespaced|istio-ca|default|{authority.file}|"
    found = credentials.secret(name)
    assert found is not None
    assert found.validation_context.trusted_ca.inline_bytes == authority.file.read_bytes()
    assert not found.validation_context.HasField("crl")
    assert credentials.secret(f"{name}{revoked}") is None
    revoked.write_bytes(authority.revoke())
    found = credentials.secret(f"{name}{revoked}")
    assert found is not None
    assert found.validation_context.crl.inline_bytes == revoked.read_bytes()


def test_partly_replaced_pair_is_ignored(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    authority = CertificateAuthority(tmp_path / "authority")
    one, two = authority.issue(hosts=["a"]), authority.issue(hosts=["b"])
    put(tmp_path / "shop", one)
    credentials = Credentials(tmp_path, None, "default")
    credentials.secret(SHOP)
    shutil.copy(two.cert, tmp_path / "shop" / "tls.crt")
    assert certificate(credentials.secret(SHOP)) == one.cert.read_bytes()
    assert not caplog.messages, "the new key may be written next"
    for _ in range(3):
        credentials.secret(SHOP)
    (logged,) = caplog.messages
    assert "the key " in logged
    assert logged.endswith("the previous files stay in use")
    shutil.copy(two.key, tmp_path / "shop" / "tls.key")
    assert certificate(credentials.secret(SHOP)) == two.cert.read_bytes()


@pytest.mark.parametrize("use", list(CredentialUse))
@pytest.mark.parametrize("by_path", [False, True])
def test_deleted_credential_is_withdrawn_after_a_grace_period(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, use: CredentialUse, by_path: bool
) -> None:
    issued, directory = CertificateAuthority(tmp_path / "ca").issue(), tmp_path / "shop/web"
    paths = (f"{directory}/tls.crt", "" if use.is_ca else f"{directory}/tls.key")
    credential = Credential(use, "shop", "", paths) if by_path else Credential(use, "shop", "web")
    credentials = Credentials(tmp_path, None, "default")

    def install() -> None:
        put(directory, issued)
        shutil.copy(issued.cert, directory / "ca.crt")

    def is_served() -> bool:
        secret = credentials.secret(credential.sds_name)
        assert secret is not None, "Envoy would ignore a removal"
        return issued.cert.read_bytes() in secret.SerializeToString()

    install()
    assert is_served()
    shutil.rmtree(directory)
    assert is_served()
    assert is_served()
    monkeypatch.setattr(f"{Credentials.__module__}.WITHDRAWAL_S", 0)
    assert not is_served()
    assert not is_served()
    install()
    assert is_served()


def test_client_ca_bundles(tmp_path: Path) -> None:
    one, two = CertificateAuthority(tmp_path / "one"), CertificateAuthority(tmp_path / "two")
    for name in ("shop", "shop-cacert"):
        (tmp_path / name).mkdir()
    credentials = Credentials(tmp_path, None, "default")
    assert credentials.secret("namespaced|istio-ca|default|shop") is None
    shutil.copy(one.file, tmp_path / "shop" / "ca.crt")
    (tmp_path / "shop" / "ca.crl").write_bytes(one.revoke())
    found = credentials.secret("namespaced|istio-ca|default|shop")
    assert found is not None
    assert found.validation_context.trusted_ca.inline_bytes == one.file.read_bytes()
    assert found.validation_context.crl.inline_bytes == (tmp_path / "shop" / "ca.crl").read_bytes()
    shutil.copy(two.file, tmp_path / "shop-cacert" / "ca.crt")
    apart = Credentials(tmp_path, None, "default").secret("namespaced|istio-ca|default|shop")
    assert apart is not None
    assert apart.validation_context.trusted_ca.inline_bytes == two.file.read_bytes()


@in_real_time("uses grpcio")
async def test_new_certificate_is_pushed_to_envoy(tmp_path: Path) -> None:
    credentials = Credentials(tmp_path, None, "default", scan_interval_s=0.01)
    await credentials.open(tmp_path / "socket")
    try:
        async with grpc.aio.insecure_channel(f"unix:{tmp_path}/socket") as channel:
            stream = channel.stream_stream(
                "/envoy.service.secret.v3.SecretDiscoveryService/DeltaSecrets",
                DeltaDiscoveryRequest.SerializeToString,
                DeltaDiscoveryResponse.FromString,
            )()
            name = SHOP
            await stream.write(DeltaDiscoveryRequest(resource_names_subscribe=[name]))
            assert (await stream.read()).removed_resources == [name]
            await stream.write(DeltaDiscoveryRequest(response_nonce="0"))
            shop = CertificateAuthority(tmp_path / "authority").issue()
            put(tmp_path / "shop", shop)
            (found,) = (await stream.read()).resources
            secret = Secret()
            assert found.resource.Unpack(secret)
            assert (secret.name, certificate(secret)) == (name, shop.cert.read_bytes())
            # A secret that Envoy rejects is replaced by the previous one, and reported.
            put(tmp_path / "shop", CertificateAuthority(tmp_path / "other").issue())
            nonce = (await stream.read()).nonce
            nack = DeltaDiscoveryRequest(response_nonce=nonce, error_detail={"message": "too new"})
            await stream.write(nack)
            assert (await stream.read()).resources[0].resource.Unpack(secret)
            assert certificate(secret) == shop.cert.read_bytes()
            report, _ = await credentials.reports()
            assert report.certificates["shop"].endswith("too new")
            await stream.done_writing()
            assert await stream.read() is grpc.aio.EOF
    finally:
        await credentials.close()


# ---- access logs --------------------------------------------------------------------------------


def test_access_log_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert [resolve_log_path(each) for each in ("", "-", "stdout")] == ["", "-", "-"]
    assert resolve_log_path("access.log") == str(tmp_path / "access.log")
    with pytest.raises(StartError, match=r"--access-log: /nowhere/a: No such file or directory"):
        AccessLog("/nowhere/a")


@on_loop
async def test_rotated_log_is_reopened(tmp_path: Path) -> None:
    path = tmp_path / "access.log"
    admin = AsyncMock()
    log = AccessLog(str(path))
    assert path.stat().st_mode & 0o777 == 0o640
    await log.reopen_if_rotated(admin)
    admin.reopen_logs.assert_not_awaited()
    path.rename(tmp_path / "access.log.1")
    admin.reopen_logs.side_effect = AdminError("envoy is not responding")
    with pytest.raises(AdminError):
        await log.reopen_if_rotated(admin)
    admin.reopen_logs.side_effect = None
    await log.reopen_if_rotated(admin)
    assert admin.reopen_logs.await_count == 2
    assert path.exists()
    await log.reopen_if_rotated(admin)
    assert admin.reopen_logs.await_count == 2
