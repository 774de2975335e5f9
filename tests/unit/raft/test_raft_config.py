"""`Config` shows its parameters, in the compiled build too."""

import inspect
from dataclasses import fields

from raft.config import Config


def test_signature_lists_every_setting() -> None:
    assert [*inspect.signature(Config).parameters] == [each.name for each in fields(Config)]
