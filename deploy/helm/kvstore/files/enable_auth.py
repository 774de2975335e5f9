"""Enables authentication, and checks that root can log in with the given password. Idempotent.

Arguments: ENDPOINT PASSWORD_FILE CA_FILE [CERT_FILE KEY_FILE]
"""

import sys
import time
from pathlib import Path

from kvstore.base.parsing.text_files import read_credential
from kvstore.client import Client, KvError, LoginError, users

ATTEMPTS = 60

endpoint, password_file, *files = sys.argv[1:]
tls = dict(zip(("ca", "cert", "key"), files, strict=False))
try:
    password = read_credential(Path(password_file))
except ValueError as error:
    sys.exit(f"cannot read the password in auth.rootPasswordSecret: {error}")


def enable() -> None:
    # While authentication is disabled, the client does without a login.
    with Client(endpoint, user="root", password=password, timeout=10, **tls) as client:
        if not client.call(users.auth_status()):
            exists = "root" in client.call(users.user_list())
            client.call((users.user_passwd if exists else users.user_add)("root", password))
            client.call(users.user_grant_role("root", "root"))
            client.call(users.auth_enable())
        client.call(users.user_get("root"))


for _ in range(ATTEMPTS):
    try:
        enable()
    except LoginError:
        sys.exit(
            "cannot log in as root: authentication is enabled with another password; put it into "
            "auth.rootPasswordSecret, or change it with `kvstore user passwd root`. A byte order "
            "mark in the Secret is not part of the password"
        )
    except KvError as error:
        print(f"cannot enable authentication yet: {error}", file=sys.stderr)
        time.sleep(2)
    else:
        print("authentication is enabled")
        break
else:
    sys.exit("cannot enable authentication: check that the members are ready")
