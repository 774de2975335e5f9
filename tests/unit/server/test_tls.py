"""Tests for the TLS flags, including the rejection of incomplete configurations."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.server.config import ServerConfig, build_config
from kvstore.server.settings import UsageError, read_settings
from tests.contract.declarations import LISTENERS

HTTPS = ("--listen-client-urls=https://127.0.0.1:2379", "--advertise-client-urls=https://n1:2379")
PAIR = ("--cert-file=a.pem", "--key-file=a.key")
PEERS = ("--listen-peer-urls=https://127.0.0.1:2380", "--peer-cert-file=p", "--peer-key-file=k")


def config(*argv: str) -> ServerConfig:
    return build_config(read_settings(argv, {}))


@pytest.mark.parametrize("required", ["--client-cert-auth", "--trusted-ca-file=ca.pem"])
@pytest.mark.parametrize("flag", LISTENERS)
def test_no_plaintext_listener_skips_required_certificates(flag: str, required: str) -> None:
    def listening(host: str) -> tuple[str, ...]:
        scheme = "http://" if flag.endswith("-urls") else ""
        return (*HTTPS, *PAIR, required, f"--{flag}={scheme}{host}:9000")

    for host in ("0.0.0.0", "10.0.0.1", "[::]"):
        with pytest.raises(UsageError, match=f"--allow-plaintext={flag}$"):
            config(*listening(host))
        config(*listening(host), f"--allow-plaintext={flag}")
    for host in ("127.0.0.1", "localhost", "[::1]"):
        config(*listening(host))


def test_a_port_that_also_accepts_plaintext_skips_required_certificates() -> None:
    both = "--listen-client-urls=https://0.0.0.0:2379,http://0.0.0.0:2379"
    with pytest.raises(UsageError, match="other hosts need none"):
        config(*HTTPS, *PAIR, "--client-cert-auth", both)


@pytest.mark.parametrize(
    ("argv", "said"),
    [
        (HTTPS, "https://127.0.0.1:2379 requires a certificate; set --cert-file"),
        ((*HTTPS, "--cert-file=a.pem"), "--cert-file is a.pem, but --key-file is missing"),
        ((*HTTPS, "--key-file=a.key"), "--key-file is a.key, but --cert-file is missing"),
        ((*HTTPS, *PAIR, "--tls-min-version=TLS1.1"), "unexpected TLS version 'TLS1.1' (must be"),
        (
            (*HTTPS, *PAIR, "--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"),
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            (*HTTPS, *PAIR, "--tls-min-version=TLS1.3", "--cipher-suites=TLS_AES_128_GCM_SHA256"),
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        ((*HTTPS, *PAIR, "--cipher-suites=NOPE"), "unexpected TLS cipher suite 'NOPE'"),
        ((*HTTPS, *PAIR, "--cipher-suites=TLS_RSA_WITH_RC4_128_SHA"), "removed it as insecure"),
        ((*HTTPS, *PAIR, "--client-crl-file=c"), "restricts certificates, but none are required"),
        ((*HTTPS, "--auto-tls", "--self-signed-cert-validity=0"), "must be 1 to 100"),
        (
            (*PEERS, "--peer-trusted-ca-file=c", "--peer-cert-allowed-cn=a")
            + ("--peer-cert-allowed-hostname=b",),
            "mutually exclusive",
        ),
        ((PEERS[0], "--peer-auto-tls", "--peer-client-cert-auth"), "cannot be verified"),
        (("--allow-plaintext=consul",), "'consul', which is not one of listen-client-urls"),
        ((*PEERS, "--peer-client-cert-auth"), "would be accepted as a member"),
    ],
)
def test_incomplete_tls_configuration_is_rejected(argv: tuple[str, ...], said: str) -> None:
    with pytest.raises(UsageError) as caught:
        config(*argv)
    assert said in str(caught.value)


def test_certificate_without_an_https_url_logs_a_warning() -> None:
    built = config(*PAIR, "--trusted-ca-file=c")
    assert built.client_tls is None
    assert any("--cert-file is set, but no client URL" in n for n in built.notes)
    # A peer certificate is still used for dialing.
    built = config(*PEERS[1:])
    assert built.peer_tls is not None
    assert any("no URL in --listen-peer-urls starts with https://" in n for n in built.notes)


@pytest.mark.parametrize("side", ["client", "peer"])
@pytest.mark.parametrize("flag", ["crl-file", "cert-allowed-cn", "cert-allowed-hostname"])
def test_certificate_restriction_without_tls_logs_a_warning(side: str, flag: str) -> None:
    (note,) = config(f"--{side}-{flag}=x").notes
    assert note.startswith(f"--{side}-{flag} is set, but no ")


def test_trusted_ca_requires_certificates_but_does_not_identify_users() -> None:
    one = config(*HTTPS, *PAIR, "--trusted-ca-file=c").client_tls
    anybodys = config(*HTTPS, *PAIR, "--client-cert-auth")
    assert any("any CA that this host trusts" in note for note in anybodys.notes)
    two = anybodys.client_tls
    assert one is not None
    assert two is not None
    assert (one.demands_certificates, one.names_users) == (True, False)
    assert (two.demands_certificates, two.names_users) == (True, True)


def test_http_port_inherits_tls_and_plaintext_from_the_client_port() -> None:
    both = "http://127.0.0.1:2379,https://127.0.0.1:2379"
    built = config(f"--listen-client-urls={both}", "--advertise-client-urls=https://n1:1", *PAIR)
    for (url,), port in ((built.client_urls, 2379), (built.http_urls, 2381)):
        assert (url.port, url.tls, url.allows_plaintext) == (port, True, True)
    assert config(*HTTPS, *PAIR).http_urls[0].text == "https://127.0.0.1:2381"


def test_plaintext_advertise_url_with_tls_logs_a_warning() -> None:
    built = config(HTTPS[0], "--advertise-client-urls=http://n1:2379", *PAIR)
    assert any("listens only with TLS" in note for note in built.notes)


def test_go_cipher_suites_and_auto_tls_are_configured() -> None:
    suites = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"
    tls = config(*HTTPS, "--auto-tls", f"--cipher-suites={suites}", "--data-dir=d").client_tls
    assert tls is not None
    assert tls.ciphers == "ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-CHACHA20-POLY1305"
    assert tls.self_signed is not None
    assert tls.self_signed.directory == Path("d/fixtures/client")
    assert "n1" in tls.self_signed.hosts
    only13 = config(*HTTPS, *PAIR, "--cipher-suites=TLS_AES_128_GCM_SHA256").client_tls
    assert only13 is not None
    assert (only13.oldest_version, only13.ciphers) == ("TLS1.3", "")
