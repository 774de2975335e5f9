"""JAAS files, and the flags for SASL, super users and the request limit."""

from __future__ import annotations

from pathlib import Path

import pytest

from kvstore.extensions.zookeeper.identities import jaas_users
from tests.support.zookeeper.security import PASSWORDS, SERVER_JAAS
from tests.unit.server.test_config import config, error_message

LISTEN = "--listen-zookeeper=127.0.0.1:2181"


def test_jaas_syntax() -> None:
    assert jaas_users(SERVER_JAAS) == PASSWORDS
    text = r'Client{Krb5LoginModule required;};Server{M required user_a = b user_c="\t\101/*";};'
    assert jaas_users(text) == {"a": "b", "c": "\tA/*"}


def test_jaas_file_may_come_from_windows(tmp_path: Path) -> None:
    path = tmp_path / "jaas.conf"
    path.write_text(SERVER_JAAS, "utf-8-sig", newline="\r\n")
    flags = LISTEN, f"--zookeeper-jaas-file={path}", "--zookeeper-sasl-super-users=zoë,ann"
    assert PASSWORDS["ann"] not in repr(config(*flags))
    path.write_text(SERVER_JAAS, "utf-16")
    assert "UTF-16 is not supported" in error_message(*flags)
    path.write_bytes(SERVER_JAAS.encode() + b"// \xe9")
    assert "save the file as UTF-8" in error_message(*flags)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "no users found"),
        ('Client { M required username="a" password="hunter2"; };', "section named Server"),
        ("Server { com.sun.security.auth.module.Krb5LoginModule required; };", "Kerberos"),
        ('Server { M required\nuser_a="hunter2\n; };', "line 2: expected a quoted value"),
        ('Server { M required\nuser_a="hunter2"\n};', "line 3: expected an option or ;"),
        ('Server { M required\n# user_a="hunter2"\n; };', "line 2"),
        ('Server { M required user_a="hunter2"; }', "expected ; at the end"),
        ('Server { M required user_a="${hunter2}"; };', "system property"),
    ],
)
def test_invalid_jaas_file(text: str, problem: str, tmp_path: Path) -> None:
    (path := tmp_path / "jaas.conf").write_text(text)
    message = error_message(LISTEN, f"--zookeeper-jaas-file={path}")
    assert problem in message and "hunter2" not in message


@pytest.mark.parametrize(
    ("flag", "problem"),
    [
        ("jaas-file=missing.conf", "No such file"),
        ("require-auth=sasl", "set --zookeeper-jaas-file"),
        ("require-auth=x509", "needs client certificates"),
        ("require-auth=none,sasl", "use sasl, x509, both, or none"),
        ("super-digest=super:hunter2", "is not USER:HASH"),
        ("sasl-super-users=admin", "unknown user 'admin'"),
        ("x509-super-user=CN=admin, O=Example", "no certificate matches"),
        ("x509-super-user=CN=admin,O=Example", "needs client certificates"),
        ("max-request-bytes=0", "must be from 65536 to 15728640"),
        ("max-request-bytes=16777216", "must be from"),
        ("max-request-bytes=10485760", "set --max-request-bytes=10747904"),
    ],
)
def test_invalid_flag(flag: str, problem: str) -> None:
    message = error_message(LISTEN, f"--zookeeper-{flag}")
    assert problem in message and "hunter2" not in message
