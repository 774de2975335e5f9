"""Creates the user in KVSTORE_USER (NAME:PASSWORD) with the agent's permissions. Idempotent.

The variable is empty in a release for which the chart has not enabled authentication.

Arguments: ENDPOINT ROOT_PASSWORD_FILE CA_FILE [CERT_FILE KEY_FILE]
"""

import os
import sys
import time
from pathlib import Path

from kvstore.base.parsing.text_files import read_credential
from kvstore.client import Client, KvError, LoginError, users

PREFIXES = ("/kvstore/services/", "/kvstore/namespaces/", "kvstore/agents/kubernetes/")

endpoint, root_password_file, *files = sys.argv[1:]
tls = dict(zip(("ca", "cert", "key"), files, strict=False))
name, _, password = os.environ["KVSTORE_USER"].partition(":")


def is_ready() -> bool:
    """Returns whether the user exists, so that a later change of root's password does no harm."""
    try:
        with Client(endpoint, user=name, password=password, timeout=10, **tls) as client:
            return client.call(users.auth_status()) and name in client.call(users.user_get(name))
    except LoginError:
        return False


def add_user() -> None:
    try:
        root_password = read_credential(Path(root_password_file))
    except ValueError as error:
        sys.exit(f"cannot read root's password: {error}; set auth.rootPasswordSecret")
    with Client(endpoint, user="root", password=root_password, timeout=10, **tls) as client:
        if name not in client.call(users.role_list()):
            client.call(users.role_add(name))
        for prefix in PREFIXES:
            grant = users.role_grant_permission(name, prefix, read=True, write=True, prefix=True)
            client.call(grant)
        exists = name in client.call(users.user_list())
        client.call((users.user_passwd if exists else users.user_add)(name, password))
        client.call(users.user_grant_role(name, name))


while name:
    try:
        if not is_ready():
            add_user()
    except LoginError:
        sys.exit(
            "cannot log in as root to add the agent's user: put root's current password into its "
            "Secret, or set agent.tokenSecret"
        )
    except KvError as error:
        print(f"cannot add the agent's user yet: {error}", file=sys.stderr)
        time.sleep(2)
    else:
        print(f"the user {name} exists")
        break
