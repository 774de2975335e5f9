"""Tests for password prompts and for parsing --user."""

from __future__ import annotations

import os
import subprocess
import sys
import termios
from functools import partial

import pytest
from click.testing import CliRunner

from kvstore.cli.context import Session
from kvstore.cli.main import cli
from kvstore.cli.passwords import split_user
from tests.support.time_limits import until

_ASK = """
import fcntl, os, signal, termios
os.setsid()
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGINT, signal.SIG_DFL)  # as the commands have it
from kvstore.cli.passwords import prompt_new_password
print("got", len(prompt_new_password("al")))
"""


class _Terminal:
    """A password prompt running on its own pseudo-terminal."""

    def __init__(self) -> None:
        self.ours, self.theirs = os.openpty()
        self.process = subprocess.Popen(
            [sys.executable, "-c", _ASK],
            stdin=self.theirs,
            stdout=self.theirs,
            stderr=self.theirs,
        )
        self.seen = b""
        os.set_blocking(self.ours, False)

    def has_printed(self, text: bytes) -> bool:
        """Returns whether `text` has been printed."""
        try:
            self.seen += os.read(self.ours, 65_536)
        except BlockingIOError:
            pass
        return text in self.seen

    def echoes(self) -> bool:
        """Returns whether terminal echo is on."""
        return bool(termios.tcgetattr(self.theirs)[3] & termios.ECHO)

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self.ours)
        os.close(self.theirs)


def test_password_is_not_echoed() -> None:
    terminal = _Terminal()
    try:
        for prompt in (b"Password of al: ", b"again for confirmation: "):
            until(partial(terminal.has_printed, prompt), "the prompt")
            until(lambda: not terminal.echoes(), "the echo is off")
            os.write(terminal.ours, b"hidden\n")
        until(lambda: terminal.has_printed(b"got 6"), "the password is read")
        assert b"hidden" not in terminal.seen
    finally:
        terminal.close()


def test_echo_is_restored_after_an_interrupt() -> None:
    terminal = _Terminal()
    try:
        until(
            lambda: terminal.has_printed(b"Password of al: ") and not terminal.echoes(),
            "the prompt",
        )
        os.write(terminal.ours, b"\x03")
        assert terminal.process.wait(30) != 0
        assert terminal.echoes()
    finally:
        terminal.close()


@pytest.mark.parametrize(
    ("words", "typed", "message"),
    [
        ("al", "a\nb\n", "given passwords are different"),
        ("al", "\n", "empty password"),
        ("al", "", "empty password"),
        ("al:", "", "empty password"),
        (":pw", "", "empty user name is not allowed"),
        ("al --interactive=false", " \n", "empty password"),
        ("", "", "user add command requires user name as its argument"),
    ],
)
def test_invalid_password_adds_no_user(words: str, typed: str, message: str) -> None:
    result = CliRunner().invoke(cli, ["user", "add", *words.split()], input=typed)
    assert (result.exit_code, result.output.splitlines()[-1]) == (128, f"Error: {message}")


@pytest.mark.parametrize(
    ("user", "password", "login"),
    [
        ("al:a:b", None, ("al", "a:b")),
        ("al", "pw", ("al", "pw")),
        ("al:x", "pw", ("al:x", "pw")),
        ("al:", None, ("", "")),
        ("", "pw", ("", "")),
    ],
)
def test_user_and_password_are_split_like_etcdctl(
    user: str, password: str | None, login: tuple[str, str]
) -> None:
    assert split_user(user, password) == login


@pytest.fixture
def sent(monkeypatch):
    """Records the login and the request of each call, instead of sending it."""
    calls = []
    monkeypatch.setattr(Session, "call", lambda it, call: calls.append((it._login, call.request)))
    return calls


@pytest.mark.parametrize("command", ["add", "passwd"])
@pytest.mark.parametrize("line", ["two words\n", "two\twords", "space \n"])
def test_part_of_a_line_never_becomes_the_password(sent, command, line):
    result = CliRunner().invoke(cli, ["user", command, "al", "--interactive=false"], input=line)
    assert (result.exit_code, sent) == (128, [])
    assert "omit --interactive=false" in result.output


@pytest.mark.parametrize("rest", ["", "\n", "url: example.com\n"])
def test_lines_after_the_new_password_are_ignored_with_a_warning(sent, rest):
    words = ["user", "passwd", "al", "--interactive=false"]
    result = CliRunner().invoke(cli, words, input=f"s3cret\n{rest}")
    assert [request._message.password for _, request in sent] == ["s3cret"]
    assert ("only the first line" in result.stderr) == bool(rest.strip())


@pytest.mark.parametrize(
    ("flags", "typed", "password"),
    [
        (["--interactive=false"], "pässword\r\n".encode("utf-8-sig"), "pässword"),
        ([], "\ufefftwo words\r\n".encode() * 2, "two words"),
    ],
)
def test_new_password_from_a_saved_file(sent, flags, typed, password):
    assert CliRunner().invoke(cli, ["user", "passwd", "al", *flags], input=typed).exit_code == 0
    assert [request._message.password for _, request in sent] == [password]


@pytest.mark.parametrize(
    ("flags", "variables", "login"),
    [
        ("--user=al:pw", "KVSTORE_PASSWORD=other", ("al", "pw")),
        ("--user=al:pw", "KVSTORE_TOKEN=other", ("al", "pw")),
        ("", "KVSTORE_USER=al:pw ETCDCTL_PASSWORD=other", ("al", "pw")),
        ("--user=al", "KVSTORE_PASSWORD=pw", ("al", "pw")),
        ("--user=al:x --password=pw", "KVSTORE_PASSWORD=other", ("al:x", "pw")),
        ("", "KVSTORE_USER=al:x KVSTORE_PASSWORD=pw", ("al:x", "pw")),
        ("--auth-jwt-token=t0ken", "KVSTORE_TOKEN=other", ("t0ken",)),
        ("", "KVSTORE_USER=al:pw KVSTORE_TOKEN=t0ken", ("t0ken",)),
    ],
)
def test_flags_override_the_credentials_in_variables(sent, flags, variables, login):
    env = dict(each.split("=") for each in variables.split())
    CliRunner().invoke(cli, [*flags.split(), "user", "delete", "bo"], env=env)
    assert [tuple(each.values()) for each, _ in sent] == [login]
