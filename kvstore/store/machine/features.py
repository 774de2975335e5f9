"""Features: changes of the log that all members must know before anybody uses them.

A member stops at the first log entry that it does not know. And if it applies an entry in another
way than the others, it has another state. So everything that is new in the log, be it a kind of
command or a new effect of an old one, has a name in `KNOWN`. The leader asks every member which
names it knows (`kvstore.store.node.features`), and writes an entry that turns on those that all of
them know. For all entries behind that one, `Machine.features` has these names on every member, for
ever. Features in `ON_DEMAND` wait until somebody needs them. Until then the cluster can go back to
an older version.

Once a feature is on, a version that does not know it refuses the data, and says which version does.
While no feature is on, the data are as the first version wrote them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgpack

from kvstore import __version__
from kvstore.store.machine.command import CommandError, UnknownCommandError

if TYPE_CHECKING:
    from kvstore.store.machine.draft import Draft

__all__ = (
    "AUTH",
    "HEALTH_RESERVE",
    "KNOWN",
    "ON_DEMAND",
    "enable",
    "features_payload",
    "pack_features",
    "unknown",
    "unpack_features",
)

AUTH: Final = "auth"
"""Users, roles and rights: the commands 20 to 39."""

HEALTH_RESERVE: Final = "health-reserve"
"""Health changes in a full store: the command RESERVE_BATCH."""

KNOWN: Final[dict[str, str]] = {
    AUTH: "0.2.0",
    # Older builds also report 0.2.0, and they print this text when they reject the data.
    HEALTH_RESERVE: "0.2.0 (a build newer than commit 96ce8cac)",
}
"""Each feature, with the first version of this program that knows it. None is ever removed."""

ON_DEMAND: Final = frozenset((AUTH, HEALTH_RESERVE))
"""The features that the leader does not turn on by itself."""


def features_payload(features: Mapping[str, str], members: Sequence[int]) -> bytes:
    """FEATURES: the features to turn on, as in `KNOWN`, and the members that know them."""
    packed: bytes = msgpack.packb([dict(features), list(members)])
    return packed


def enable(draft: Draft, payload: bytes) -> bytes:
    """Turns features on, unless the cluster has a member by now that was not asked."""
    try:
        features, members = msgpack.unpackb(payload)
        asked = frozenset(members)
        features = _checked(features)
    except (ValueError, TypeError) as error:
        raise CommandError(f"unreadable features: {error}") from error
    if draft.state.members.keys() <= asked:
        if why := unknown(features):
            raise UnknownCommandError(why)
        draft.state = draft.state._replace(features={**draft.state.features, **features})
    return b""


def unknown(features: Mapping[str, str]) -> str:
    """Why this program cannot go on, if it does not know one of them; empty if it knows all."""
    for name, version in sorted(features.items()):
        if name not in KNOWN:
            return (
                f"the cluster uses the feature {name!r}, which kvstore {version} and later know, "
                f"and this is kvstore {__version__}: install that version, and start again"
            )
    return ""


def pack_features(features: Mapping[str, str]) -> bytes:
    """The record in the store of the features that are on. Every member has the same bytes."""
    packed: bytes = msgpack.packb(dict(sorted(features.items())))
    return packed


def unpack_features(record: bytes | None) -> dict[str, str]:
    """Reads what `pack_features` wrote."""
    return _checked(msgpack.unpackb(record)) if record else {}


def _checked(features: Any) -> dict[str, str]:
    if type(features) is not dict or not all(
        type(text) is str for pair in features.items() for text in pair
    ):
        raise ValueError(f"features should be names with versions: {features!r:.100}")
    return features
