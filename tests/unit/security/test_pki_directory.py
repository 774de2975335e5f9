"""Tests of the PKI directory: creation, renewal, revocation and errors."""

from __future__ import annotations

import socket
import ssl
import stat
import threading
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID

from kvstore.security import pki_directory as module
from kvstore.security.certificates import normalize_host
from kvstore.security.pem_files import BadFileError, read_authorities, read_revoked
from kvstore.security.pki_directory import PkiDirectory
from tests.support.certificates import CertificateAuthority


@pytest.fixture
def made(tmp_path: Path) -> PkiDirectory:
    folder = PkiDirectory(tmp_path / "certs")
    folder.prepare(("localhost", "127.0.0.1"))
    return folder


def done(folder: PkiDirectory, *hosts: str, renew: bool = False) -> dict[str, str]:
    return {each.path.stem: each.done for each in folder.prepare(hosts, renew=renew)}


def handshake_succeeds(
    folder: PkiDirectory, server: str, client: str, authority: str, host: str
) -> bool:
    """Returns whether a mutual TLS handshake with these certificates succeeds for `host`."""
    ours, theirs = socket.socketpair()
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    calling = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context, stem in ((serving, server), (calling, client)):
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        context.load_verify_locations(folder.certificate(authority))
        context.load_cert_chain(folder.certificate(stem), folder.key(stem))
    accepted: list[bytes] = []

    def serve() -> None:
        try:
            with serving.wrap_socket(theirs, server_side=True) as secure:
                accepted.append(secure.recv(1))
        except OSError:
            theirs.close()

    thread = threading.Thread(target=serve)
    thread.start()
    try:
        with calling.wrap_socket(ours, server_hostname=host) as secure:
            secure.sendall(b"x")
            thread.join()
    except OSError:
        ours.close()
    thread.join()
    return accepted == [b"x"]


def test_certificates_are_accepted_only_in_their_roles(made: PkiDirectory) -> None:
    assert handshake_succeeds(made, "server", "client", "ca", "127.0.0.1")
    assert handshake_succeeds(made, "member", "member", "members-ca", "localhost")
    assert not handshake_succeeds(made, "server", "client", "ca", "elsewhere")
    # A client certificate is invalid on the peer port, and a server certificate is invalid as a
    # client.
    assert not handshake_succeeds(made, "member", "client", "members-ca", "localhost")
    assert not handshake_succeeds(made, "server", "server", "ca", "localhost")


def test_keys_are_readable_only_by_owner(made: PkiDirectory) -> None:
    assert stat.S_IMODE(made.directory.stat().st_mode) == 0o700
    keys = list(made.directory.glob("*.key"))
    assert len(keys) == 5
    assert {stat.S_IMODE(each.stat().st_mode) for each in keys} == {0o600}
    assert not list(made.directory.glob("*.new"))


def test_rerun_adds_hosts_and_keeps_keys_and_cas(made: PkiDirectory) -> None:
    before = {each.name: each.read_bytes() for each in made.directory.iterdir()}
    assert set(done(made, "localhost").values()) == {"kept"}
    assert done(made, "n1.example") == {
        "ca": "kept",
        "server": "renewed",
        "client": "kept",
        "members-ca": "kept",
        "member": "renewed",
    }
    assert made.hosts() == ("localhost", "127.0.0.1", "n1.example")
    changed = {
        each.name for each in made.directory.iterdir() if each.read_bytes() != before[each.name]
    }
    assert changed == {"server.pem", "member.pem"}
    assert handshake_succeeds(made, "server", "client", "ca", "n1.example")


def test_expiring_certificates_are_renewed(
    made: PkiDirectory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "EXPIRY_WARNING_DAYS", 1000)
    assert [name for name, what in done(made).items() if what == "renewed"] == [
        "server",
        "client",
        "member",
    ]
    assert made.hosts() == ("localhost", "127.0.0.1")


def test_renew_replaces_keys_and_hosts(made: PkiDirectory) -> None:
    key, authority = made.key("client").read_bytes(), made.key("ca").read_bytes()
    done(made, "n2", renew=True)
    assert made.key("client").read_bytes() != key
    assert made.key("ca").read_bytes() == authority
    assert made.hosts() == ("n2",)


def test_user_certificate_has_exact_name_and_unique_path(made: PkiDirectory) -> None:
    first, second = made.user("a b"), made.user("a/b")
    assert first.path != second.path
    (name,) = second.certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    assert name.value == "a/b"
    assert made.user("a b").done == "kept"
    assert handshake_succeeds(made, "server", first.path.stem, "ca", "localhost")
    for bad in ("", "x" * 65, "a\nb"):
        with pytest.raises(BadFileError, match="invalid user name"):
            made.user(bad)


def test_revoked_certificates_stay_in_crl(made: PkiDirectory, tmp_path: Path) -> None:
    alice, bob = made.user("alice"), made.user("bob")
    for each in (alice, bob, alice):
        path, authority = made.revoke(each.path)
    assert authority == "ca"
    _, authorities = read_authorities(str(made.certificate("ca")), "trusted-ca-file")
    listed = read_revoked(str(path), "client-crl-file", authorities)
    assert not listed.warnings
    for each in (alice, bob):
        assert listed.find([each.certificate.public_bytes(Encoding.DER)])
    client = x509.load_pem_x509_certificate(made.certificate("client").read_bytes())
    assert not listed.find([client.public_bytes(Encoding.DER)])
    assert made.revoke(made.certificate("member"))[1] == "members-ca"
    with pytest.raises(BadFileError, match="only its issuer can revoke it"):
        made.revoke(CertificateAuthority(tmp_path / "other").issue("al").cert)


def test_revoked_certificate_is_replaced_with_new_key(made: PkiDirectory) -> None:
    made.user("al")
    stolen = {stem: made.key(stem).read_bytes() for stem in ("user-al", "server", "member")}
    for stem in stolen:
        made.revoke(made.certificate(stem))
    assert made.user("al").done == "renewed"
    again = {"ca": "kept", "server": "renewed", "client": "kept", "members-ca": "kept"}
    assert done(made, "n1") == {**again, "member": "renewed"}
    assert made.hosts() == ("localhost", "127.0.0.1", "n1")
    assert not any(made.key(stem).read_bytes() == key for stem, key in stolen.items())
    assert handshake_succeeds(made, "server", "user-al", "ca", "n1")
    assert made.user("al").done == "kept"


def test_ca_key_is_needed_only_for_issuing(made: PkiDirectory) -> None:
    made.key("ca").unlink()
    assert set(done(made).values()) == {"kept"}
    with pytest.raises(BadFileError, match=r"ca\.key is missing"):
        made.prepare(("n1",))


def test_foreign_files_are_not_overwritten(made: PkiDirectory, tmp_path: Path) -> None:
    other = CertificateAuthority(tmp_path / "other").issue("server")
    made.certificate("server").write_bytes(other.cert.read_bytes())
    with pytest.raises(BadFileError, match="does not match certificate"):
        made.prepare(())
    made.key("server").write_bytes(other.key.read_bytes())
    with pytest.raises(BadFileError, match="was not signed by"):
        made.prepare(())
    made.key("server").unlink()
    with pytest.raises(BadFileError, match=r"exists but .*server\.key is missing"):
        made.prepare(())
    assert made.certificate("server").read_bytes() == other.cert.read_bytes()
    assert done(made, "localhost", renew=True)["server"] == "renewed"
    with pytest.raises(BadFileError, match="contains no CA"):
        PkiDirectory(tmp_path / "nothing").user("al")


@pytest.mark.parametrize(
    ("typed", "host"),
    [
        ("N1.Example.", "n1.example"),
        ("[::1]", "::1"),
        ("0:0:0:0:0:0:0:1", "::1"),
        ("*.kv.example", "*.kv.example"),
        ("bücher.example", "xn--bcher-kva.example"),
    ],
)
def test_hosts_are_normalized(typed: str, host: str) -> None:
    assert normalize_host(typed) == host


@pytest.mark.parametrize("typed", ["", "http://n1", "n1:2379", "a b", "a..b", "-a", "a/b", "*"])
def test_invalid_host_is_rejected(typed: str) -> None:
    with pytest.raises(ValueError, match="host"):
        normalize_host(typed)
