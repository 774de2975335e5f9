"""A credential file means the same to every component that reads it."""

import base64

import pytest

from kvstore.agent.kubernetes.access import _bearer
from kvstore.base.parsing.text_files import read_token
from kvstore.client.logins import Login
from kvstore.extensions.consul.federation.credentials import load_token
from kvstore.extensions.mesh.cli.gateway.key import _read_key
from kvstore.extensions.zookeeper.importer.options import _read_digests
from kvstore.security.pem_files import BadFileError
from kvstore.security.secret_encryption import read_keys
from kvstore.server import root_password


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("end", ["", "\n", "\r\n", "\r", "\r\n\r\n"])
def test_files_as_editors_save_them(tmp_path, encoding, end):
    def saved(text):
        (tmp_path / "file").write_bytes((text + end).encode(encoding))
        return tmp_path / "file"

    password = " correct  hörse "
    assert Login("al", saved(password)).call().request._message.password == password
    assert root_password._read(saved(password)) == password
    assert _read_digests(str(saved(f"al:{password}"))) == [f"al:{password}"]
    token = saved("t0ken ")
    assert Login(token=token).metadata == (("token", "t0ken"),)
    assert load_token(str(token)) == "t0ken"
    assert _bearer(token) == "Bearer t0ken"
    assert _read_key(str(saved("api-key"))) == "api-key"
    assert read_keys(str(saved(base64.b64encode(bytes(32)).decode())), "flag") == [bytes(32)]


@pytest.mark.parametrize("password", ["wrapped\nbase64==", "\nfirst", "a\n\nb\n ", " ", "a\x1bb"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_password_file_can_hold_any_password(tmp_path, password, newline):
    (tmp_path / "file").write_text(f"{password}\n", newline=newline)
    assert Login("al", tmp_path / "file").call().request._message.password == password


@pytest.mark.parametrize(
    ("content", "line"),
    [
        ("s3cret\r\n".encode("utf-16-le"), 1),
        ("s3cret\n".encode("utf-16-be"), 1),
        (b"a\0bc", 1),
        (b"s3cret\n\0\0", 2),
    ],
)
def test_nul_bytes_do_not_become_part_of_a_password(tmp_path, content, line):
    (tmp_path / "file").write_bytes(content)
    with pytest.raises(ValueError, match=f"file: line {line} has a NUL byte, as UTF-16 does"):
        root_password._read(tmp_path / "file")


def test_a_new_root_password_is_one_line(tmp_path):
    (tmp_path / "file").write_text("\ns3cret\n\n")
    assert root_password._read(tmp_path / "file") == "s3cret"
    (tmp_path / "file").write_text("s3cret\nother\n")
    with pytest.raises(ValueError, match="as its only line"):
        root_password._read(tmp_path / "file")


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (b"\xef\xbb\xbf\r\n", "is empty"),
        (b"s3cret\nother\n", "one line of printable ASCII"),
        (b"s3cret\x1b.", "one line of printable ASCII"),
        (b"s3cret\xe9\n", "line 1 is not valid UTF-8; save the file as UTF-8"),
        ("s3cret".encode("utf-16"), "UTF-16 is not supported; save the file as UTF-8"),
        ("\ufeffs3cret".encode("utf-16-be"), "UTF-16 is not supported"),
    ],
)
def test_errors_name_the_file_but_not_its_content(tmp_path, content, problem):
    (tmp_path / "file").write_bytes(content)
    with pytest.raises(ValueError, match=f"file:? .*{problem}") as caught:
        read_token(tmp_path / "file")
    assert "s3cret" not in str(caught.value).replace(str(tmp_path), "")


def test_an_encryption_key_file_in_utf_16_is_rejected(tmp_path):
    (tmp_path / "file").write_text(base64.b64encode(bytes(32)).decode(), "utf-16")
    with pytest.raises(BadFileError, match=r"--flag: .*file: UTF-16 is not supported"):
        read_keys(str(tmp_path / "file"), "flag")
