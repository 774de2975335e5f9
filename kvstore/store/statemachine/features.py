"""Feature gates for log changes that all members must support before any member uses them.

A member stops at the first entry that it does not understand, and diverges if it applies an entry
differently. Every addition to the log, whether a new kind of command or a new effect of an existing
one, therefore has a name in `KNOWN`. The leader queries each member for the names that it supports
(`kvstore.store.member.maintenance.feature_negotiator`) and proposes an entry that enables those
supported by all. From that entry on, they are permanently in `StateMachine.features` on every
member. Features in `ON_DEMAND` are enabled only when first needed, so the cluster can be downgraded
until then. Those in `BASELINE` need no query.

Once a feature is enabled, a version that does not support it rejects the data and reports the
required version. While no feature is enabled, the data has the original format.
"""

from __future__ import annotations

import reprlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgpack

from kvstore import __version__
from kvstore.errors import Code, EtcdError
from kvstore.store.statemachine.command import CommandError, UnknownCommandError

if TYPE_CHECKING:
    from kvstore.store.statemachine.write_txn import PendingState


AUTH: Final = "auth"
"""Users, roles and permissions: commands 20 to 39."""

ACL_TOKENS: Final = "acl-tokens"
"""Consul's tokens, roles and policies: `AuthChange.ACL` and `AuthMethod.ACL`."""

CLOCK_CORRECTION: Final = "clock-correction"
"""The SET_CLOCK command, which is then the only one that makes log time jump."""

HEALTH_RESERVE: Final = "health-reserve"
"""Health updates while the store is full: the RESERVE_BATCH command."""

INCARNATIONS: Final = "incarnations"
"""The commands JOIN_INCARNATION, ALLOW_SESSIONS and NEW_HISTORY, lost revisions and ended leases.
Only `snapshot restore` and --force-new-cluster enable it, in the state that all members of the new
cluster start from."""

LEASE_CHECKPOINTS: Final = "lease-checkpoints"
"""Remaining lease TTLs, which every leader must clear on renewal: the LEADER_CHECKPOINTS
command."""

LOCK_DELAYS: Final = "lock-delays"
"""Revoking the lease of a Consul session stores the delays of its locks (`leases.revoke`)."""

METERED_WRITES: Final = "metered-writes"
"""The METERED command, which limits what a write may cost when it is applied."""

PRIVATE_DATA: Final = "private-data"
"""`AuthChange.PROTECT`: ZooKeeper's prefixes, and the key that encrypts the secrets of checks."""

RAISE_REVISION: Final = "raise-revision"
"""Skipping revisions: the RAISE_REVISION command."""

SESSIONS: Final = "sessions"
"""Logging out: `AuthChange.LOG_OUT`, and the TOKEN_LOGIN command."""

SPACE_MANAGEMENT: Final = "space-management"
"""The TRIM_JOURNAL command, and alarms that members may clear (`alarms.automatic`)."""

TEAMS: Final = "teams"
"""Grants of namespaces and expiring tokens (`TEAM_CHANGES`), the QUOTAS command, the owners of
leases, and `AuthMethod.DELEGATE`."""

ZOOKEEPER: Final = "zookeeper"
"""ZooKeeper's nodes and sessions: the ZNODES command."""

ZOOKEEPER_SECURITY: Final = "zookeeper-security"
"""The `sasl` and `x509` ACL schemes in ZNODES commands, and sessions of a super user."""

ZOOKEEPER_DISABLED: Final = EtcdError(
    Code.FAILED_PRECONDITION,
    "kvstore: the feature 'zookeeper' is not enabled yet; try again",
)

KNOWN: Final[dict[str, str]] = {
    AUTH: "0.2.0",
    # Older builds also report 0.2.0, and they print this text when they reject the data.
    HEALTH_RESERVE: "0.2.0 (a build newer than commit 96ce8cac)",
    ACL_TOKENS: "1.0.0",
    RAISE_REVISION: "1.0.0",
    ZOOKEEPER: "0.2.0 (a build that has --listen-zookeeper)",
    ZOOKEEPER_SECURITY: "1.0.0",
    LEASE_CHECKPOINTS: "1.0.0",
    SPACE_MANAGEMENT: "1.1.0",
    LOCK_DELAYS: "1.1.0",
    CLOCK_CORRECTION: "1.1.0",
    INCARNATIONS: "2.0.0",
    PRIVATE_DATA: "2.0.0",
    METERED_WRITES: "2.0.0",
    TEAMS: "2.0.0",
    SESSIONS: "2.0.0",
}
"""Each feature and the first version that supports it. Features are never removed."""

OLDEST_PEER: Final = "1.1.0"
"""The previous release, from which a rolling upgrade starts."""

BASELINE: Final = frozenset(
    (
        AUTH,
        ACL_TOKENS,
        HEALTH_RESERVE,
        ZOOKEEPER,
        ZOOKEEPER_SECURITY,
        LEASE_CHECKPOINTS,
        RAISE_REVISION,
        SPACE_MANAGEMENT,
        LOCK_DELAYS,
        CLOCK_CORRECTION,
    )
)
"""The features of `OLDEST_PEER`, which every member therefore supports."""

ON_DEMAND: Final = BASELINE | {INCARNATIONS, METERED_WRITES, PRIVATE_DATA, SESSIONS, TEAMS}
"""The features that the leader does not enable automatically."""


def features_payload(features: Mapping[str, str], members: Sequence[int]) -> bytes:
    """Encodes a FEATURES payload: the features, as in `KNOWN`, and the members that support
    them."""
    packed: bytes = msgpack.packb([dict(features), list(members)])
    return packed


def enable(pending: PendingState, payload: bytes) -> bytes:
    """Enables features, unless a member has joined since support was queried."""
    try:
        features, members = msgpack.unpackb(payload)
        queried = frozenset(members)
        features = _checked(features)
    except (ValueError, TypeError) as error:
        raise CommandError(f"cannot decode features: {error}") from error
    if pending.state.members.keys() <= queried:
        if reason := unsupported_error(features):
            raise UnknownCommandError(reason)
        pending.state = pending.state._replace(features={**pending.state.features, **features})
    return b""


def unsupported_error(features: Mapping[str, str]) -> str:
    """Returns an error message if this version does not support one of the features, or ""."""
    for name, version in sorted(features.items()):
        if name not in KNOWN:
            return (
                f"the cluster uses feature {name!r}, which requires kvstore {version} or later, "
                f"but this is kvstore {__version__}; upgrade and restart"
            )
    return ""


def pack_features(features: Mapping[str, str]) -> bytes:
    """Encodes the enabled features for the store, identically on every member."""
    packed: bytes = msgpack.packb(dict(sorted(features.items())))
    return packed


def unpack_features(record: bytes | None) -> dict[str, str]:
    """Decodes the output of `pack_features`."""
    return _checked(msgpack.unpackb(record)) if record else {}


def _checked(features: Any) -> dict[str, str]:
    if type(features) is not dict or not all(
        type(text) is str for pair in features.items() for text in pair
    ):
        raise ValueError(f"expected a map of feature names to versions: {reprlib.repr(features)}")
    return features
