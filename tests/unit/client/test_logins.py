"""Tests for token handling and authentication errors."""

from __future__ import annotations

import traceback
from pathlib import Path

import pytest

from kvstore import errors as catalogue
from kvstore.client import (
    DeadlineError,
    InvalidRequestError,
    KvError,
    LoginError,
    PermissionDeniedError,
    UnauthenticatedError,
    UnavailableError,
    operations,
    users,
)
from kvstore.client.errors import from_status
from kvstore.client.logins import Login
from kvstore.pb import rpc_pb2 as pb


def error_for(entry: catalogue.EtcdError) -> KvError:
    return from_status(entry.code, entry.message, write=False)


BAD_TOKEN = error_for(catalogue.INVALID_AUTH_TOKEN)
OLD_REVISION = error_for(catalogue.AUTH_OLD_REVISION)
NO_USER = error_for(catalogue.USER_EMPTY)
WRONG = error_for(catalogue.AUTH_FAILED)
DENIED = error_for(catalogue.PERMISSION_DENIED)


def test_client_without_user_sends_only_the_supplied_token() -> None:
    assert Login().metadata == ()
    login = Login(token="t")
    assert login.metadata == (("token", "t"),)
    assert not login.handle_stale_token(BAD_TOKEN, login.metadata)


def test_user_logs_in_initially_and_when_token_is_rejected() -> None:
    login = Login("al", "pw")
    assert login.metadata is None
    request = pb.AuthenticateRequest.FromString(login.call().request.SerializeToString())
    assert (request.name, request.password) == ("al", "pw")
    for error in (BAD_TOKEN, OLD_REVISION, NO_USER):
        sent = login.succeeded("t1")
        assert login.handle_stale_token(error, sent)
        assert login.metadata is None
    assert not login.handle_stale_token(DENIED, login.succeeded("t2"))


def test_call_rejected_with_old_token_uses_the_new_one() -> None:
    login = Login("al", "pw")
    old, new = login.succeeded("t1"), login.succeeded("t2")
    assert login.handle_stale_token(BAD_TOKEN, old)
    assert login.metadata == new


def test_login_succeeds_without_token_if_auth_is_disabled() -> None:
    login = Login("al", "pw")
    assert login.failed(error_for(catalogue.AUTH_NOT_ENABLED)) == ()
    assert login.metadata == ()


def test_failed_login_is_shared_with_concurrent_waiters() -> None:
    login = Login("al", "pw")
    before = login.attempts
    login.raise_concurrent_failure(before)
    with pytest.raises(LoginError):
        login.failed(WRONG)
    with pytest.raises(LoginError) as shared:
        login.raise_concurrent_failure(before)
    assert shared.value is not WRONG
    assert shared.value == WRONG
    login.raise_concurrent_failure(login.attempts)  # a later caller makes its own attempt


def test_secrets_in_files_are_read_at_each_login(tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    with pytest.raises(FileNotFoundError):
        Login("al", secret)
    secret.write_text("\n")
    with pytest.raises(ValueError, match="is empty"):
        Login("al", secret)
    secret.write_text("one two\n")
    login, token_login = Login("al", secret), Login(token=secret)
    sent = token_login.metadata
    assert sent == (("token", "one two"),)
    assert not token_login.handle_stale_token(BAD_TOKEN, sent)
    secret.write_text("three")
    assert token_login.handle_stale_token(BAD_TOKEN, sent)
    assert token_login.metadata == (("token", "three"),)
    assert b"three" in login.call().request.SerializeToString()
    secret.unlink()
    with pytest.raises(LoginError, match="cannot read the password of user 'al'"):
        login.call()


def test_token_survives_password_change_but_not_user_change() -> None:
    login = Login("al", "old")
    sent = login.succeeded("t")
    assert login.successor("al", "new", "").metadata == sent
    assert login.successor("bo", "new", "").metadata is None
    assert login.successor("", "", "").metadata == ()
    assert login.successor("al", "new", "u").metadata == (("token", "u"),)


def test_established_stream_waits_for_a_new_password() -> None:
    login = Login("al", "pw")
    sent = login.succeeded("t")
    assert login.after_stream(DENIED, sent, established=True) is DENIED
    assert isinstance(login.after_stream(WRONG, sent, established=True), UnavailableError)
    assert login.after_stream(WRONG, sent, established=False) is WRONG
    assert isinstance(login.after_stream(BAD_TOKEN, sent, established=False), UnavailableError)
    late = DeadlineError("no answer")
    assert isinstance(login.after_stream(late, sent, established=False), UnavailableError)
    fixed = Login(token="t")
    assert fixed.after_stream(BAD_TOKEN, sent, established=True) is BAD_TOKEN


def test_auth_errors_are_typed_and_name_the_user() -> None:
    assert isinstance(WRONG, UnauthenticatedError)
    assert isinstance(WRONG, InvalidRequestError)
    assert isinstance(DENIED, PermissionDeniedError)
    for login, entry, note in (
        (Login("al", "pw"), catalogue.AUTH_FAILED, "login failed for user 'al'"),
        (Login("al", "pw"), catalogue.PERMISSION_DENIED, "user 'al' has no role"),
        (Login(), catalogue.USER_EMPTY, "authentication is enabled"),
        (Login(token="t"), catalogue.INVALID_AUTH_TOKEN, "pass a new token"),
    ):
        error = error_for(entry)
        login.explain(error)
        assert note in "".join(traceback.format_exception(error))


def test_passwords_are_hidden_from_repr() -> None:
    for call in (
        operations.authenticate("al", "hidden"),
        users.user_add("al", "hidden"),
        users.user_passwd("al", "hidden"),
    ):
        assert "hidden" not in repr(call)
        assert b"hidden" in call.request.SerializeToString()
